//! The bytes that a RESP connection has received and not yet handled.
//!
//! Under load most reads end within a request. Only the rest of that request is copied behind its beginning; the following ones
//! are handled where they were received.

use quorate_resp::database::Prefixer;
use quorate_resp::{Args, Limits, Parsed, Parser};

use super::gates::Stall;
use super::{Moment, Resp};

/// Buffer capacity that a connection retains for partial requests.
const KEPT_BYTES_MAX: usize = 256 << 10;
/// The capacities to which a longer buffer grows: for a value of the default limit, then for any request. Doubling would copy
/// megabytes in one turn, whereas pages cost nothing until they are written.
const LARGE_CAPACITIES: [usize; 2] = [5 << 18, 33 << 20];
/// A longer request is translated again after a stall, so that it is not buffered twice.
const TRANSLATION_BYTES_MAX: usize = 16 << 10;
/// How much is copied first. The amount doubles until the buffered requests are complete.
const FIRST_PIECE_BYTES: usize = 1 << 10;

#[derive(Debug, Default)]
pub(crate) struct Input {
    /// `None` while requests are being handled, and once further input is discarded.
    reader: Option<Box<Reader>>,
    /// Whether the next request waits at a gate.
    is_stalled: bool,
    /// Whether more input follows the request that is being handled.
    is_pipelined: bool,
    /// Whether the stream has ended behind a stalled request.
    has_read_to_end: bool,
    /// Its share of the CPU's budget for input behind stalled requests.
    pub(crate) read_ahead_bytes: usize,
}

/// What requests borrow from. It is taken out of the connection while they are handled, since they change the connection.
#[derive(Debug)]
pub(crate) struct Reader {
    bytes: Vec<u8>,
    /// How many of the bytes are handled.
    handled: usize,
    next: NextRequest,
}

/// The work that has been done on the first unhandled request.
#[derive(Debug)]
pub(crate) struct NextRequest {
    pub(crate) parser: Parser,
    pub(crate) translation: Translation,
}

/// The stalled request of a standalone connection, with stored key names.
#[derive(Debug, Default)]
pub(crate) struct Translation {
    prefixer: Prefixer,
    is_kept: bool,
}

/// Why a connection's input is not handled further.
#[derive(Debug)]
pub(crate) enum Stop {
    Stall,
    /// The connection is to be closed after the replies that it is owed.
    Close,
}

impl From<Stall> for Stop {
    fn from(_: Stall) -> Self {
        Self::Stall
    }
}

impl Resp {
    /// Begins to handle the buffered and the `received` bytes, unless input is discarded. [`Resp::end_input`] must follow.
    #[inline]
    pub(crate) fn begin_input(&mut self, moment: Moment, received: &[u8]) -> Option<Box<Reader>> {
        let is_rest_of_batch = !self.input.is_empty() && self.cork.is_in_batch(self.replies.first());
        self.cork.begin_input(self.replies.is_empty() || is_rest_of_batch);
        let reader = self.input.reader.take()?;
        if !received.is_empty() {
            self.parting.record_input(moment, reader.bytes.is_empty(), self.replies.first());
        }
        self.input.is_stalled = false;
        Some(reader)
    }

    /// Parses the request at the start of `bytes`. `has_more`: further input follows them.
    #[inline]
    pub(crate) fn parse(&mut self, parser: &mut Parser, bytes: &[u8], has_more: bool) -> Parsed {
        let parsed = parser.parse(bytes, self.session.trust());
        if let Parsed::Complete { consumed } = parsed {
            self.input.is_pipelined = consumed < bytes.len() || has_more;
        }
        parsed
    }

    /// Takes the reader back, with the `result` of [`Reader::feed`]. Returns whether the connection stays open.
    #[inline]
    pub(crate) fn end_input(&mut self, mut reader: Box<Reader>, result: Result<(), Stop>) -> bool {
        if matches!(result, Err(Stop::Close)) || (reader.bytes.is_empty() && self.is_due_to_close()) {
            return false;
        } else if reader.bytes.len() <= KEPT_BYTES_MAX {
            reader.bytes.shrink_to(KEPT_BYTES_MAX);
        }
        (self.input.reader, self.input.is_stalled) = (Some(reader), result.is_err());
        true
    }

