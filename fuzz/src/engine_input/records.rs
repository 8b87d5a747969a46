//! Plausible commands on leases, requests and state machines, which random bytes rarely form.

use quorate_engine::ids::{EntryId, LogIndex};
use quorate_engine::machine::automaton::{Chart, MachineVerb, Occurrence, Rule};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op, push_item};
use quorate_engine::machine::pending::{PendingVerb, Said, Terms};

use super::EPOCH;
use crate::script::Script;

/// Writes a command on `key`, possibly with a fencing token or request id. It need not be valid.
pub(super) fn push_command(script: &mut Script<'_>, key: &[u8], out: &mut Vec<u8>) {
    let mut value = Vec::new();
    let (op, flags) = match script.byte() % 8 {
        0..=2 => {
            value.extend_from_slice(name(script));
            (Op::Lease, script.byte() % 10)
        }
        3 => {
            terms(script, &mut value);
            (Op::Pending, PendingVerb::Submit as u8)
        }
        4 => {
            let (id, by, fields) = (name(script), name(script), fields(script));
            let refusal = script.choose(&[None, None, Some(&b"no"[..])]);
            Said { id, by, refusal, fields: &fields }.encode(&mut value);
            (Op::Pending, PendingVerb::Confirm as u8)
        }
        5 => {
            let mut rules = Vec::new();
            (0..script.below(4)).for_each(|_| rule(script).push_into(&mut rules));
            Chart::new(name(script), &rules).encode(&mut value);
            (Op::Machine, MachineVerb::Define as u8)
        }
        6 => {
            let number = script.choose(&[None, Some(1.0), Some(f64::INFINITY)]);
            Occurrence { event: name(script), value: number, at_ns: script.number() }.encode(&mut value);
            (Op::Machine, MachineVerb::Apply as u8)
        }
        _ => (Op::Set, 0),
    };
    let (number, time) = (script.number(), script.number());
    let command = Command { flags: Flags(flags), number, time, value: &value, ..Command::new(op, key) };
    let token = EntryId { epoch: EPOCH, index: LogIndex(script.near(2)) };
    let carried = Carried {
        fence: script.choose(&[None, Some(token)]),
        request: script.choose(&[None, None, Some(&b"0-a"[..]), Some(b"0-b"), Some(b"?"), Some(b"a#1"), Some(b"a#2")]),
    };
    if carried.is_empty() {
        return command.encode_into(out);
    }
    let mut bare = Vec::new();
    command.encode_into(&mut bare);
    carried.around(&bare).encode_into(out);
}

fn terms(script: &mut Script<'_>, out: &mut Vec<u8>) {
    let parties = names(script);
    let (must, matching, fields) = (names(script), names(script), fields(script));
    let choice = script.byte();
    let need = u32::from(choice % 4);
    let keep = script.near(1_000);
    let (id, payload) = (name(script), name(script));
    let terms = Terms { id, payload, need, keep, parties: &parties, must: &must, matching: &matching, fields: &fields };
    if choice >= 192 { terms.encode_authenticated(out) } else { terms.encode(out) }
}

fn rule(script: &mut Script<'_>) -> Rule<'static> {
    let [from, event, to, action] = std::array::from_fn(|_| name(script));
    let bounds = [None, Some(0.0), Some(2.0)];
    let (above, below) = (script.choose(&bounds), script.choose(&bounds));
    Rule { from, event, to, action, above, below, count: u32::from(script.byte() % 3) }
}

fn name(script: &mut Script<'_>) -> &'static [u8] {
    script.choose(&[b"a", b"b", b"c", b""])
}

fn names(script: &mut Script<'_>) -> Vec<u8> {
    let mut names = Vec::new();
    (0..script.below(3)).for_each(|_| push_item(&mut names, name(script)));
    names
}

/// Fields and their values.
fn fields(script: &mut Script<'_>) -> Vec<u8> {
    let mut fields = names(script);
    fields.extend(names(script));
    fields
}
