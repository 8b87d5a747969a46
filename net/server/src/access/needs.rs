//! What a request needs permission for.
//!
//! Data commands are judged by the engine commands that they become, so RESP and the native protocol share one rule, and nested
//! writes are found wherever they are.

use quorate_engine::feed;
use quorate_engine::machine::application::ApplicationId;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::custom::journal::Switch;
use quorate_engine::machine::descriptor::Keys;
use quorate_engine::machine::extension::{evaluation, transaction};
use quorate_resp::database::name_of;
use quorate_resp::plan::Parts;
use quorate_resp::table::needs::{Check, Denial, Need, READ_ALL, Right, WRITE_ALL};

/// `VV SYNC PAUSE` holds up the versioned writes of all keys.
pub(crate) fn of_pause(check: Check<'_>) -> Result<(), Denial> {
    check(Need::Command("vv.put"))?;
    check(WRITE_ALL)
}

/// A shared definition belongs to no key.
pub(crate) fn of_shared_definitions(check: Check<'_>) -> Result<(), Denial> {
    check(Need::Command("sm|shared"))?;
    check(READ_ALL)
}

/// Walks the needs of a planned request other than commands, with the keys as its client has named them.
pub(crate) fn of_parts(parts: &Parts, check: Check<'_>) -> Result<(), Denial> {
    let check = |need: Need<'_>| match need {
        Need::Command(_) => Ok(()),
        Need::Key(key, right) if parts.database.is_some() => check(Need::Key(name_of(key), right)),
        _ => check(need),
    };
    let mut commands = parts.iter().map(|part| Command::decode(part.command).expect("planners encode commands"));
    commands.try_for_each(|command| of_command(&command, &check))
}

/// Walks the needs of a validated engine command and of those nested in it.
pub(crate) fn of_command(command: &Command<'_>, check: Check<'_>) -> Result<(), Denial> {
    // Only a node may say whose request it is. No user has a command of this name.
    if Carried::request_of(command).and_then(ApplicationId::decode).is_some_and(|id| id.has_owner()) {
        check(Need::Command("internal"))?;
    }
    let command = &command.executed();
    let descriptor = command.descriptor();
    let own = Some(descriptor.name).filter(|name| !name.is_empty());
    own.into_iter().chain(descriptor.also_needs).try_for_each(|name| check(Need::Command(name)))?;
    if let Some(request) = feed::Request::of(command) {
        return check(Need::Prefix(&request.prefix, Right::Read));
    } else if descriptor.keys == Keys::All {
        check(Need::Prefix(b"", descriptor.right))?;
    } else if descriptor.name == "sm.info" {
        of_shared_definitions(check)?;
    }
    command.key_rights().try_for_each(|(key, right)| check(Need::Key(key, right)))?;
    Switch::of(command).into_iter().try_for_each(|journal| check(Need::Key(journal.stream, Right::Write)))?;
    evaluation::channel_of(command).into_iter().try_for_each(|channel| check(Need::Channel(channel)))?;
    transaction::watches(command).try_for_each(|(key, _)| check(Need::Key(key, Right::Read)))?;
    command.nested().try_for_each(|nested| of_command(&nested, check))
}

#[inline]
pub(crate) fn name_of_op(op: Op) -> &'static str {
    Command::new(op, b"").descriptor().name
}

/// Returns the RESP name of a validated engine command.
pub(crate) fn label(command: &Command<'_>) -> &'static str {
    let command = command.executed();
    let name = command.descriptor().name;
    command.nested().next().filter(|_| name.is_empty()).map_or(name, |nested| label(&nested))
}

/// Returns what a subscriber needs for a message that the engine publishes about keys.
pub(crate) fn of_message(channel: &[u8]) -> Option<Need<'_>> {
    let key = channel.strip_prefix(b"lease:").or_else(|| channel.strip_prefix(b"sm:"));
    let names_any_key = matches!(channel, b"vv:conflict" | b"quorum:repair" | b"sink:refused");
    key.map(|key| Need::Key(key, Right::Read)).or(names_any_key.then_some(READ_ALL))
}
