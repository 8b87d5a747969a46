//! The frames of an image file.
//!
//! The file begins with [`MAGIC`] and its format in 4 bytes. A frame is its kind (1 byte), its length (8), its body, and a CRC-32C (4)
//! of those and of all earlier frames, so none can be dropped or moved. Numbers are little-endian.

use std::io::{self, ErrorKind, Read, Write};

use crc32c::crc32c_append;
use serde::Serialize;

use super::{FORMAT, ImageError};

const MAGIC: [u8; 8] = *b"QRTIMAGE";
const CUT_OFF: ImageError = ImageError::Damaged("it ends early");

/// What a frame holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Header = 1,
    Group = 2,
    Chunk = 3,
    Entries = 4,
    Versions = 5,
    PendingWrite = 6,
    Digest = 7,
    End = 8,
}

pub(crate) struct FrameWriter<W> {
    out: W,
    checksum: u32,
}

impl<W: Write> FrameWriter<W> {
    pub(crate) fn new(mut out: W) -> io::Result<Self> {
        out.write_all(&MAGIC)?;
        out.write_all(&FORMAT.to_le_bytes())?;
        Ok(Self { out, checksum: 0 })
    }

    pub(crate) fn write(&mut self, kind: Kind, body: &[u8]) -> io::Result<()> {
        self.write_raw(kind as u8, body)
    }

    pub(crate) fn write_json(&mut self, kind: Kind, value: &impl Serialize) -> io::Result<()> {
        self.write(kind, &serde_json::to_vec(value)?)
    }

    pub(crate) fn write_raw(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        for part in [&[kind][..], &(body.len() as u64).to_le_bytes(), body] {
            self.checksum = crc32c_append(self.checksum, part);
            self.out.write_all(part)?;
        }
        self.out.write_all(&self.checksum.to_le_bytes())
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.write(Kind::End, &[])?;
        self.out.flush()
    }
}

pub(crate) struct FrameReader<R> {
    input: R,
    checksum: u32,
    /// The kind of the frame in `body`, if it has been read and not taken.
    next: Option<u8>,
    body: Vec<u8>,
}

impl<R: Read> FrameReader<R> {
    pub(crate) fn new(input: R) -> Result<Self, ImageError> {
        let mut reader = Self { input, checksum: 0, next: None, body: Vec::new() };
        if reader.bytes()? != MAGIC {
            return Err(ImageError::Damaged("it is not an image"));
        }
        match u32::from_le_bytes(reader.bytes()?) {
            FORMAT => Ok(reader),
            0 => Err(ImageError::Damaged("it has no format")),
            format => Err(ImageError::Newer(format)),
        }
    }

    /// Returns the next frame if it is of this kind.
    pub(crate) fn take(&mut self, kind: Kind) -> Result<Option<&[u8]>, ImageError> {
        if self.next.is_none() {
            self.next = Some(self.read_frame()?);
        }
        Ok(self.next.take_if(|next| *next == kind as u8).map(|_| &self.body[..]))
    }

    pub(crate) fn expect(&mut self, kind: Kind) -> Result<&[u8], ImageError> {
        self.take(kind)?.ok_or(ImageError::Damaged("its parts are out of order"))
    }

    pub(crate) fn skip_through(&mut self, kind: Kind) -> Result<(), ImageError> {
        while self.take(kind)?.is_none() {
            self.next = None;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<(), ImageError> {
        self.expect(Kind::End)?;
        if self.input.read(&mut [0])? == 0 { Ok(()) } else { Err(ImageError::Damaged("bytes follow its end")) }
    }

    /// A damaged length takes no more memory than the rest of the file.
    fn read_frame(&mut self) -> Result<u8, ImageError> {
        let ([kind], len) = (self.bytes()?, self.bytes()?);
        self.body.clear();
        (&mut self.input).take(u64::from_le_bytes(len)).read_to_end(&mut self.body)?;
        self.checksum = [&[kind][..], &len, &self.body].into_iter().fold(self.checksum, crc32c_append);
        if u32::from_le_bytes(self.bytes()?) == self.checksum {
            Ok(kind)
        } else {
            Err(ImageError::Damaged("a checksum is wrong"))
        }
    }

    fn bytes<const N: usize>(&mut self) -> Result<[u8; N], ImageError> {
        let mut bytes = [0; N];
        match self.input.read_exact(&mut bytes) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(CUT_OFF),
            Err(error) => Err(error.into()),
        }
    }
}
