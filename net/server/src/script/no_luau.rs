//! Refuses every script, in a build without the interpreter.
//!
//! The log holds the writes of a script and never its source, so such a node still follows a leader that runs scripts.

use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::extension::evaluation::{Abort, Invocation};
use quorate_engine::scheduler::Budget;
use quorate_resp::script_cache::Sha;

use super::Commands;

const AT_RECEIVER: &str =
    "ERR this node was built without scripts; connect to another node, or build it without --cfg quorate_no_scripts";
const AT_LEADER: &str = "ERR the leader of these keys was built without scripts; prefer other nodes in balance.leaders, \
    or build it without --cfg quorate_no_scripts";

/// No script starts, so none is ever paused.
pub(crate) enum Paused {}

impl Paused {
    pub(crate) fn resume(
        self,
        _: &mut dyn Commands,
        _: &mut AnswerSink<'_>,
        _: &mut Budget,
    ) -> Result<Option<Self>, Abort> {
        match self {}
    }

    pub(crate) fn abandon(self) {
        match self {}
    }
}

pub(crate) fn preload() {}

pub(crate) fn has_garbage() -> bool {
    false
}

pub(crate) fn collect_garbage(_: &mut Budget) {}

pub(crate) fn compile(_: &Sha, _: &[u8]) -> Result<(), Abort> {
    Err(Abort(AT_RECEIVER.to_owned()))
}

pub(crate) fn run(_: &Invocation<'_>, _: &mut dyn Commands, _: &mut AnswerSink<'_>) -> Result<(), Abort> {
    Err(Abort(AT_LEADER.to_owned()))
}

pub(crate) fn start(
    _: &Invocation<'_>,
    _: &mut dyn Commands,
    _: &mut AnswerSink<'_>,
    _: &mut Budget,
) -> Result<Option<Paused>, Abort> {
    Err(Abort(AT_LEADER.to_owned()))
}
