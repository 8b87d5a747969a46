//! Guesses the groups of pipelined requests before they are parsed, so that their cache misses overlap. Nothing is checked: this is a
//! hint for prefetching.

use quorate_engine::engine::{Engine, Upcoming};
use quorate_engine::ids::LogIndex;
use quorate_engine::router::Router;
use quorate_engine::slots::slot_of;

use crate::server::cpu::requests::origin::Origin;

/// Requests that are announced together. About a third of them are executed on this node.
const BATCH_LEN: usize = 2 * Engine::PREFETCH_LEN;
/// A request with more arguments takes long enough by itself.
const ARGS_MAX: usize = 16;

/// Announces the requests of one read.
#[derive(Default)]
pub(super) struct Lookahead {
    /// How many of the next requests need no announcing.
    covered: usize,
}

impl Lookahead {
    /// To be called before each request is parsed, with the bytes from that request on.
    #[inline]
    pub(super) fn advance(&mut self, engine: &mut Engine, router: &Router<Origin>, bytes: &[u8], is_pipelined: bool) {
        if self.covered == 0 {
            self.covered = announce(engine, router, first_keys(bytes).take(if is_pipelined { BATCH_LEN } else { 1 }));
        }
        self.covered = self.covered.saturating_sub(1);
    }
}

/// Returns how many keys there were.
#[inline(never)]
fn announce<'a>(engine: &mut Engine, router: &Router<Origin>, keys: impl Iterator<Item = &'a [u8]>) -> usize {
    let (mut led, mut len, mut count) = ([Upcoming::default(); BATCH_LEN], 0, 0);
    for key in keys {
        // Without a branch, which would be mispredicted.
        let (group, is_led) = router.prefetch(slot_of(key));
        led[len] = Upcoming::append(group, LogIndex(0));
        (len, count) = (len + usize::from(is_led), count + 1);
    }
    led[..len].chunks(Engine::PREFETCH_LEN).for_each(|batch| engine.prefetch(batch));
    led[..len].iter().skip(Engine::LOG_PREFETCH_LEAD).for_each(|input| engine.prefetch_log(*input));
    count
}

/// Returns the first argument of each request in `bytes`. Ends at anything else, and at a pipelined `GET`: those are queued, and loaded
/// there.
fn first_keys(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    core::iter::from_fn(move || {
        let mut rest = core::mem::take(&mut bytes);
        let count = take_number(&mut rest, b'*').filter(|count| (2..=ARGS_MAX).contains(count))?;
        let (name, key) = (take_bulk(&mut rest)?, take_bulk(&mut rest)?);
        if name.eq_ignore_ascii_case(b"GET") && !rest.is_empty() {
            return None;
        }
        if (2..count).all(|_| take_bulk(&mut rest).is_some()) {
            bytes = rest;
        }
        Some(key)
    })
}

#[inline(always)]
fn take_bulk<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_number(bytes, b'$')?;
    Some(&bytes.split_off(..len + 2)?[..len])
}

/// Takes a line with a number of up to four digits.
#[inline(always)]
fn take_number(bytes: &mut &[u8], kind: u8) -> Option<usize> {
    let line = bytes.first_chunk::<6>().filter(|line| line[0] == kind)?;
    let mut number = 0;
    for (at, byte) in line.iter().enumerate().skip(1) {
        if *byte == b'\r' {
            *bytes = bytes.get(at + 2..)?;
            return Some(number);
        }
        number = 10 * number + usize::from(byte & 0xf);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(args: &[&str]) -> String {
        let bulks: String = args.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
        format!("*{}\r\n{bulks}", args.len())
    }

    #[test]
    fn keys_are_found_up_to_a_pipelined_get_wherever_the_pipeline_is_cut() {
        let value = "*3\r\n".repeat(40);
        let requests: [&[&str]; 4] = [&["SET", "a", &value], &["INCR", "bb"], &["get", "c"], &["SET", "d", "1"]];
        let (bytes, expected): (String, [&[u8]; 3]) = (requests.map(request).concat(), [b"a", b"bb", b"c"]);
        assert!(first_keys(bytes.as_bytes()).eq(expected[..2].iter().copied()));
        assert!(first_keys(requests[..3].iter().map(|args| request(args)).collect::<String>().as_bytes()).eq(expected));
        for len in 0..bytes.len() {
            assert!(expected.starts_with(&first_keys(&bytes.as_bytes()[..len]).collect::<Vec<_>>()), "{len}");
        }
    }

    #[test]
    fn anything_but_a_request_with_a_key_ends_the_search() {
        for bytes in ["SET a 1\r\n", "*1\r\n$4\r\nPING\r\n", "*2\r\n$-1\r\n$1\r\na\r\n", "*99999999999999999999\r\n"] {
            assert_eq!(first_keys(bytes.as_bytes()).count(), 0, "{bytes:?}");
        }
    }
}
