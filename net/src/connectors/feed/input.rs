//! Turns the bytes of a file into lines of UTF-8: decompression, decoding and line ends.
//!
//! # Bounds
//! A line has at most [`ROW_BYTES_MAX`] bytes. Input is read on demand, so a live pipe is never waited on for more than the
//! lines that the caller asks for.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, UTF_8, UTF_16BE, UTF_16LE};
use flate2::bufread::MultiGzDecoder;

use super::ROW_BYTES_MAX;
use super::dialect::Encoding;
use super::error::{FeedError, RowPlace, RowProblem};

pub(super) type Input = Box<dyn BufRead + Send>;

/// Opens `path`, or standard input for `-`, and returns it with its name for messages.
pub(super) fn open(path: &Path) -> Result<(String, Box<dyn Read + Send>), FeedError> {
    if path == Path::new("-") {
        return Ok(("standard input".to_owned(), Box::new(io::stdin())));
    }
    let name = path.display().to_string();
    match File::open(path) {
        Ok(file) => Ok((name, Box::new(file))),
        // A URL may hold a password, so it is not echoed.
        Err(_) if name.contains("://") => {
            Err(unreadable("the URL", io::Error::other("expected a file; use `quorate ingest` for NATS and MQTT")))
        }
        Err(error) => Err(unreadable(&name, error)),
    }
}

/// Decompresses gzip and decodes text to UTF-8. A byte-order mark overrides `encoding`. Anything else passes unchanged.
pub(super) fn decode(name: &str, input: Box<dyn Read + Send>, encoding: Encoding) -> Result<Input, FeedError> {
    let failed = |error| unreadable(name, error);
    let (mut head, mut input) = peek(input).map_err(failed)?;
    if head.starts_with(b"\x1f\x8b") {
        (head, input) = peek(Gzip(MultiGzDecoder::new(input))).map_err(failed)?;
    }
    if let Some((_, unpack)) = COMPRESSORS.iter().find(|(magic, _)| head.starts_with(magic)) {
        return Err(FeedError::Compressed { file: name.to_owned(), unpack });
    }
    if let Some((_, kind)) = UNSUPPORTED.iter().find(|(magic, _)| head.starts_with(magic)) {
        return Err(failed(io::Error::other(format!("it is {kind}; save the table as CSV in UTF-8"))));
    }
    let charset = match (encoding_rs::Encoding::for_bom(&head), encoding.charset(), &head[..]) {
        (Some((charset, bom_len)), ..) => {
            input.consume(bom_len);
            charset
        }
        (None, Some(charset), _) => charset,
        // ITCH starts with a zero too, but its third byte is a letter.
        (None, None, [1..=255, 0, 1..=255, 0, ..]) => UTF_16LE,
        (None, None, [0, 1..=255, 0, 1..=255, ..]) => UTF_16BE,
        (None, None, _) => UTF_8,
    };
    if charset == UTF_8 {
        return Ok(input);
    }
    let decoder = Some(charset.new_decoder_without_bom_handling());
    Ok(Box::new(BufReader::new(Transcoder { input, decoder, decoded: Cursor::default() })))
}

pub(super) fn unreadable(name: &str, error: io::Error) -> FeedError {
    FeedError::Unreadable { file: name.to_owned(), error }
}

/// Returns the first bytes, enough for a magic number even from a slow pipe, and the whole input.
fn peek(input: impl Read + Send + 'static) -> io::Result<(Vec<u8>, Input)> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
    let mut head = Vec::new();
    input.by_ref().take(MAGIC_BYTES).read_to_end(&mut head)?;
    head.extend_from_slice(input.buffer());
    input.consume(input.buffer().len());
    Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
}

/// Names gzip in the errors of its decoder.
struct Gzip(MultiGzDecoder<Input>);

impl Read for Gzip {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("truncated or corrupt gzip data ({error})"));
        self.0.read(buffer).map_err(named)
    }
}

/// Decodes to UTF-8. A malformed sequence becomes the invalid byte 0xFF rather than U+FFFD, so that its row is reported.
struct Transcoder {
    input: Input,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
    decoded: Cursor<Vec<u8>>,
}

