//! `EVENT.*` against real nodes: RESP, the native client, `quorate replay`, databases and failover.

use std::time::Duration;

use quorate::client::blocking::{Client, RequestError};
use quorate_engine::machine::events::reply::{Admission, EventState};
use quorate_engine::machine::events::{Heartbeat, List, NewEvent, StreamOptions};

use super::admin::scrape;
use super::daemons::{Cluster, DEADLINE, Shape, quorate, until};
use super::database::Database;
use super::leases::granted;
use super::resp::Reply;
use super::transactions::{check, run};

#[test]
fn the_documented_session_runs_as_written() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 1, 1]).partitions(4));
    let client = &mut cluster.connect(2);
    client.ask(&["HELLO", "3"]);
    check(
        client,
        &[
            ("EVENT.CONFIG shop SOURCES web,ads IDLE 60000 HOLD 60000", "OK"),
            ("EVENT.ADD shop 1001 buy ID order SOURCE web AFTER promo DO INCRBY {shop}:bill 100", "ACCEPTED"),
            ("EVENT.ADD shop 1000 sale ID promo SOURCE ads DO DECRBY {shop}:bill 20", "ACCEPTED"),
            ("EVENT.WATERMARK shop 1002 SOURCE web; EVENT.WATERMARK shop 1002 SOURCE ads", "1000 1002"),
        ],
    );
    assert_eq!(client.ask(&["EVENT.CONFIG", "shop"]).number("hold"), 60_000);
    let order = client.ask(&["EVENT.WHY", "shop", "order", "BLOCK", "30000"]);
    let word = |text: &str| Reply::Word(text.into());
    let expected = [
        ("position", Reply::Int(2)),
        ("id", Reply::bulk("order")),
        ("ts", Reply::Int(1001)),
        ("payload", Reply::bulk("buy")),
        ("state", word("applied")),
        ("reason", Reply::bulk("dep(promo)")),
        ("held_us", Reply::Int(order.number("held_us"))),
        ("result", Reply::Int(80)),
    ];
    assert_eq!(order, Reply::Map(expected.map(|(name, value)| (word(name), value)).into()));
    check(client, &[("GET {shop}:bill; EVENT.WATERMARK shop; EVENT.WHY shop unknown", "80 1002 nil")]);
    let applied = |id| scrape(&cluster.admin(id))["quorate_delay_buffer_events{state=\"applied\"}"];
    until("the metrics count both events", || ((1..=3).map(applied).sum::<f64>() == 2.0).then_some(()));
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn bad_input_is_refused_and_creates_nothing() {
    let cluster = Cluster::start(&Shape::one());
    let client = &mut cluster.connect(1);
    for (request, cause) in [
        ("EVENT.ADD s 7258118400000000000 p", "TOOEARLY"),
        ("EVENT.ADD s -1 p", "timestamp"),
        ("EVENT.ADD s 10:00 p", "timestamp"),
        ("EVENT.ADD s 1 p SOURCE a", "unknown source"),
        ("EVENT.ADD s 1 p SEQ 1", "SEQ needs a SOURCE"),
        ("EVENT.ADD s 1 p ID x AFTER x", "itself"),
        ("EVENT.ADD s 1 p ID", "lacks its value"),
        ("EVENT.ADD s 1 p DO", "lacks its value"),
        ("EVENT.ADD s 1 p DO INCR other", "hash tag"),
        ("EVENT.ADD s 1 p DO GET {s}k", "one write"),
        ("EVENT.ADD s 1 p DO FLUSHALL", "one write"),
        ("EVENT.ADD s 1 p DO EVENT.ADD s 1 p", "one write"),
        ("EVENT.ADD s 1 p DO EVENT.DROP s", "one write"),
        ("EVENT.ADD s 1 p DO SET {s}k", "number of arguments"),
        ("EVENT.ADD s 1 p DO SET {s}k v EXAT 4000000000", "absolute expiry"),
        ("EVENT.ADD s 1 p DO SET {s}k v FENCE 1-1", "FENCE"),
        ("EVENT.CONFIG s LATE never", "reject|apply|side"),
        ("EVENT.CONFIG s MEMORY 67108865", "MEMORY"),
        ("EVENT.CONFIG s LAG 5", "without SOURCES"),
        ("EVENT.CONFIG s", "no such stream"),
        ("EVENT.CONFIG s IDLE 0", "at least 1 ms"),
        ("EVENT.CONFIG s LAG 9223372036854775807", "366 days"),
        ("EVENT.CONFIG s SOURCES a,a", "distinct"),
        ("EVENT.READ s abc", "cursor"),
        ("EVENT.READ s 0 COUNT 10001", "COUNT"),
    ] {
        let reply = client.ask(&request.split(' ').collect::<Vec<_>>());
        assert!(reply.error().contains(cause), "{request}: {reply:?}");
    }
    check(client, &[("MULTI; EVENT.ADD s 1 p; EXEC; EVENT.DROP s", "OK -ERR -EXECABORT 0")]);
    check(client, &[("EVENT.READ s 0 BLOCK 1", "[next 0 reset 0 events []]")]);
}

