//! Commands of the delay buffer, with few ids, sources and timestamps so that they meet.

use std::time::Duration;

use quorate_engine::machine::command::Command;
use quorate_engine::machine::events::{self, Heartbeat, LatePolicy, List, MissingPolicy, NewEvent, StreamOptions};
use quorate_engine::machine::extension::Encoded;

use crate::script::Script;

const NAMES: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];

/// Returns a command on `stream`; an event may carry `write`.
pub(super) fn command(script: &mut Script<'_>, stream: &[u8], write: Command<'_>) -> Option<Encoded> {
    let time = Duration::from_millis(script.byte().into());
    let mut origin = Heartbeat::at(script.near(20));
    if script.byte().is_multiple_of(2) {
        origin = origin.source(script.choose(&NAMES), Some(script.near(3)).filter(|sequence| *sequence > 0));
    }
    let command = match script.byte() % 12 {
        0 | 1 => {
            let mut options = StreamOptions::default();
            options.sources = Some(NAMES[..script.below(NAMES.len() + 1)].iter().map(|name| name.to_vec()).collect());
            (options.idle, options.gap, options.hold) = (Some(time), Some(time / 2), Some(2 * time));
            options.retire.extend(NAMES.get(time.subsec_millis() as usize % 16).map(|name| name.to_vec()));
            options.memory = Some(4096 << script.below(3));
            options.late = Some(script.choose(&[LatePolicy::Reject, LatePolicy::Apply, LatePolicy::Side]));
            options.missing = Some(script.choose(&[MissingPolicy::Side, MissingPolicy::Apply]));
            options.build(stream)
        }
        2 => origin.build(stream),
        3 => events::drop_stream(stream),
        4 => events::pending(stream, script.below(4)),
        5 => events::why(stream, script.choose(&NAMES), time),
        6 => {
            let cursor = format!("{}-{}-{}", script.near(4), script.near(1), script.near(1));
            events::read(stream, (script.choose(&[List::Applied, List::Side]), script.choose(&["0", &cursor])), 2, time)
        }
        kind => {
            let mut event = NewEvent::new(b"payload");
            (event.origin, event.id) = (origin, NAMES.get(script.below(2 * NAMES.len())).copied());
            event.dependencies = (0..script.below(3)).map(|_| script.choose(&NAMES)).collect();
            event.write = kind.is_multiple_of(2).then_some(write);
            event.build(stream)
        }
    };
    command.ok()
}
