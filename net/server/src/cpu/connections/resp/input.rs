//! Joins the bytes that a RESP connection has received to those that were left over, with little copying.
//!
//! Under load most reads end within a request. Only the rest of that request is copied behind its beginning; the following ones
//! are handled where they were received.

/// How much is copied first. The amount doubles until the buffered requests are complete.
const FIRST_PIECE_BYTES: usize = 1 << 10;

/// Has `handle` go through `buffered` from `handled` on, then through `received`, and buffers what it leaves.
///
/// `handle` gets contiguous input, the offset of its first unhandled request, which it advances, and whether more input follows.
/// It is not called again after an error.
#[inline]
pub(crate) fn feed<E>(
    buffered: &mut Vec<u8>,
    handled: &mut usize,
    received: &[u8],
    mut handle: impl FnMut(&[u8], &mut usize, bool) -> Result<(), E>,
) -> Result<(), E> {
    let mut copied = 0;
    while !buffered.is_empty() {
        let end = received.len().min(2 * copied + FIRST_PIECE_BYTES);
        buffered.extend_from_slice(&received[copied..end]);
        copied = end;
        let has_more = copied < received.len();
        let result = handle(buffered.as_slice(), handled, has_more);
        if result.is_err() || !has_more {
            buffered.extend_from_slice(&received[copied..]);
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
    fn requests_behind_the_split_one_are_not_copied() {
        let (_, buffered_max) = run(&lines(&[4100]), 32 << 10, usize::MAX);
        assert!((4101..3 * 4101).contains(&buffered_max), "{buffered_max}");
    }
}
