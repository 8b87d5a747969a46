//! Starts the journal of a [book](super::book), and then takes a dump and replays the records after it, again and again.
//!
//! The replay must agree and cover the inputs since the dump. Only the length limit may leave a gap.

use super::book::Book;
use crate::machine::answer::Answer;
use crate::machine::custom::Machines;
use crate::machine::custom::journal::{self, Replay, ReplayError, Switch};
use crate::machine::extension::Encoded;
use crate::testing::collections::{byte_strings, command};

pub(super) const REPLAYED: &str = "a journal was replayed";

const RECORDS_MAX: usize = 16;

/// Named after its next request.
#[derive(Debug)]
pub(super) enum Replayer {
    Start,
    Dump,
    /// `inputs` had been applied before the dump.
    Read {
        dump: Vec<u8>,
        inputs: u64,
    },
}

impl Replayer {
    /// Returns the next request for the instance under `key`.
    pub(super) fn encode(&self, key: &str) -> Encoded {
        let stream = format!("{key}:journal");
        match self {
            Self::Start => Switch { stream: stream.as_bytes(), length_max: RECORDS_MAX as u64 }.encode(key.as_bytes()),
            Self::Dump => journal::dump(key.as_bytes()),
            Self::Read { .. } => command(&format!("xrange {stream} - +")),
        }
    }

    /// Handles the answer, which must reflect so many `inputs`. Returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If it breaks one of the rules above.
    pub(super) fn hear(&mut self, answer: &[u8], inputs: u64) -> Option<&'static str> {
        assert!(!matches!(Answer::read(answer), Some((Answer::Error(_), _))), "{}", answer.escape_ascii());
        match core::mem::replace(self, Self::Dump) {
            Self::Start => None,
            Self::Dump => {
                *self = Self::Read { dump: byte_strings(answer).concat(), inputs };
                None
            }
            Self::Read { dump, inputs: dumped } => {
                let count = replay(&dump, &records_in(answer))?;
                assert!(dumped + count as u64 >= inputs, "only {count} records between inputs {dumped} and {inputs}");
                (count > 0).then_some(REPLAYED)
            }
        }
    }
}

/// Returns how many records follow the dump, or `None` if the first of them may have been trimmed.
fn replay(dump: &[u8], records: &[Vec<u8>]) -> Option<usize> {
    let file = journal::file_of(records);
    let replay = Replay { dump, journal: &file, version: None };
    match replay.run(&Machines::default().with::<Book>()) {
        Ok((count, _)) => Some(count),
        Err(ReplayError::Empty(_)) => Some(0),
        Err(ReplayError::Gap(_, 1, _)) if records.len() == RECORDS_MAX => None,
        Err(error) => panic!("{error}"),
    }
}

fn records_in(answer: &[u8]) -> Vec<Vec<u8>> {
    let strings = byte_strings(answer);
    let [heads, inputs] = journal::FIELDS.map(|name| strings.windows(2).filter(move |pair| pair[0] == name.as_bytes()));
    heads.zip(inputs).map(|(head, input)| [head[1], input[1]].concat()).collect()
}
