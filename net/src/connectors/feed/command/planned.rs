//! Turns the words of a command into an engine command, with the server's own planners.

use std::fmt;

use quorate_client::clock;
use quorate_client::wire::Level;
use quorate_engine::Level as PlanLevel;
use quorate_engine::feature::UpgradeStage;
use quorate_engine::ids::{EntryId, Slot};
use quorate_engine::machine::application::ApplicationId;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::events::Logged;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::versions::Request as Versioned;
use quorate_resp::plan::{Context, Parts, Plan, PlanError};
use quorate_resp::table::{CommandRow, Flags};
use quorate_resp::{Args, Encoder, Protocol, Reject};
use quorate_server::cpu::commands::CATALOG;
use thiserror::Error;

use crate::connectors::feed::error::shown;
use crate::connectors::feed::{Write, numbers};

/// A command name and its arguments.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub(crate) struct Words(pub(in crate::connectors::feed) Vec<Vec<u8>>);

/// A write that is ready for the native protocol.
#[derive(Debug)]
pub(crate) struct Planned {
    pub(crate) slot: Slot,
    pub(crate) level: Level,
    /// Whether sending it twice in a row has the effect of sending it once.
    pub(crate) is_idempotent: bool,
    /// From `REQUEST.RUN`.
    pub(super) own_id: Option<Vec<u8>>,
    fence: Option<EntryId>,
    command: Vec<u8>,
}

/// Why words are not a write that a feed can send.
#[derive(Debug, Error)]
pub(super) enum PlanProblem {
    /// The server's reply to an unknown command.
    #[error("{0}")]
    Unknown(String),
    #[error("wrong number of arguments; the syntax is {}", .0.syntax())]
    Arity(&'static CommandRow),
    #[error(transparent)]
    Arguments(#[from] PlanError),
    #[error(
        "not a logged write to the keys of one slot; use a command such as SET, HSET, INCRBY, SM.APPLY or EVENT.ADD"
    )]
    NotAWrite,
    #[error("lease commands cannot be deduplicated; send them from a client")]
    NotDeduplicated,
    #[error("a session's request id does not belong in a feed; remove ID")]
    SessionId,
    #[error("ACK accepted may lose a write; use commit, coherent or sink")]
    Accepted,
}

impl Words {
    pub(super) fn plan(&self) -> Result<Planned, PlanProblem> {
        let spec = self.spec()?;
        if !spec.flags.contains(Flags::WRITE) {
            return Err(PlanProblem::NotAWrite);
        }
        // Only scans consult the map and the random number. A cluster that lacks a command says so itself.
        let map = SlotMap::new(1).expect("one partition is in range");
        let context = Context { map, wall_now_ns: clock::wall_clock_ns(), random: 0 };
        let mut parts = Parts::at(UpgradeStage::Finalized);
        let Plan::Parts { level, .. } = self.with_args(|args| spec.plan(args, &context, &mut parts))? else {
            return Err(PlanProblem::NotAWrite);
        };
        let part = parts.get(0);
        let command = Command::decode(part.command).expect("planners encode commands");
        if !command.op.is_write() || command.op.is_keyless() || Versioned::name_of(&command).is_some() {
            Err(PlanProblem::NotAWrite)
        } else if parts.len() > 1 {
            Err(PlanError::CrossSlot.into())
        } else if command.op == Op::Lease {
            Err(PlanProblem::NotDeduplicated)
        } else if parts.request().is_some_and(|id| ApplicationId::decode(id).is_none()) {
            Err(PlanProblem::SessionId)
        } else {
            let level = match level {
                PlanLevel::Commit => Level::Commit,
                PlanLevel::Coherent => Level::Coherent,
                PlanLevel::Sink => Level::Sink,
                _ => return Err(PlanProblem::Accepted),
            };
            let own_id = parts.request().map(<[u8]>::to_vec);
            let is_idempotent = own_id.is_some() || is_idempotent(spec, &command);
            Ok(Planned {
                slot: part.slot,
                level,
                is_idempotent,
                own_id,
                fence: parts.fence(),
                command: part.command.to_vec(),
            })
        }
    }

    /// Returns the command with the reason why it was refused, here or by the cluster.
    pub(crate) fn explain(&self, why: &str) -> String {
        let wants_number = why.ends_with("float") || why.contains("not an integer");
        let has = |read: fn(&[u8]) -> Option<String>| wants_number && self.0.iter().any(|word| read(word).is_some());
        let decimal = if has(numbers::to_point) { "; for CSV numbers like 13,6 add --decimal-comma" } else { "" };
        let thousands =
            if has(numbers::without_thousands_commas) { "; for those like 1,234.5 add --thousands-comma" } else { "" };
        format!("{self}: {why}{decimal}{thousands}")
    }

