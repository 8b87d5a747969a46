//! Runs each fuzz target on its recorded regressions and on random input.

mod collections;
mod engine_input;
mod feed_input;
mod log_ops;
mod resp_parse;
mod resp_reply;
mod ring_ops;
mod row_input;
mod scripts;
mod text_input;
mod timer_wheel;
mod wal_read;
mod wire_decode;

use std::cell::RefCell;

use proptest::prelude::*;
use proptest::sample::{Index, select};

/// Runs `check` on the inputs that are kept for a target, and on copies with a few bytes changed or added.
fn replay_and_damage(target: &str, count_min: usize, check: fn(&[u8])) {
    let inputs = RefCell::new(Vec::new());
    quorate_fuzz::replay(target, count_min, |input| {
        check(input);
        inputs.borrow_mut().push(input.to_vec());
    });
    let changes = prop::collection::vec(any::<(Index, u8)>(), 0..4);
    let more = prop::collection::vec(any::<u8>(), 0..200);
    proptest!(|(mut data in select(inputs.into_inner()), changes in changes, more in more, is_longer in any::<bool>())| {
        for (at, byte) in changes {
            *at.get_mut(&mut data) = byte;
        }
        data.extend(more.into_iter().filter(|_| is_longer));
        check(&data);
    });
}
