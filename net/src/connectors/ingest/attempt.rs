//! Decides under which id a write is sent, so that it takes effect once. Clusters store these ids, so their form must never change.
//!
//! A live message has the id `SOURCE#NUMBER`, and its slot keeps the highest number. Retained MQTT messages come in any order, so
//! they are compared with that number but do not raise it:
//!
//! - A write that overwrites something has a number of its own for that target, so the newest message wins.
//! - Any other write leaves a record of its one number. A live copy of the same message may still follow, so a live write that is
//!   not idempotent looks for that record first.

use quorate_engine::machine::command::{Command, Flags, Op, items};

use super::Retained;
use super::marks::{probe, short_name};
use crate::connectors::feed::Planned;

/// What to send for a write.
pub(super) struct Attempt {
    pub(super) command: Vec<u8>,
    /// See [`Job::unless`](super::lanes::Job::unless).
    pub(super) unless: Option<(Vec<u8>, Vec<u8>)>,
}

/// How a message was delivered.
#[derive(Clone, Copy)]
pub(super) enum Arrival {
    /// By a feed that has no retained messages.
    Only,
    Live,
    Retained(Retained),
}

impl Attempt {
    /// Returns `None` if the write is to be skipped, because it may have been applied.
    pub(super) fn unnumbered(write: &Planned, arrival: Arrival) -> Option<Self> {
        let command = match arrival {
            Arrival::Retained(Retained::ResumedSession) => if_absent(write)?.encode(None),
            _ => write.encode(None),
        };
        Some(Self { command, unless: None })
    }

    pub(super) fn numbered(write: &Planned, arrival: Arrival, source: &str, number: u128) -> Self {
        let (slot_id, command) = (format!("{source}#{number}"), write.command());
        let own_id = || format!("{}#0", short_name(&format!("{source}#{number}\nretained")));
        // The write is sent with `id`, unless the slot knows `known`. Then it is a duplicate.
        let unless = |known: &str, id: &str| Self {
            command: write.encode(Some(id)),
            unless: Some((probe(command.routing_key(), known), write.encode(Some(known)))),
        };
        match arrival {
            Arrival::Live if !write.is_idempotent => unless(&own_id(), &slot_id),
            Arrival::Only | Arrival::Live => Self { command: write.encode(Some(&slot_id)), unless: None },
            Arrival::Retained(session) => {
                let Some(if_absent) = if_absent(write) else { return unless(&slot_id, &own_id()) };
                let target_id = format!("{}#{number}", short_name(&format!("{source}\n{}", target(&command))));
                let mut attempt = unless(&slot_id, &target_id);
                if let (Retained::NewSession, Some((_, if_older))) = (session, &mut attempt.unless) {
                    *if_older = if_absent.encode(Some(&target_id));
                }
                attempt
            }
        }
    }
}

/// Returns the form of an overwriting command that only fills in what is missing.
fn if_absent(write: &Planned) -> Option<Planned> {
    let command = write.command();
    let is_conditional =
        [Flags::IF_PRESENT, Flags::IF_LATER, Flags::IF_EARLIER].iter().any(|flag| command.flags.has(*flag));
    (matches!(command.op, Op::Set | Op::HashSet | Op::Expire) && !is_conditional)
        .then(|| write.with_command(&Command { flags: command.flags.with(Flags::IF_ABSENT), ..command }))
}

/// Names what a command overwrites: a key, some of its fields, or its expiry.
fn target(command: &Command<'_>) -> String {
    let key = command.key.escape_ascii().to_string();
    match command.op {
        Op::HashSet => {
            items(command.value).step_by(2).fold(key, |name, field| format!("{name}\n{}", field.escape_ascii()))
        }
        Op::Expire => format!("{key}\texpiry"),
        _ => key,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connectors::feed::Write;

    #[test]
    fn the_ids_of_writes_are_stable() {
        let write = Planned::set(&Write { key: b"k".to_vec(), value: Vec::new() });
        let id = |arrival| Command::decode(&Attempt::numbered(&write, arrival, "s", 32).command).unwrap().key.to_vec();
        assert_eq!(id(Arrival::Live), b"s#32");
        assert_eq!(id(Arrival::Retained(Retained::NewSession)), format!("{}#32", short_name("s\nk")).as_bytes());
    }
}