#[test]
fn the_log_shows_events_and_their_releases() {
    // The log of group 0 must have the stream.
    let cluster = Cluster::start(&Shape::one().partitions(1));
    let client = &mut cluster.connect(1);
    let requests = ["EVENT.CONFIG s SOURCES a LAG 5 LATE side", "EVENT.ADD s 1 p SOURCE a SEQ 1 ID x DO INCRBY {s}k 2"];
    run(client, &format!("{}; EVENT.WHY s x BLOCK 30000", requests.join("; ")));
    let log = run(client, "LOG READ 0 FROM 1");
    assert!(requests.iter().all(|request| log.contains(request)), "{log}");
    assert!(log.contains("kind internal key s write [INCRBY {s}k 2]"), "{log}");
}

#[test]
fn the_native_client_reads_on_after_the_leader_is_killed() -> Result<(), RequestError> {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let mut client = Client::connect(cluster.client(2)).expect("the node is up");
    let (mut options, timeout) = (StreamOptions::default(), Duration::from_secs(1));
    (options.sources, options.idle) = (Some(vec![b"a".into()]), Some(Duration::from_secs(600)));
    client.event_config(b"s", &options)?;
    for (ts, id) in [(1, b"one"), (2, b"two")] {
        let event = NewEvent::new(b"").at(ts).id(id).source(b"a", Some(ts));
        assert_eq!(client.event_add(b"s", &event)?, Admission::Accepted);
    }
    let first = client.event_read(b"s", (List::Applied, "0"), 10, DEADLINE)?;
    assert_eq!((first.events.len(), client.event_pending(b"s", 0)?.counts.held), (1, 1));
    cluster.node_mut(1).kill();
    let heartbeat = Heartbeat::at(3).source(b"a", Some(2));
    until("a new leader serves", || client.event_heartbeat(b"s", &heartbeat).ok());
    let second = client.event_read(b"s", (List::Applied, &first.next), 10, DEADLINE)?;
    assert_eq!((second.is_reset, second.events[0].position), (false, Some(2)));
    assert_eq!(client.event_why(b"s", b"two", timeout)?.map(|event| event.state), Some(EventState::Applied));
    assert!(matches!(client.event_why(b"s", b"", timeout), Err(RequestError::InvalidEvent(_))));
    assert_eq!((client.event_watermark(b"s")?, client.event_drop(b"s")?), (3, true));
    assert_eq!(client.event_why(b"s", b"two", timeout)?, None);
    Ok(())
}

