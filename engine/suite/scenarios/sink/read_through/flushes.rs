//! A flush forgets all that is known of the rows of its keys, as a `CACHE.EVICT` of each would.

use super::*;

const IN_DATABASE: &[u8] = b"{db0}row";

#[test]
fn a_flush_discards_the_loads_in_flight() {
    let of_database = Database::default().flush();
    for (key, flush) in [(KEY, Command::new(Op::Flush, b"")), (IN_DATABASE, of_database.command())] {
        for (is_read_only, old) in [(true, Some(text("100"))), (false, Some(text("100"))), (false, None)] {
            let mut stage = start(config());
            if is_read_only {
                stage.cluster.engine_mut(A).set_read_only_keys(is_read_through);
            }
            let read = stage.cluster.get(key);
            let early = stage.loads();
            stage.database.put(key, text("101"));
            assert_eq!(stage.cluster.call(flush), "OK");
            stage.finish(&early[0], Ok(old));
            stage.cluster.run_for(3);
            stage.serve_loads();
            assert_eq!([stage.cluster.told(read), stage.call_loading(get(key))], ["101"; 2]);
            stage.cluster.check();
        }
    }
}

/// The read holds the missing key while it waits for its other one.
#[test]
fn a_flush_forgets_that_a_row_is_missing() {
    let mut stage = start(config());
    let keys = items([OTHER, KEY]);
    let both = stage.cluster.submit(Command { value: &keys, ..Command::new(Op::GetMany, b"") });
    let early = stage.loads();
    stage.finish(&early[0], Ok(None));
    assert_eq!(stage.cluster.read(OTHER), "nil");
    stage.database.put(OTHER, text("new"));
    assert_eq!(stage.cluster.call(Command::new(Op::Flush, b"")), "OK");
    assert_eq!(stage.call_loading(get(OTHER)), "new");
    assert_eq!(stage.cluster.told(both), "[new, 10]");
}

#[test]
fn the_flush_of_a_database_keeps_the_loads_of_other_keys() {
    let mut stage = start(config());
    let read = stage.cluster.get(KEY);
    let early = stage.loads();
    assert_eq!(stage.cluster.call(Database::default().flush().command()), "OK");
    stage.finish(&early[0], Ok(Some(text("10"))));
    assert_eq!(stage.cluster.told(read), "10");
}
