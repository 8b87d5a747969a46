//! Read-only keys: `DEL` invalidates, and nothing is stored.

use super::*;

fn delete(stage: &mut Stage) -> String {
    let keys = items([KEY]);
    stage.call_loading(Command { value: &keys, ..Command::new(Op::Delete, b"") })
}

#[test]
fn del_drops_the_copy_and_the_load_in_flight() {
    let mut stage = start(config());
    stage.cluster.engine_mut(A).set_read_only_keys(is_read_through);
    let read = stage.cluster.get(KEY);
    let early = stage.loads();
    stage.database.put(KEY, text("11"));
    assert_eq!(delete(&mut stage), "0");
    stage.finish(&early[0], Ok(Some(text("10"))));
    stage.cluster.run_for(3);
    stage.serve_loads();
    assert_eq!(stage.cluster.told(read), "11");

    assert_eq!(delete(&mut stage), "1");
    assert!(stage.call_loading(Command { value: b"12", ..Command::new(Op::Set, KEY) }).contains("sink.read_only"));
    assert_eq!(stage.call_loading(get(KEY)), "11");
    assert_eq!(stage.ask(A).map_or(0, |ask| ask.row_count()), 0);
    stage.cluster.check();
}
