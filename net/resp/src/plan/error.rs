//! Errors in the arguments of data commands.

use std::fmt;

use thiserror::Error;

/// Why a request is not sent to any group. The text is the reply, without the leading `-`.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum PlanError {
    /// An unknown, misplaced or conflicting option.
    #[error("ERR syntax error")]
    Syntax,
    /// Too few or too many arguments, or one of a pair is missing.
    #[error("ERR wrong number of arguments for '{command}' command")]
    Arity {
        /// The name of the command.
        command: &'static str,
    },
    /// Not the canonical decimal text of a 64-bit number.
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    /// Not a decimal number.
    #[error("ERR value is not a valid float")]
    NotFloat,
    /// An infinite increment of a string.
    #[error("ERR increment would produce NaN or Infinity")]
    NotFinite,
    /// An infinite increment of a hash field.
    #[error("ERR value is NaN or Infinity")]
    FieldNotFinite,
    /// The decrement is `i64::MIN`, which cannot be negated.
    #[error("ERR decrement would overflow")]
    DecrementOverflow,
    /// An offset below zero.
    #[error("ERR offset is out of range")]
    Offset,
    /// A time to live that is not positive where it has to be, or a deadline beyond what can be kept.
    #[error("ERR invalid expire time in '{command}' command")]
    ExpireTime {
        /// The name of the command.
        command: &'static str,
    },
    /// `NX` is combined with `XX`, `GT` or `LT`.
    #[error("ERR NX and XX, GT or LT options at the same time are not compatible")]
    ExpireConditions,
    /// `GT` is combined with `LT`.
    #[error("ERR GT and LT options at the same time are not compatible")]
    ExpireDirections,
    /// An unknown expiry condition.
    #[error("ERR Unsupported option {word}")]
    UnsupportedOption {
        /// As it was written.
        word: RejectedWord,
    },
    /// A malformed scan cursor.
    #[error("ERR invalid cursor")]
    Cursor,
    /// The keys of a command that is atomic lie in different slots.
    #[error("CROSSSLOT Keys in request don't hash to the same slot")]
    CrossSlot,
    /// A write whose effect or reply depends on the data cannot be acknowledged before it is executed.
    #[error("ERR ACK accepted is for unconditional SET and DEL only; use ACK commit")]
    AckAccepted,
    /// A malformed fencing token.
    #[error("ERR invalid fencing token; use the EPOCH-INDEX value that LEASE.GRANT returned")]
    Token,
    /// The lease duration is out of range.
    #[error("ERR lease duration must be 10 ms to 24 hours; renew the lease to hold it longer")]
    LeaseTime,
    /// The holder's name is empty or too long.
    #[error("ERR holder name must be 1 to 128 bytes")]
    LeaseHolder,
    /// The lease names a key within a hash tag instead of the tag.
    #[error("ERR a lease covers a whole hash tag; use {tag} as the resource")]
    LeaseTag {
        /// The tag.
        tag: String,
    },
    /// The timeout is negative or longer than an hour.
    #[error("ERR invalid timeout; give milliseconds, at most one hour")]
    WaitTime,
    /// A malformed request id.
    #[error("ERR request id must be SESSION-NAME, at most 64 bytes; open a session with REQUEST.SESSION key")]
    RequestId,
    /// An invalid state machine definition.
    #[error("ERR invalid state machine: {fault}")]
    Table {
        /// What is wrong with it.
        fault: String,
    },
    /// An unknown option, or one without its value.
    #[error("ERR option '{word}' is unknown or lacks its value; the options are {known}")]
    Word {
        /// As it was written.
        word: RejectedWord,
        /// The valid options.
        known: &'static str,
    },
    /// The engine command fails validation: a name is empty or too long, or there are too many.
    #[error("ERR a name among the arguments is empty or too long, or there are too many of them")]
    Limits,
    /// Options are missing, inconsistent or impossible to satisfy.
    #[error("ERR {fault}")]
    Terms {
        /// What is wrong with them.
        fault: &'static str,
    },
    /// A command that some node may lack, before the upgrade is finalized.
    #[error(
        "ERR this command needs cluster feature version 7; upgrade every node, then run `quorate upgrade finalize`"
    )]
    NeedsUpgrade,
    /// The node has not registered yet.
    #[error("UNAVAILABLE this node has not joined the cluster yet; retry, or see `quorate status`")]
    Starting,
    /// Not a version vector, or not a rule.
    #[error("ERR {0}")]
    Versions(#[from] quorate_engine::versions::ParseError),
    /// The keys of a transaction lie in different slots.
    #[error(
        "CROSSSLOT Keys in request don't hash to the same slot; give all keys of a transaction one hash tag, as in \
         {{user1}}:name, or use a pipeline without MULTI"
    )]
    TransactionSlots,
    /// A command that a transaction cannot contain.
    #[error("ERR '{command}' is not allowed in a transaction; send it before MULTI or after EXEC")]
    NotInTransaction {
        /// The name of the command.
        command: &'static str,
    },
    /// Commands of one transaction give different values for an option.
    #[error("ERR conflicting {option} values in one transaction; give one, which applies to all its commands")]
    TransactionOption {
        /// The name of the option.
        option: &'static str,
    },
    /// A transaction or other extension command exceeds a fixed limit.
    #[error(
        "ERR transaction or command exceeds 32 MiB, 250000 commands, 16 HSCANs, 50000 watched keys or the limit on \
         its arguments; split it"
    )]
    TooLarge,
    /// The options of a quorum command are malformed.
    #[error("ERR syntax error; use {usage}")]
    QuorumSyntax {
        /// The command's syntax.
        usage: &'static str,
    },
    /// N, R and W do not fit together.
    #[error(transparent)]
    Quorum(#[from] quorate_engine::quorum::QuorumError),
    /// This node has not cached the script.
    #[error("NOSCRIPT No matching script. Please use EVAL.")]
    NoScript,
    /// A script cannot be compiled.
    #[error("{reply}")]
    Script {
        /// The error with its code.
        reply: String,
    },
}

/// A rejected argument, truncated for use in an error message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RejectedWord {
    bytes: [u8; REJECTED_BYTES_MAX],
    len: u8,
}

impl RejectedWord {
    pub(super) fn new(word: &[u8]) -> Self {
        let len = word.len().min(REJECTED_BYTES_MAX);
        let mut bytes = [0; REJECTED_BYTES_MAX];
        bytes[..len].copy_from_slice(&word[..len]);
        Self { bytes, len: u8::try_from(len).expect("cut to 64") }
    }
}

/// What is not UTF-8 is shown as the replacement character.
impl fmt::Display for RejectedWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.bytes[..usize::from(self.len)].utf8_chunks() {
            f.write_str(chunk.valid())?;
            if !chunk.invalid().is_empty() {
                f.write_str("\u{fffd}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for RejectedWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

/// Bytes of a rejected word that are shown: no word of ours is longer.
const REJECTED_BYTES_MAX: usize = 64;
