//! `FEED.READ`: one cursor over the changes of the whole cluster.

mod many_readers;
mod staleness;

use std::collections::BTreeMap;

use super::daemons::{Cluster, Shape, until};
use super::leases::text;
use super::membership::verb;
use super::redis_tools::{ask, items};
use super::resp::{Reply, Resp};

type Event = BTreeMap<String, String>;

/// A position in the feed.
struct Reader {
    cursor: String,
    options: Vec<&'static str>,
}

/// Sends a command that must succeed.
#[track_caller]
pub(crate) fn run(client: &mut Resp, line: &str) -> Reply {
    let reply = ask(client, line);
    assert!(!matches!(reply, Reply::Error(_)), "{line:.60}: {reply:?}");
    reply
}

/// Returns these fields of each event, with `-` for a missing one.
fn show(events: &[Event], names: &[&str]) -> Vec<String> {
    let field = |event: &Event, name: &str| event.get(name).cloned().unwrap_or("-".into());
    events.iter().map(|event| names.iter().map(|name| field(event, name)).collect::<Vec<_>>().join(" ")).collect()
}

impl Reader {
    fn new(cursor: &str, options: &[&'static str]) -> Self {
        Self { cursor: cursor.to_owned(), options: options.to_vec() }
    }

    fn from_now(client: &mut Resp, options: &[&'static str]) -> Self {
        let mut reader = Self::new("$", options);
        assert_eq!(reader.drain(client), []);
        reader
    }

    fn send(&self, client: &mut Resp, more: &[&str]) {
        client.send(&[&["FEED.READ", &self.cursor], &self.options[..], more].concat());
    }

    /// Returns the events and whether there are more; `None` after an error that asks for a retry.
    fn receive(&mut self, client: &mut Resp) -> Option<(Vec<Event>, bool)> {
        let fields = match client.receive() {
            Reply::Array(fields) => fields,
            other if ["UNAVAILABLE", "LOADING", "TIMEOUT"].iter().any(|code| other.is_error(code)) => return None,
            other => panic!("{other:?}"),
        };
        let [_, next, _, Reply::Array(events), _, Reply::Int(more)] = &fields[..] else { panic!("{fields:?}") };
        self.cursor = text(next);
        let parse = |event| items(event).chunks(2).map(|pair| (text(&pair[0]), text(&pair[1]))).collect();
        Some((events.iter().map(parse).collect(), *more == 1))
    }

    fn page(&mut self, client: &mut Resp) -> (Vec<Event>, bool) {
        until("a page of the feed", || {
            self.send(client, &[]);
            self.receive(client)
        })
    }

    fn drain(&mut self, client: &mut Resp) -> Vec<Event> {
        let mut all = Vec::new();
        loop {
            let (events, has_more) = self.page(client);
            all.extend(events);
            if !has_more {
                return all;
            }
        }
    }
}

#[test]
fn events_carry_resulting_values_that_never_go_back() {
    // Changes of different keys come in order only within a partition.
    let cluster = Cluster::start(&Shape::one().partitions(1));
    let client = &mut cluster.connect(1);
    let (mut reader, mut raw) = (Reader::from_now(client, &["COUNT", "1"]), Reader::from_now(client, &["RAW"]));
    let large = format!("SET big {}", "x".repeat(5000));
    for line in ["SET a 1", "SET a 2", "INCR a", "SET a 7", "SET a 8", "HINCRBY h goals 2", &large, "SET b 1", "DEL b"]
    {
        run(client, line);
    }
    let shown = show(&reader.drain(client), &["event", "key", "field", "value", "size"]);
    let expected =
        "set a - 1 -,set a - 2 -,incrby a - 8 -,set a - 8 -,set a - 8 -,hincrby h goals 2 -,set big - - 5000";
    assert_eq!(shown.join(","), format!("{expected},set b - 1 -,del b - - -"));
    assert_eq!(show(&raw.drain(client)[..4], &["value", "by"]), ["1 -", "2 -", "- 1", "7 -"]);

    ["SET a 9", "SET a 10", "FLUSHALL"].into_iter().for_each(|line| _ = run(client, line));
    assert_eq!(
        show(&reader.drain(client), &["event", "value", "slots"]),
        ["set 9 -", "set 10 -", "flushall - 0-16383"]
    );
}

#[test]
fn transitions_and_waiting_list_outcomes_are_events() {
    // Changes of different keys come in order only within a partition.
    let cluster = Cluster::start(&Shape::one().partitions(1));
    let client = &mut cluster.connect(1);
    let definition = "initial = 'on'\n[[rule]]\nfrom = 'on'\nevent = 'stop'\nto = 'off'";
    client.ask(&["SM.DEFINE", "press", definition]);
    let mut reader = Reader::from_now(client, &[]);
    for line in ["SM.APPLY press stop", "WAITLIST.SUBMIT trade t1 x NEED 1 PX 60000", "WAITLIST.CONFIRM trade t1 desk"]
    {
        run(client, line);
    }
    let expected = ["transition press off", "waitlist.submitted trade -", "waitlist.approved trade -"];
    assert_eq!(show(&reader.drain(client), &["event", "key", "to"]), expected);
}

#[test]
fn five_nodes_serve_the_feed() {
    let cluster = Cluster::start(&Shape::five());
    a_snapshot_gives_every_key_once_and_then_the_changes(&cluster);
    a_blocked_reader_is_woken_at_any_node(&cluster);
}

fn a_snapshot_gives_every_key_once_and_then_the_changes(cluster: &Cluster) {
    let client = &mut cluster.connect(1);
    let sets: Vec<String> = (0..300).flat_map(|n| [format!("SET m:{n} {n}"), format!("SET other:{n} 1")]).collect();
    client.pipeline(sets.iter().map(|line| line.split(' ').collect()));
    run(client, &format!("HSET m:hash{}", (0..5000).map(|n| format!(" f{n} {n}")).collect::<String>()));
    run(client, "SET m: whole-prefix");

    let (mut reader, mut events) = (Reader::new("SNAPSHOT", &["PREFIX", "m:", "COUNT", "97"]), Vec::new());
    for page in 0.. {
        let (found, has_more) = reader.page(&mut cluster.connect(1 + page % 5));
        assert!(found.len() <= 97);
        events.extend(found);
        if page == 3 {
            ["DEL m:7", "INCR m:8", "SET m:new 1"].into_iter().for_each(|line| _ = run(client, line));
        } else if !has_more {
            break;
        }
    }
    let (snapshot, changes) = events.split_at(events.len() - 3);
    let names: std::collections::BTreeSet<String> = show(snapshot, &["key", "field"]).into_iter().collect();
    assert_eq!(names.len(), snapshot.len(), "a key or field came twice");
    let expected = (0..300).filter(|n| *n != 7).map(|n| format!("m:{n} -"));
    let expected = expected.chain((0..5000).map(|n| format!("m:hash f{n}"))).chain(["m: -".to_owned()]);
    assert_eq!(expected.filter(|name| !names.contains(name)).collect::<Vec<_>>(), [""; 0]);
    assert!(snapshot.iter().all(|event| event["event"] == "snapshot" && event["key"].starts_with("m:")));
    let mut changes = show(changes, &["event", "key", "value"]);
    changes.sort();
    assert_eq!(changes, ["del m:7 -", "incrby m:8 9", "set m:new 1"]);
}

#[test]
fn a_raw_snapshot_shows_which_increments_it_includes() {
    // The first two pages of the snapshot must be those of the two keys.
    let cluster = Cluster::start(&Shape::one().partitions(1));
    let client = &mut cluster.connect(1);
    run(client, "MSET {t}a 0 {t}b 0");
    let mut reader = Reader::new("SNAPSHOT", &["RAW", "COUNT", "1"]);
    reader.page(client);
    run(client, "INCRBY {t}b 5");
    let (snapshot, _) = reader.page(client);
    run(client, "INCRBY {t}b 7");
    assert_eq!(show(&snapshot, &["key", "value"]), ["{t}b 5"]);
    let index = |id: &str| id.split('-').next().unwrap().parse::<u64>().unwrap();
    let (included, later): (Vec<_>, Vec<_>) =
        reader.drain(client).into_iter().partition(|event| index(&event["id"]) <= index(&snapshot[0]["as_of"]));
    assert_eq!([show(&included, &["by"]), show(&later, &["by"])], [["5"], ["7"]]);
}

fn a_blocked_reader_is_woken_at_any_node(cluster: &Cluster) {
    let (writer, client) = (&mut cluster.connect(1), &mut cluster.connect(5));
    let mut reader = Reader::from_now(client, &["PREFIX", "live:"]);
    for n in 0..40 {
        reader.send(client, &["BLOCK", "0"]);
        run(writer, &format!("SET ignored:{n} 1"));
        run(writer, &format!("SET live:{n} {n}"));
        let (events, _) = reader.receive(client).expect("no node fails");
        assert_eq!(show(&events, &["key", "value"]), [format!("live:{n} {n}")]);
    }
    reader.send(client, &["BLOCK", "20"]);
    assert_eq!(reader.receive(client), Some((Vec::new(), false)));
}

#[test]
fn a_cursor_survives_splits_merges_moves_and_a_failover() {
    let mut cluster = Cluster::start(&Shape::five().partitions(2).suspicion("1 s"));
    let mut eager = Reader::from_now(&mut cluster.connect(5), &["COUNT", "50"]);
    let (mut lazy, mut seen) = (Reader::new(&eager.cursor, &["COUNT", "7"]), Vec::new());
    let mut round = 0;
    let mut write_round = |cluster: &Cluster| {
        round += 1;
        let client = &mut cluster.connect(4);
        for key in 0..40 {
            let (key, id) = (format!("k{key}"), round.to_string());
            let write = ["REQUEST.RUN", &key, "ID", &id, "DO", "SET", &key, &id];
            until("a write", || (client.ask(&write) == Reply::ok()).then_some(()));
        }
        eager.drain(&mut cluster.connect(2 + round % 4))
    };
    let check = |events: &[Event], rounds: usize| {
        let mut counts = BTreeMap::<&str, usize>::new();
        for event in events {
            let count = counts.entry(event.get("key").unwrap_or_else(|| panic!("{event:?}"))).or_default();
            *count += 1;
            assert_eq!(event["value"], count.to_string(), "{event:?}");
        }
        assert_eq!(counts.into_values().collect::<Vec<_>>(), [rounds; 40]);
    };
    seen.extend(write_round(&cluster));
    for change in [&["split", "0"][..], &["merge", "2", "4"]] {
        let args = [&["partition"], change, &["--wait"]].concat();
        until("the cutover", || (verb(&cluster, &args, 1).0 == 0).then_some(()));
        seen.extend(write_round(&cluster));
    }
    check(&lazy.drain(&mut cluster.connect(5)), 3);
    until("the move", || (verb(&cluster, &["drain", "3", "--wait"], 1).0 == 0).then_some(()));
    seen.extend(write_round(&cluster));
    cluster.node_mut(1).kill();
    seen.extend(write_round(&cluster));
    until("the last round", || {
        seen.extend(eager.drain(&mut cluster.connect(2)));
        (seen.len() >= 200).then_some(())
    });
    check(&seen, 5);
}

#[test]
fn a_cursor_that_is_too_old_or_foreign_gets_reset() {
    // One reset must cover all slots, and the cursor must name a single group.
    let shape = Shape::one().partitions(1).set_text("node", "log_memory", "9 MiB");
    let cluster = Cluster::start(&shape);
    let client = &mut cluster.connect(1);
    let mut reader = Reader::from_now(client, &[]);
    let write = format!("SET k {}", "x".repeat(100_000));
    (0..200).for_each(|_| _ = run(client, &write));
    assert_eq!(show(&reader.drain(client), &["event", "slots"]), ["reset 0-16383"]);
    run(client, "SET a 1");
    assert_eq!(show(&reader.drain(client), &["key"]), ["a"]);

    let other = Cluster::start(&shape.partitions(2));
    let client = &mut other.connect(1);
    let mut resets = show(&reader.drain(client), &["event", "slots"]);
    resets.sort();
    assert_eq!(resets, ["reset 0-8191", "reset 8192-16383"]);
    run(client, "SET b 1");
    assert_eq!(show(&reader.drain(client), &["key"]), ["b"]);
}

#[test]
fn bad_requests_and_missing_permissions_are_refused() {
    let cluster = Cluster::start(&Shape::one());
    let client = &mut cluster.connect(1);
    for line in
        ["FEED.READ yesterday", "FEED.READ $ COUNT 0", "FEED.READ $ BLOCK -1", "FEED.READ $ PREFIX", "FEED.READ $ X"]
    {
        assert!(ask(client, line).is_error("ERR"), "{line}");
    }
    run(client, "ACL SETUSER fan on >secret %R~match:* +feed.read");
    run(client, "AUTH fan secret");
    run(client, "FEED.READ SNAPSHOT PREFIX match:");
    assert!(client.ask(&["FEED.READ", "$"]).is_error("NOPERM"));
    assert!(client.ask(&["FEED.READ", "$", "PREFIX", "match:", "PREFIX", "m"]).is_error("NOPERM"));
}