impl Read for Transcoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty()
            && let Some(decoder) = &mut self.decoder
        {
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            self.decoded.set_position(0);
            let out = self.decoded.get_mut();
            out.resize(DECODED_BYTES, 0);
            let (result, read, written) = decoder.decode_to_utf8_without_replacement(bytes, out, is_last);
            out.truncate(written);
            self.input.consume(read);
            match result {
                DecoderResult::Malformed(..) => out.push(0xFF),
                DecoderResult::InputEmpty if is_last => self.decoder = None,
                DecoderResult::InputEmpty | DecoderResult::OutputFull => {}
            }
        }
        self.decoded.read(buffer)
    }
}

/// Numbered lines with lookahead. A line includes its terminator: LF, CRLF or CR.
pub(super) struct Lines {
    name: String,
    input: Input,
    ahead: VecDeque<Vec<u8>>,
    number: u64,
}

impl Lines {
    /// Starts after the first `skipped` lines.
    pub(super) fn new(name: &str, input: Input, skipped: u64) -> Result<Self, FeedError> {
        let mut lines = Self { name: name.to_owned(), input, ahead: VecDeque::new(), number: 0 };
        lines.skip(skipped)?;
        Ok(lines)
    }

    /// Replaces `line` with the next line; `false` at the end.
    pub(super) fn read(&mut self, line: &mut Vec<u8>) -> Result<bool, FeedError> {
        match self.ahead.pop_front() {
            Some(next) => *line = next,
            None => self.fetch(line)?,
        }
        self.number += u64::from(!line.is_empty());
        Ok(!line.is_empty())
    }

    pub(super) fn skip(&mut self, count: u64) -> Result<(), FeedError> {
        let (end, mut line) = (self.number.saturating_add(count), Vec::new());
        while self.number < end && self.read(&mut line)? {}
        Ok(())
    }

    /// Returns an upcoming line without consuming it; index 0 is the next one.
    pub(super) fn peek(&mut self, index: usize) -> Result<Option<&[u8]>, FeedError> {
        while self.ahead.len() <= index {
            let mut line = Vec::new();
            self.fetch(&mut line)?;
            if line.is_empty() {
                break;
            }
            self.ahead.push_back(line);
        }
        Ok(self.ahead.get(index).map(Vec::as_slice))
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number of the line read last, from 1.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns an error after which the file cannot be read on.
    pub(super) fn lost(&self, line: u64, problem: RowProblem) -> FeedError {
        FeedError::Lost { file: self.name.clone(), place: RowPlace::Line(line), problem }
    }

    fn fetch(&mut self, line: &mut Vec<u8>) -> Result<(), FeedError> {
        let number = self.number + self.ahead.len() as u64 + 1;
        line.clear();
        while !line.ends_with(b"\n") {
            let bytes = match self.input.fill_buf() {
                Ok(bytes) => bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    return Err(unreadable(
                        &self.name,
                        io::Error::new(error.kind(), format!("line {number}: {error}")),
                    ));
                }
            };
            if bytes.is_empty() || (line.ends_with(b"\r") && bytes[0] != b'\n') {
                break;
            }
            let len = bytes.iter().position(|byte| matches!(byte, b'\n' | b'\r')).map_or(bytes.len(), |at| at + 1);
            line.extend_from_slice(&bytes[..len]);
            self.input.consume(len);
            if line.len() > ROW_BYTES_MAX {
                return Err(self.lost(number, RowProblem::TooLong));
            }
        }
        Ok(())
    }
}

const BUFFER_BYTES: usize = 64 << 10;
const DECODED_BYTES: usize = 4 << 10;
const MAGIC_BYTES: u64 = 5;

/// Magic numbers, and the command that decompresses to standard output.
const COMPRESSORS: [(&[u8], &str); 4] =
    [(b"\x1f\x8b", "zcat"), (b"\x28\xb5\x2f\xfd", "zstdcat"), (b"\xfd7zXZ", "xzcat"), (b"BZh", "bzcat")];

const UNSUPPORTED: [(&[u8], &str); 5] = [
    (b"PK\x03\x04", "a ZIP archive or a spreadsheet workbook"),
    (b"\xd0\xcf\x11\xe0", "an Excel workbook"),
    (b"PAR1\x15", "a Parquet file"),
    (b"\xff\xfe\0\0", "UTF-32 text"),
    (b"\0\0\xfe\xff", "UTF-32 text"),
];