    pub(crate) fn words(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Vec::as_slice)
    }

    pub(super) fn spec(&self) -> Result<&'static CommandRow, PlanProblem> {
        self.with_args(|args| {
            CATALOG.resolve(args).map_err(|reject| match reject {
                Reject::Arity(spec) if spec.flags.contains(Flags::WRITE) => PlanProblem::Arity(spec),
                Reject::Unknown => PlanProblem::Unknown(format!("unknown command {}", shown_word(&args[0]))),
                reject @ Reject::NotSupported(_) => {
                    let mut reply = Vec::new();
                    reject.write(args, &mut Encoder::new(&mut reply, Protocol::V2));
                    PlanProblem::Unknown(String::from_utf8_lossy(&reply).trim_start_matches("-ERR").trim().to_owned())
                }
                _ => PlanProblem::NotAWrite,
            })
        })
    }

    pub(in crate::connectors::feed) fn with_args<T>(&self, look: impl FnOnce(Args<'_>) -> T) -> T {
        let ranges = self.0.iter().scan(0, |end, word| {
            let start = *end;
            *end += u32::try_from(word.len()).expect("a word is bounded like a row");
            Some((start, *end))
        });
        look(Args::new(&self.0.concat(), &ranges.collect::<Vec<_>>()))
    }
}

/// Shortens and escapes the words for a message.
impl fmt::Display for Words {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<_> = self.0.iter().take(WORDS_SHOWN_MAX).map(|word| shown_word(word)).collect();
        write!(f, "{}{}", words.join(" "), if self.0.len() > WORDS_SHOWN_MAX { " ..." } else { "" })
    }
}

impl Planned {
    /// Plans the writes of a row in the order of sending. If one is invalid, none is to be sent.
    ///
    /// Call it shortly before sending, since expiry times and transitions are stamped with the wall clock.
    pub(crate) fn all(sets: &[Write], commands: &[Words]) -> Result<Vec<Self>, String> {
        let commands = commands.iter().map(|words| words.plan().map_err(|problem| words.explain(&problem.to_string())));
        sets.iter().map(|write| Ok(Self::set(write))).chain(commands).collect()
    }

    /// Returns the `SET` of a key and value.
    pub(crate) fn set(Write { key, value }: &Write) -> Self {
        let mut command = Vec::new();
        Command { value, ..Command::new(Op::Set, key) }.encode_into(&mut command);
        Self { slot: slot_of(key), level: Level::Commit, is_idempotent: true, own_id: None, fence: None, command }
    }

    /// Returns the command without an envelope.
    pub(crate) fn command(&self) -> Command<'_> {
        Command::decode(&self.command).expect("it was encoded here")
    }

    /// Returns this write with `command` in place of its own.
    pub(crate) fn with_command(&self, command: &Command<'_>) -> Self {
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        Self { command: bytes, own_id: self.own_id.clone(), ..*self }
    }

    /// Encodes the write with its fencing token and a source id, or else its own id.
    pub(crate) fn encode(&self, id: Option<&str>) -> Vec<u8> {
        let carried = Carried { fence: self.fence, request: id.map(str::as_bytes).or(self.own_id.as_deref()) };
        if carried.is_empty() {
            return self.command.clone();
        }
        let mut bytes = Vec::new();
        carried.around(&self.command).encode_into(&mut bytes);
        bytes
    }
}

/// Errs on the side of `false`, so a new command is not retried until it is listed.
fn is_idempotent(spec: &CommandRow, command: &Command<'_>) -> bool {
    use Op::{Delete, Expire, GetDelete, GetExpire, HashDelete, HashSet, Pending, Persist, Set, SetMany, SetRange};
    match Logged::of(command) {
        Some(Logged::Add(event)) => event.id.is_some() || event.origin.sequence.is_some(),
        Some(_) => true,
        None => {
            [Set, SetMany, SetRange, Delete, GetDelete, GetExpire, Expire, Persist, HashSet, HashDelete, Pending]
                .contains(&command.op)
                || ["set", "quorum.set", "delex", "delifeq", "sm.define", "sm.delete", "setbit", "pfadd"]
                    .contains(&spec.name)
        }
    }
}

fn shown_word(word: &[u8]) -> String {
    let text = shown(&String::from_utf8_lossy(word));
    if text.is_empty() || text.contains([' ', '"', '\'']) { format!("\"{}\"", text.replace('"', "\\\"")) } else { text }
}

const WORDS_SHOWN_MAX: usize = 16;
