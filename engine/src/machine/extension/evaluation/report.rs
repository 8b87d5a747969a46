//! Tells the node of a caching client which keys a request with scripts has read and written, which only the leader knows.
//!
//! The report encloses the reply. It is not stored under a request id, so a retry gets the bare reply.
//!
//! ```text
//!  array: the word `report`, a number, the keys as items, the reply
//! ```
//!
//! The number is 0 if the request wrote nothing. Otherwise it is one more than the number of written keys, which follow the read
//! ones. If it is 1, they are not listed. A node that knows only 0 and 1 takes them for read, and merely invalidates more.

use std::collections::BTreeSet;

use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Change, Command, items, push_item};

/// No command or script replies with this word in an array of its own: the tables of scripts are typed answers.
const MARK: &str = "report";
/// The written keys are listed only up to this size, counting each time that one is written.
const WRITTEN_BYTES_MAX: usize = 32 << 10;

/// What a request has done.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    has_written: bool,
    /// How many of `keys`, at their end, were written.
    written_len: usize,
    keys: &'a [u8],
    reply: &'a [u8],
}

impl<'a> Report<'a> {
    /// Returns `None` for any other answer.
    #[must_use]
    pub fn of(answer: &'a [u8]) -> Option<Self> {
        let (Answer::Array { count: 4, .. }, rest) = Answer::read(answer)? else { return None };
        let (_, rest) = Answer::read(rest).filter(|(mark, _)| *mark == Answer::Word(MARK.as_bytes()))?;
        let (Answer::Int(number), rest) = Answer::read(rest)? else { return None };
        let (Answer::Bulk(keys), rest) = Answer::read(rest)? else { return None };
        let (Answer::Bulk(reply), _) = Answer::read(rest)? else { return None };
        let written_len = usize::try_from(number).ok()?.saturating_sub(1);
        Some(Self { has_written: number != 0, written_len, keys, reply })
    }

    /// `writes` has the commands that the request logs, as items.
    pub(super) fn encode<'k>(writes: &[u8], read: impl Iterator<Item = &'k [u8]>, reply: &[u8]) -> Vec<u8> {
        let (mut keys, mut bytes) = (Vec::new(), Vec::new());
        read.for_each(|key| push_item(&mut keys, key));
        let written = listed_keys(writes).unwrap_or_default();
        written.iter().for_each(|key| push_item(&mut keys, key));
        let mut answer = AnswerSink::into(&mut bytes);
        answer.array(4);
        answer.word(MARK);
        answer.int(i64::from(!writes.is_empty()) + i64::try_from(written.len()).expect("they are few"));
        answer.bulk(&keys);
        answer.bulk(reply);
        bytes
    }

    /// Whether it has changed a key. The position of its answer is then that of its own entry.
    #[must_use]
    pub fn has_written(&self) -> bool {
        self.has_written
    }

    /// Iterates over the keys that its read-only commands have read, each once.
    pub fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        items(self.keys).take(self.read_len())
    }

    /// Iterates over the keys that it has written, unless they may be any of its slot.
    #[must_use]
    pub fn written_keys(&self) -> Option<impl Iterator<Item = &'a [u8]> + use<'a>> {
        (!self.has_written || self.written_len > 0).then(|| items(self.keys).skip(self.read_len()))
    }

    /// Returns the answer for the client.
    #[must_use]
    pub fn reply(&self) -> &'a [u8] {
        self.reply
    }

    fn read_len(&self) -> usize {
        items(self.keys).count().saturating_sub(self.written_len)
    }
}

/// Returns the keys that `writes` change, if they are few and all named.
fn listed_keys(writes: &[u8]) -> Option<BTreeSet<&[u8]>> {
    let (mut keys, mut room_bytes) = (BTreeSet::new(), Some(WRITTEN_BYTES_MAX));
    for write in items(writes) {
        Command::decode(write).ok()?.changes(|change| match change {
            Change::Key(key) => {
                room_bytes = room_bytes.and_then(|room| room.checked_sub(key.len() + 1));
                keys.extend(room_bytes.map(|_| key));
            }
            Change::Slot | Change::Group => room_bytes = None,
        });
        room_bytes?;
    }
    Some(keys)
}