    /// Returns the size of the input that it has yet to submit: unhandled bytes and the open transaction.
    #[inline]
    pub(crate) fn unsubmitted_bytes(&self) -> usize {
        let Some(reader) = &self.input.reader else { return 0 };
        reader.bytes.len() - reader.handled + self.transaction.queued_bytes()
    }

    /// Whether input should be read and buffered behind a stalled request.
    ///
    /// Many clients send a whole pipeline before they read a reply, and would otherwise deadlock once the output is congested.
    /// A blocked client is read to notice when it leaves, and a gathering one to notice when it is quiet.
    #[inline]
    pub(crate) fn reads_ahead(&self, is_congested: bool) -> bool {
        is_congested || self.gates.is_blocked || self.parting.is_gathering()
    }
}

impl Input {
    pub(super) fn new(limits: Limits) -> Self {
        let next = NextRequest { parser: Parser::new(limits), translation: Translation::default() };
        Self { reader: Some(Box::new(Reader { bytes: Vec::new(), handled: 0, next })), ..Self::default() }
    }

    /// Records the end of the stream. Returns whether buffered requests have to be handled before it counts.
    pub(crate) fn defer_end(&mut self) -> bool {
        self.has_read_to_end = self.is_stalled;
        self.is_stalled
    }

    /// Returns `true` once, when all requests before a deferred end have been handled.
    #[inline]
    pub(crate) fn take_end(&mut self) -> bool {
        !self.is_stalled && core::mem::take(&mut self.has_read_to_end)
    }

    /// Discards all further input. Returns `false` if it does so already.
    pub(super) fn close(&mut self) -> bool {
        self.reader.take().is_some()
    }

    pub(super) fn release_buffers(&mut self) {
        let Some(reader) = &mut self.reader else { return };
        // An allocator may keep the whole block when it is asked to shrink it.
        if reader.bytes.capacity() > 2 * reader.bytes.len() {
            reader.bytes = reader.bytes.clone();
        }
        reader.next.parser.release_buffers();
        reader.next.translation = Translation::default();
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.reader.as_ref().map_or(0, |reader| reader.bytes.len())
    }

    /// Returns how many bytes wait at a gate, or `None` if input is discarded.
    #[inline]
    pub(crate) fn stalled_bytes(&self) -> Option<usize> {
        self.reader.as_ref().map(|reader| if self.is_stalled { reader.bytes.len() - reader.handled } else { 0 })
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.reader.as_ref().is_none_or(|reader| reader.bytes.is_empty())
    }

    #[inline]
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    #[inline]
    pub(crate) fn is_pipelined(&self) -> bool {
        self.is_pipelined
    }

    pub(super) fn has_read_to_end(&self) -> bool {
        self.has_read_to_end
    }
}

impl Reader {
    /// Passes the buffered and the `received` bytes to `handle`, as [`feed()`] describes.
    #[inline]
    pub(crate) fn feed(
        &mut self,
        received: &[u8],
        mut handle: impl FnMut(&mut NextRequest, &[u8], &mut usize, bool) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let Self { bytes, handled, next } = self;
        feed(bytes, handled, received, |bytes, start, has_more| handle(next, bytes, start, has_more))
    }
}

impl Translation {
    /// Keeps the request that `prefixer` has just translated, by exchanging buffers with it. Does nothing on a later attempt.
    pub(crate) fn keep(&mut self, prefixer: &mut Prefixer) {
        if !self.is_kept && prefixer.translated().is_some() && prefixer.try_shrink_to(TRANSLATION_BYTES_MAX) {
            core::mem::swap(&mut self.prefixer, prefixer);
            self.is_kept = true;
        }
    }

    /// Forgets the request, which has been handled.
    #[inline]
    pub(crate) fn clear(&mut self) {
        self.is_kept = false;
    }

    #[inline]
    pub(crate) fn get(&self) -> Option<Args<'_>> {
        if self.is_kept { self.prefixer.translated() } else { None }
    }
}

