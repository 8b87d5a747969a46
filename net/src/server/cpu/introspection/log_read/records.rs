//! Formats log entries about leases, requests and the waiting list as client commands.

use std::borrow::Cow;

use quorate_engine::machine::automaton::MachineVerb;
use quorate_engine::machine::command::{Command, Op, items};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::machine::pending::{PendingVerb, Said, Terms};

use super::text;

type Words<'a> = Vec<Cow<'a, [u8]>>;

/// Returns the equivalent client command, if there is one.
pub(super) fn words<'a>(command: &Command<'a>) -> Option<Words<'a>> {
    let (key, value) = (Cow::Borrowed(command.key), Cow::Borrowed(command.value));
    match command.op {
        Op::Lease => lease(command),
        Op::LeaseRenew => Some(vec![text("LEASE"), text("KEEPALIVE"), value]),
        Op::SessionTime => Some(vec![text("REQUEST.SESSION"), key]),
        Op::RequestClose => Some(vec![text("REQUEST.CLOSE"), key, value]),
        Op::Pending => pending(command),
        // RESP clients cannot send this.
        Op::Hosted => Some(vec![text("HOSTED"), key, value]),
        // The table and the event are shown in their log encoding.
        Op::Machine if command.flags.0 == MachineVerb::Delete as u8 => Some(vec![text("SM.DELETE"), key]),
        Op::Machine => Some(vec![text(if command.flags.0 == 0 { "SM.DEFINE" } else { "SM.APPLY" }), key, value]),
        _ => None,
    }
}

/// Returns the kind of an expiry entry.
pub(super) fn end_of(command: &Command<'_>) -> &'static str {
    match command.op {
        Op::Lease => "lease_expired",
        Op::Pending => "request_expired",
        Op::RequestForget => "answers_forgotten",
        _ => "expired",
    }
}

fn lease<'a>(command: &Command<'a>) -> Option<Words<'a>> {
    let (key, value) = (Cow::Borrowed(command.key), Cow::Borrowed(command.value));
    let ttl = [text("PX"), milliseconds(command.number)];
    let mut words = match LeaseVerb::of(command)? {
        LeaseVerb::Grant => vec![text("LEASE.GRANT"), key, value],
        LeaseVerb::Stage => vec![text("LEASE.GRANT"), key, value, text("PREFIX")],
        LeaseVerb::KeepAlive => vec![text("LEASE.KEEPALIVE"), key],
        LeaseVerb::Release => return Some(vec![text("LEASE.RELEASE"), key]),
        LeaseVerb::Discard => return Some(vec![text("LEASE.RELEASE"), key, text("DISCARD")]),
        LeaseVerb::Transfer => return Some(vec![text("LEASE.TRANSFER"), key, text("TO"), value]),
        LeaseVerb::Protect => return Some(vec![text("LEASE.PROTECT"), key, text("ON")]),
        LeaseVerb::Unprotect => return Some(vec![text("LEASE.PROTECT"), key, text("OFF")]),
        LeaseVerb::End => return None,
    };
    if command.number > 0 {
        words.extend(ttl);
    }
    Some(words)
}

fn pending<'a>(command: &Command<'a>) -> Option<Words<'a>> {
    let key = Cow::Borrowed(command.key);
    let (mut words, fields) = match PendingVerb::of(command)? {
        PendingVerb::Submit => {
            let terms = Terms::read(command.value)?;
            let mut words = vec![text("WAITLIST.SUBMIT"), key, terms.id.into(), terms.payload.into()];
            words.extend([text("NEED"), text(terms.need.to_string())]);
            for (option, names) in [("OF", terms.parties), ("MUST", terms.must), ("MATCH", terms.matching)] {
                if !names.is_empty() {
                    words.extend([text(option), Cow::Owned(items(names).collect::<Vec<_>>().join(&b','))]);
                }
            }
            if command.time > 0 {
                words.extend([text("PX"), milliseconds(command.time)]);
            }
            words.extend([text("KEEP"), milliseconds(i64::try_from(terms.keep).unwrap_or(i64::MAX))]);
            (words, terms.fields)
        }
        PendingVerb::Confirm => {
            let said = Said::read(command.value)?;
            let mut words = vec![text("WAITLIST.CONFIRM"), key, said.id.into(), said.by.into()];
            words.extend(said.refusal.into_iter().flat_map(|reason| [text("REJECT"), reason.into()]));
            (words, said.fields)
        }
        PendingVerb::Cancel => return Some(vec![text("WAITLIST.CANCEL"), key, command.value.into()]),
        PendingVerb::End => return None,
    };
    for (number, item) in items(fields).enumerate() {
        words.extend((number % 2 == 0).then(|| text("FIELD")));
        words.push(item.into());
    }
    Some(words)
}

fn milliseconds<'a>(ns: i64) -> Cow<'a, [u8]> {
    text((ns / 1_000_000).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_told_as_what_has_opened_it_and_not_as_a_flush() {
        let told = words(&Command::new(Op::SessionTime, b"k"));
        assert_eq!(told, Some(vec![text("REQUEST.SESSION"), text("k")]));
    }
}