#[test]
fn replay_feeds_a_stream_through_backpressure_and_only_once() {
    let cluster = Cluster::start(&Shape::one());
    let client = &mut cluster.connect(1);
    // Neighbours are swapped, and one row has no time at first.
    let rows: String = (0..1000).map(|n| format!("{},e{1},{1}\n", 1_700_000_000 + (n ^ 1), n ^ 1)).collect();
    let file = cluster.folder().join("events.csv");
    let write = |rows: &str| std::fs::write(&file, format!("at,name,price\n{rows}")).expect("the folder is ours");
    let replay = |flags: &str| {
        let mut command = quorate();
        command.arg("replay").arg(&file).args(["--connect", &cluster.native(1), "--stream", "s", "--speed", "max"]);
        let output = command.args(flags.split(' ')).output().expect("it is built");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let flags = "--source file --time at:s --id name --key {{s}}:last --value price";
    check(client, &[("EVENT.CONFIG s SOURCES file LAG 2000 IDLE 600000 GAP 600000 MEMORY 131072", "OK")]);
    write(&rows.replace("1700000600", "soon"));
    let (code, errors) = replay(flags);
    assert!(code == Some(1) && errors.contains("events.csv:603") && errors.contains("stopped at"), "{errors}");
    write(&rows);
    let (code, errors) = replay(flags);
    assert!(code == Some(0) && errors.contains("601 events were duplicates"), "{errors}");
    run(client, "EVENT.WHY s e999 BLOCK 30000");
    check(
        client,
        &[("GET {s}:last; EVENT.PENDING s", "999 [in 1601 applied 1000 side 0 rejected 601 held 0 events []]")],
    );
    assert_eq!(replay("--id name").0, Some(2), "no time column");
}

#[test]
fn a_released_write_reaches_the_database_and_a_sync_key_is_refused() {
    let Some(database) = Database::start() else { return };
    let shape = Shape::three().set_text("sink", "database", &database.address()).set("sink", "sync", r#"["sync*"]"#);
    let cluster = Cluster::start(&shape);
    let client = &mut cluster.connect(2);
    check(client, &[("EVENT.ADD s 1 p DO INCR sync{s}; EVENT.ADD s 1 p DO SET {s}k v EX 1000", "-ERR ACCEPTED")]);
    until("the database has the write", || (database.value("{s}k")? == "v").then_some(()));
    assert!(matches!(client.ask(&["TTL", "{s}k"]), Reply::Int(1..=1000)));
}

#[test]
fn the_goal_of_a_lease_holder_is_written_and_others_are_refused() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    let client = &mut cluster.connect(2);
    let token = granted(&client.ask_line("LEASE.GRANT m1 A PX 600000"));
    let goal = "EVENT.ADD {m1}:ev * goal ID g DO HINCRBY {m1}:s home 1";
    check(client, &[(&format!("REQUEST.RUN m1 FENCE {token} DO {goal}"), "ACCEPTED")]);
    until("the goal is scored", || (client.ask_line("HEXISTS {m1}:s home") == Reply::Int(1)).then_some(()));
    let writes = [goal, "EVENT.CONFIG {m1}:ev IDLE 5", "EVENT.WATERMARK {m1}:ev *", "EVENT.DROP {m1}:ev"];
    assert!(writes.iter().all(|write| client.ask_line(write).is_error("LEASEREQUIRED")));
    assert_eq!(client.ask(&["LEASE.USE", "m1", &token]), Reply::ok());
    check(client, &[(goal, "DUPLICATE"), ("EVENT.DROP {m1}:ev", "1")]);
}

#[test]
fn a_till_that_stamps_whole_seconds_and_restarts_loses_nothing() -> Result<(), RequestError> {
    let cluster = Cluster::start(&Shape::one());
    let (resp, mut native) = (&mut cluster.connect(1), Client::connect(cluster.client(1)).expect("the node is up"));
    check(resp, &[("EVENT.CONFIG s SOURCES till", "OK")]);
    let mut sell = |id: &str, sequence| {
        let admission =
            native.event_add(b"s", &NewEvent::new(b"").at(1000).id(id.as_bytes()).source(b"till", Some(sequence)))?;
        let state = native.event_why(b"s", id.as_bytes(), DEADLINE)?.map(|event| event.state);
        Ok::<_, RequestError>((admission, state))
    };
    let sold = (Admission::Accepted, Some(EventState::Applied));
    assert_eq!([sell("a1", 1)?, sell("a2", 2)?], [sold; 2]);
    assert!(resp.ask_line("EVENT.ADD s 1000 x ID b1 SOURCE till SEQ 1").is_error("DUPLICATE"));
    check(resp, &[("EVENT.CONFIG s RETIRE till SOURCES till", "OK")]);
    assert_eq!(sell("b1", 1)?, sold);
    let mut options = StreamOptions::default();
    options.retire = vec![b"till".into()];
    native.event_config(b"s", &options)?;
    check(resp, &[("EVENT.ADD s 1000 x", "ACCEPTED")]);
    Ok(())
}
