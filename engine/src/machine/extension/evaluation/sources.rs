//! Sends the source of a script over a connection between nodes once, not with each request.
//!
//! Both ends keep the sources that the connection has carried, and change their copy by the same rule at the same point of its
//! stream. The receiver therefore never lacks one: it restores the request byte for byte, and no request waits or is repeated.
//! A new connection starts empty.
//!
//! ```text
//!  abridged   items: for each script the bytes before its source, its digest, and its source or nothing; then the rest
//! ```
//!
//! # Bounds
//! [`KEPT_BYTES_MAX`] per connection and direction. Beyond that, all sources are forgotten.

use std::collections::BTreeMap;

use super::{Client, is_script};
use crate::machine::command::{Command, items, push_item};
use crate::machine::extension::routing::Kind;

const KEPT_BYTES_MAX: usize = 2 << 20;
/// A shorter source costs less to send than to look up.
const SOURCE_BYTES_MIN: usize = 128;
/// A longer request is sent as it is, since new sources make it grow.
const REQUEST_BYTES_MAX: usize = 8 << 20;

/// The sources that one direction of a connection has carried.
#[derive(Debug, Default)]
pub struct Sources {
    by_sha: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
}

impl Sources {
    /// Whether a request is worth [abridging](Sources::abridge).
    #[inline]
    #[must_use]
    pub fn are_in(request: &Command<'_>) -> bool {
        let mut is_found = false;
        if (SOURCE_BYTES_MIN..=REQUEST_BYTES_MAX).contains(&request.value.len()) {
            visit(request, &mut |_, _| is_found = true);
        }
        is_found
    }

    /// Whether a command has come from [`Sources::abridge`].
    #[inline]
    #[must_use]
    pub fn is_abridged(command: &Command<'_>) -> bool {
        matches!(Kind::of(command), Some((Kind::Abridged, _)))
    }

    /// Returns the command to send for an encoded request. It must be sent.
    ///
    /// # Panics
    /// If `request` is not a command.
    pub fn abridge(&mut self, request: &[u8]) -> Vec<u8> {
        let (mut list, mut next) = (Vec::new(), 0);
        visit(&Command::decode(request).expect("checked where it entered"), &mut |sha, source| {
            let start = source.as_ptr().addr() - request.as_ptr().addr();
            push_item(&mut list, &request[next..start]);
            push_item(&mut list, sha);
            // Nobody has checked the digest yet, so the source decides.
            if self.by_sha.get(sha).is_some_and(|kept| kept == source) {
                push_item(&mut list, b"");
            } else {
                push_item(&mut list, source);
                self.insert(sha, source);
            }
            next = start + source.len();
        });
        push_item(&mut list, &request[next..]);
        let (mut value, mut bytes) = (Vec::new(), Vec::new());
        push_item(&mut value, &list);
        Kind::Abridged.command(0, &value).encode_into(&mut bytes);
        bytes
    }

    /// Returns the request that an abridged command stands for, unchecked; `None` if the sender has broken the protocol.
    pub fn restore(&mut self, abridged: &Command<'_>) -> Option<Vec<u8>> {
        let (mut list, mut request) = (items(abridged.arguments()), Vec::new());
        while request.len() <= 2 * REQUEST_BYTES_MAX {
            request.extend_from_slice(list.next()?);
            let Some(sha) = list.next() else { return Some(request) };
            let source = list.next()?;
            if !source.is_empty() {
                self.insert(sha, source);
            }
            request.extend_from_slice(self.by_sha.get(sha)?);
        }
        None
    }

    fn insert(&mut self, sha: &[u8], source: &[u8]) {
        let len = sha.len() + source.len();
        if self.bytes + len > KEPT_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += len;
        self.by_sha.insert(sha.to_vec(), source.to_vec());
    }
}

/// Visits the digest and the source of each script that is long enough, front to back.
fn visit<'a>(command: &Command<'a>, each: &mut dyn FnMut(&'a [u8], &'a [u8])) {
    let command = command.executed();
    if !is_script(&command) {
        return command.nested().for_each(|nested| visit(&nested, each));
    }
    let mut list = items(command.arguments()).skip(Client::of(&command).is_some().into());
    if let (Some(sha), Some(source)) = (list.next(), list.next())
        && source.len() >= SOURCE_BYTES_MIN
    {
        each(sha, source);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::extension::evaluation::{Script, claim};

    fn request(sha: u8, source: &[u8]) -> Vec<u8> {
        let script = Script { sha: &[sha; 40], source, caller: b"", is_read_only: false };
        script.encode(Some(Client::default()), b"", [&b"1"[..], b"key"].into_iter()).0
    }

    /// Returns how many bytes were sent.
    fn carry([sender, receiver]: &mut [Sources; 2], request: &[u8]) -> usize {
        assert!(Sources::are_in(&Command::decode(request).unwrap()));
        let sent = sender.abridge(request);
        let command = Command::check(&sent).unwrap();
        assert!(Sources::is_abridged(&command));
        assert_eq!(receiver.restore(&command).as_deref(), Some(request));
        sent.len()
    }

    #[test]
    fn a_source_is_sent_once_wherever_it_is_nested() {
        let (ends, plain) = (&mut <[Sources; 2]>::default(), request(1, &[b'a'; 5000]));
        assert!(carry(ends, &plain) > 5000);
        assert!(carry(ends, &plain) < 500);
        assert!(carry(ends, &claim(&Command::decode(&plain).unwrap()).0) < 500);
        assert!(carry(ends, &request(1, &[b'b'; 5000])) > 5000, "another source under the same digest");
    }

    #[test]
    fn both_ends_forget_the_same_sources() {
        let ends = &mut <[Sources; 2]>::default();
        for sha in (0..30).flat_map(|sha| [0, sha]) {
            carry(ends, &request(sha, &vec![sha; 200_000]));
            assert!(ends.iter().all(|end| end.bytes <= KEPT_BYTES_MAX));
        }
    }

    #[test]
    fn a_source_that_was_never_sent_is_an_error() {
        let (mut sender, request) = (Sources::default(), request(1, &[b'a'; 5000]));
        sender.abridge(&request);
        assert_eq!(Sources::default().restore(&Command::decode(&sender.abridge(&request)).unwrap()), None);
    }
}
