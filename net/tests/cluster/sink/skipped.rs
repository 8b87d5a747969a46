//! The sink skips collections, and counts them.

use super::*;

pub(super) fn a_collection_is_counted_and_leaves_no_stale_row(database: &Database) {
    let cluster = Cluster::start(&alone(&database.address()).set("sink", "keys", r#"["{t}*"]"#));
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["SADD", "unwanted{t}", "a"]), Reply::Int(1));
    for key in ["{t}replaced", "{t}deleted"] {
        assert_eq!(client.ask(&["SET", key, "v", "ACK", "SINK"]), Reply::ok());
    }
    assert_eq!(client.ask(&["DEL", "{t}deleted", "ACK", "SINK"]), Reply::Int(1));

    assert_eq!(client.ask(&["SUNIONSTORE", "{t}replaced", "unwanted{t}"]), Reply::Int(1));
    until("the row is gone", || database.value("{t}replaced").is_none().then_some(()));
    let skipped = || Some(status(&cluster, 1, "skipped_collections")).filter(|count| *count != Reply::Int(0));
    assert_eq!(until("the key is counted", skipped), Reply::Int(1));
}

pub(super) fn a_large_renamed_hash_is_not_skipped(database: &Database) {
    let shape = alone(&database.address()).set("sink", "keys", r#"["{t}*"]"#);
    let cluster = Cluster::start(&shape.set_text("sink", "mode", "group"));
    let (mut client, names) = (cluster.connect(1), (0..33_000).map(|number| format!("f{number}")).collect::<Vec<_>>());
    for names in names.chunks(1000) {
        let request: Vec<&str> =
            ["HSET", "next{t}"].into_iter().chain(names.iter().flat_map(|name| [name.as_str(), "v"])).collect();
        assert_eq!(client.ask(&request), Reply::Int(1000));
    }
    assert_eq!(client.ask(&["RENAME", "next{t}", "{t}live"]), Reply::ok());
    assert_eq!(database.ask("SELECT fields->>'f32999' FROM quorate.keys WHERE key = '{t}live'"), [["v"]]);
}