/// Passes `buffered` from `handled` on, and then `received`, to `handle`, and buffers what it leaves.
///
/// `handle` gets contiguous input, the offset of its first unhandled request, which it advances, and whether more input follows.
/// It is not called again after an error.
#[inline]
fn feed<E>(
    buffered: &mut Vec<u8>,
    handled: &mut usize,
    received: &[u8],
    mut handle: impl FnMut(&[u8], &mut usize, bool) -> Result<(), E>,
) -> Result<(), E> {
    let mut copied = 0;
    while !buffered.is_empty() {
        let end = received.len().min(2 * copied + FIRST_PIECE_BYTES);
        append(buffered, &received[copied..end]);
        copied = end;
        let has_more = copied < received.len();
        let result = handle(buffered.as_slice(), handled, has_more);
        if result.is_err() || !has_more {
            append(buffered, &received[copied..]);
            // Megabytes may be handled a few requests at a time: they are not moved for each of those.
            if 2 * *handled >= buffered.len() {
                buffered.drain(..core::mem::take(handled));
            }
            return result;
        }
        if let Some(start) = copied.checked_sub(buffered.len() - *handled) {
            buffered.clear();
            *handled = start;
        }
    }
    let result = handle(received, handled, false);
    buffered.extend_from_slice(&received[core::mem::take(handled)..]);
    result
}

fn append(buffered: &mut Vec<u8>, bytes: &[u8]) {
    let len = buffered.len() + bytes.len();
    if len > buffered.capacity().max(KEPT_BYTES_MAX)
        && let Some(capacity) = LARGE_CAPACITIES.into_iter().find(|capacity| len <= *capacity)
    {
        buffered.reserve_exact(capacity - buffered.len());
    }
    buffered.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds lines in reads of `read_len` bytes, and stalls once before every `stall_every`th. Returns the handled bytes, and the
    /// longest that the buffer was.
    fn run(stream: &[u8], read_len: usize, stall_every: usize) -> (Vec<u8>, usize) {
        let (mut buffered, mut handled, mut seen, mut calls, mut buffered_max) = (Vec::new(), 0, Vec::new(), 0, 0);
        let (mut reads, mut arrived) = (stream.chunks(read_len), 0);
        while arrived < stream.len() || !buffered.is_empty() {
            let received = reads.next().unwrap_or_default();
            arrived += received.len();
            let _ = feed(&mut buffered, &mut handled, received, |bytes, start, has_more| {
                assert_eq!(seen.len() + bytes.len() - *start < arrived, has_more);
                if bytes.as_ptr() != received.as_ptr() {
                    buffered_max = bytes.len().max(buffered_max);
                }
                while let Some(last) = bytes[*start..].iter().position(|byte| *byte == b'\n') {
                    calls += 1;
                    if usize::is_multiple_of(calls, stall_every) {
                        return Err(());
                    }
                    seen.extend_from_slice(&bytes[*start..=*start + last]);
                    *start += last + 1;
                }
                Ok(())
            });
        }
        (seen, buffered_max)
    }

    fn lines(lens: &[usize]) -> Vec<u8> {
        (b'a'..=b'z')
            .zip(lens.iter().cycle())
            .flat_map(|(byte, len)| [vec![byte; *len], vec![b'\n']].concat())
            .collect()
    }

    #[test]
    fn each_request_is_handled_once_wherever_reads_end_and_requests_stall() {
        let stream = lines(&[0, 30, 1023, 1024, 4100, 7, 9000]);
        for read_len in [500, 1024, 1025, 3072, 5000, 32 << 10] {
            for stall_every in [2, 5, usize::MAX] {
                assert_eq!(run(&stream, read_len, stall_every).0, stream, "{read_len} bytes, every {stall_every}");
            }
        }
    }

    #[test]
    fn a_large_request_moves_only_while_it_is_short() {
        let mut buffered = Vec::new();
        for _ in 0..512 {
            let (len, capacity) = (buffered.len(), buffered.capacity());
            append(&mut buffered, &[0; 32 << 10]);
            assert!(buffered.capacity() == capacity || len <= LARGE_CAPACITIES[0], "{len} bytes were moved");
        }
    }

    #[test]
    fn requests_behind_the_split_one_are_not_copied() {
        let (_, buffered_max) = run(&lines(&[4100]), 32 << 10, usize::MAX);
        assert!((4101..3 * 4101).contains(&buffered_max), "{buffered_max}");
    }
}
