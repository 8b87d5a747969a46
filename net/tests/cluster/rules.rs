//! The rules that hold for every family of commands: leases, `WATCH`, access rules and the memory limit.

mod every_row;
mod examples;
mod machines;
mod options;
mod watches;

use crate::resp::{Reply, Resp};

/// A state machine that `go` moves once, as one argument.
const DEFINITION: &str = "initial='a'\nrule=[{from='a',event='go',to='b'}]";

/// Sends a request that must be refused, with this code and with `part` in its text.
#[track_caller]
fn assert_refused(client: &mut Resp, line: &str, code: &str, part: &str) {
    let reply = client.ask(&line.split(' ').collect::<Vec<_>>());
    assert!(reply.is_error(code) && reply.error().contains(part), "{line}: {reply:?}");
}

/// Pipelines requests that must all succeed.
#[track_caller]
fn send(client: &mut Resp, script: &str) {
    let replies = client.pipeline(script.split("; ").map(|line| line.split(' ').collect()));
    assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{script}: {replies:?}");
}

/// Stores keys until not even the shortest fits.
fn fill(client: &mut Resp, count: &mut usize) {
    for value in [100_000, 4_000, 1].map(|len| "v".repeat(len)) {
        while !client.ask(&["SET", &format!("filler{count}"), &value]).is_error("OOM") {
            *count += 1;
            assert!(*count < 100_000, "memory is never full");
        }
    }
}
