//! Runs each fuzz target on its recorded regressions and on random input.

mod resp_parse;
mod wal_read;
mod wire_decode;

use std::cell::RefCell;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use quorate_engine::testing::{log_model, wheel_model};
use quorate_fuzz::{
    collections, engine_input, feed_input, replay, resp_reply, ring_ops, row_input, scripts, text_input,
};

/// Runs `check` on a target's recorded inputs, and on copies with a few bytes changed or added.
fn replay_and_damage(target: &str, count_min: usize, check: fn(&[u8])) {
    let inputs = RefCell::new(Vec::new());
    replay(target, count_min, |input| {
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

#[test]
fn recorded_inputs_pass() {
    replay("engine_input", 13, engine_input::check);
    replay("log_ops", 4, log_model::run_bytes);
    replay("resp_parse", 8, quorate_fuzz::resp_parse::check);
    replay("resp_reply", 6, resp_reply::check);
    replay("timer_wheel", 5, wheel_model::run_bytes);
    replay("wal_read", 1, |data| _ = quorate_engine::testing::wal_input::run_bytes(data));
    replay("wire_decode", 20, quorate_fuzz::wire_decode::check);
}

#[test]
fn recorded_inputs_and_damaged_copies_pass() {
    replay_and_damage("collections", 8, collections::check);
    replay_and_damage("feed_input", 5, feed_input::check);
    replay_and_damage("ring_ops", 2, ring_ops::check);
    replay_and_damage("row_input", 6, row_input::check);
    replay_and_damage("scripts", 9, scripts::check);
    replay_and_damage("text_input", 6, text_input::check);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn random_engine_input_passes(data in prop::collection::vec(any::<u8>(), 0..600)) {
        engine_input::check(&data);
    }

    #[test]
    fn random_version_vector_input_passes(data in prop::collection::vec(any::<u8>(), 0..600)) {
        engine_input::check(&[&[0xF0], &data[..]].concat());
    }

    #[test]
    fn random_resp_requests_get_one_reply_each(data in prop::collection::vec(any::<u8>(), 0..600)) {
        resp_reply::check(&data);
    }
}
