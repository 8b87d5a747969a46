//! The few commands that behave differently inside a transaction or script.

use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::machine::extension::evaluation;

use super::plan::{Context, Parts, Plan, PlanError};
use super::render::{QueuedReply, Shape};
use super::table::CommandRow;
use super::{Args, Encoder};

impl CommandRow {
    /// Returns the reply in a transaction, if it follows from the request alone.
    pub fn constant_reply(&self, args: Args<'_>) -> Option<QueuedReply> {
        match (self.name, args.len()) {
            ("ping", 1) => Some(QueuedReply::Simple("PONG")),
            ("ping" | "echo", 2) => Some(QueuedReply::Bulk(args[1].into())),
            ("select", _) if args[1] == *b"0" => Some(QueuedReply::Simple("OK")),
            _ => None,
        }
    }

    /// Answers a call of a script if it needs no data. Returns whether it did.
    pub fn answer_in_script(&self, args: Args<'_>, now_ns: u64, reply: &mut Encoder<'_, Vec<u8>>) -> bool {
        match (self.name, args.len()) {
            ("ping", 1) => reply.simple("PONG"),
            ("ping" | "echo", 2) => reply.bulk(&args[1]),
            ("select", _) if args[1] == *b"0" => reply.ok(),
            ("select", _) => reply.error("ERR DB index is out of range"),
            ("time", _) => {
                let now = Duration::from_nanos(now_ns);
                reply.array(2);
                reply.bulk_integer(now.as_secs().cast_signed());
                reply.bulk_integer(now.subsec_micros().into());
            }
            _ => return false,
        }
        true
    }

    /// Plans a command of a transaction or script. There, a message is sent only once the writes around it are committed.
    pub fn plan_atomic(&'static self, args: Args<'_>, context: &Context, parts: &mut Parts) -> Result<Plan, PlanError> {
        if self.name != "publish" {
            return self.plan(args, context, parts);
        }
        if parts.database.is_some() {
            PlanError::check_standalone_channel(&args[1])?;
        }
        parts.clear();
        let publish = match parts.subscribers() {
            Some(subscribers) => evaluation::counted_publish(&args[1], &args[2], subscribers.count(&args[1])),
            None => evaluation::publish(&args[1], &args[2]),
        };
        parts.push_extension(&publish)?;
        Ok(Plan::Parts { level: Level::Commit, shape: Shape::Reply })
    }
}

impl PlanError {
    /// Refuses a message from a client of the standalone listener on the channel of Sentinel.
    pub fn check_standalone_channel(channel: &[u8]) -> Result<(), Self> {
        let fault = "+switch-master is reserved for Sentinel; publish on another channel";
        if channel == b"+switch-master" { Err(Self::Terms { fault }) } else { Ok(()) }
    }
}
