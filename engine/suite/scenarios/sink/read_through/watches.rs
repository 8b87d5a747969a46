//! A `WATCH` of a key that is not in memory.

use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::machine::watches::{registered_at, request};
use quorate_engine::testing::cluster::End;

use super::{KEY, OTHER, start};
use crate::support::{Calls, config, increment, set};

#[test]
fn a_watch_holds_up_no_write_and_is_registered_after_its_load() {
    for (key, expected) in [(KEY, "[11]"), (OTHER, "[1]")] {
        let mut stage = start(config());
        let watch = stage.cluster.submit(request([key]).command());
        assert_eq!(stage.cluster.call(set(b"plain", b"1")), "OK");
        assert_eq!(stage.cluster.end(watch), None);
        assert_eq!(stage.serve_loads(), 1);
        let Some(End::Done(_, answer)) = stage.cluster.end(watch) else { panic!("{}", stage.cluster.told(watch)) };

        let mut transaction = Transaction::default();
        transaction.watch(key, registered_at(answer).unwrap());
        transaction.push(&increment(key));
        assert_eq!(stage.call_loading(transaction.build().command()), expected);
        assert_eq!(stage.call_loading(transaction.build().command()), "nil");
        stage.cluster.check();
    }
}

#[test]
fn a_watch_fails_with_its_load() {
    let mut stage = start(config());
    let watch = stage.cluster.submit(request([KEY]).command());
    let load = stage.loads().remove(0);
    stage.finish(&load, Err("it is down".into()));
    assert_eq!(stage.cluster.told(watch), "LOADFAILED it is down");
}
