//! Users: every command is checked, on both protocols and on all nodes, wherever it names a key.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod callers;
mod revocation;

use nix::sys::signal::Signal;
use quorate::client::ClientOptions;
use quorate::client::Security;
use quorate::client::blocking::{Client, RequestError};
use quorate_engine::machine::application::{ApplicationId, Contents};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::events::NewEvent;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::machine::listing::machine_info;

use super::daemons::{Cluster, Shape, until};
use super::leases::text;
use super::redis_tools::{ask, items};
use super::resp::{Reply, Resp};

const PASSWORD: &str = "hunter2";

fn create(cluster: &Cluster, user: &str, rules: &str) {
    let line = format!("ACL SETUSER {user} on >{PASSWORD} {rules}");
    assert_eq!(ask(&mut cluster.connect(1), &line), Reply::ok(), "{rules}");
}

fn log_in(cluster: &Cluster, node: u16, user: &str) -> Resp {
    let mut resp = cluster.connect(node);
    until("the node knows the user", || (resp.ask(&["AUTH", user, PASSWORD]) == Reply::ok()).then_some(()));
    resp
}

fn log_in_natively(cluster: &Cluster, node: u16, user: &str) -> Client {
    let options = ClientOptions { password: PASSWORD.to_owned(), ..cluster.client(node) };
    Client::connect_with(options, &Security::default().with_user(user)).unwrap()
}

/// Looks up a name in a RESP2 map.
fn field<'a>(map: &'a Reply, name: &str) -> Option<&'a Reply> {
    items(map).chunks(2).find(|pair| text(&pair[0]) == name).map(|pair| &pair[1])
}

/// Appends a sample of an argument from `COMMAND DOCS`, if it is required. Every key and channel is [`FORBIDDEN`].
fn sample(argument: &Reply, words: &mut Vec<String>) {
    let get = |name| field(argument, name);
    if get("flags").is_some_and(|flags| items(flags).iter().any(|flag| text(flag) == "optional")) {
        return;
    }
    words.extend(get("token").map(text));
    let (kind, name) = (text(get("type").unwrap()), text(get("name").unwrap()));
    let names_data = ["key", "resource", "machine", "stream", "channel", "shardchannel", "pattern", "prefix"];
    match kind.as_str() {
        "pure-token" => {}
        "oneof" => sample(&items(get("arguments").unwrap())[0], words),
        "block" => items(get("arguments").unwrap()).iter().for_each(|inner| sample(inner, words)),
        _ if kind == "key" || names_data.contains(&name.as_str()) => words.push(FORBIDDEN.to_owned()),
        _ if name == "id" => words.push("1-1".to_owned()),
        _ if name == "toml" => words.push("initial = 'a'\n[[rule]]\nfrom = 'a'\nevent = 'e'\nto = 'b'".to_owned()),
        _ => words.push(if name.starts_with("vector") || name == "cursor" { "0" } else { "1" }.to_owned()),
    }
}

const FORBIDDEN: &str = "secret";

/// Returns a request for each command in the table of the node.
fn all_requests(resp: &mut Resp) -> Vec<Vec<String>> {
    let names: Vec<String> = items(&ask(resp, "COMMAND LIST")).iter().map(text).collect();
    let is_container = |name: &&String| names.iter().any(|other| other.starts_with(&format!("{name}|")));
    let request = |name: &String| {
        let docs = resp.ask(&["COMMAND", "DOCS", name]);
        let mut words: Vec<String> = name.split('|').map(str::to_owned).collect();
        let arguments = field(&items(&docs)[1], "arguments").map_or(&[][..], items);
        arguments.iter().for_each(|argument| sample(argument, &mut words));
        words
    };
    names.iter().filter(|name| !is_container(name)).map(request).collect()
}

#[test]
fn each_read_of_a_batch_is_checked() {
    let cluster = Cluster::start(&Shape::one());
    create(&cluster, "reader", "~own:* +get +mget +set");
    let mut resp = log_in(&cluster, 1, "reader");
    assert_eq!(resp.ask(&["SET", "own:a", "1"]), Reply::ok());
    for denied in [vec!["GET", FORBIDDEN], vec!["MGET", "own:a", FORBIDDEN], vec!["STRLEN", "own:a"]] {
        for at in [0, 1, 31, 32, 40] {
            let mut requests = vec![vec!["GET", "own:a"]; 40];
            requests.insert(at, denied.clone());
            let mut replies = resp.pipeline(requests.into_iter());
            assert!(replies.remove(at).is_error("NOPERM"), "{denied:?} at {at}");
            assert_eq!(replies, vec![Reply::bulk("1"); 40]);
        }
    }
}

#[test]
fn every_command_is_refused_to_a_user_without_permission() {
    let cluster = Cluster::start(&Shape::one());
    create(&cluster, "no-commands", "~* &* -@all");
    create(&cluster, "no-keys", "~own:* &own:* +@all");
    let admin = &mut cluster.connect(1);
    ask(admin, "SET secret 1");
    let (requests, digest) = (all_requests(admin), ask(admin, "LOG DIGEST"));
    assert!(requests.len() > 200);
    // These read or write keys without naming one.
    let keyless = [
        "flushall",
        "flushdb",
        "randomkey",
        "scan",
        "log read",
        "backup.read",
        "backup.keys",
        "backup.hold",
        "backup.release",
        "lease list",
        "lease keepalive",
        "waitlist list",
        "vv conflicts",
        "sink load",
        "sink overwrite",
    ];
    // These name a key and neither read nor write it.
    let harmless = ["cluster keyslot", "partition of", "lease.use", "vv.compare"];
    let mut allowed = Vec::new();
    for request in &requests {
        let (line, words) = (request.join(" "), request.iter().map(String::as_str).collect::<Vec<_>>());
        let is_among = |names: &[&str]| names.iter().any(|name| format!("{line} ").starts_with(&format!("{name} ")));
        let needs_key = (words.contains(&FORBIDDEN) || is_among(&keyless)) && !is_among(&harmless);
        for (user, is_checked) in
            [("no-commands", !is_among(&["auth", "hello", "quit", "reset"])), ("no-keys", needs_key)]
        {
            let reply = is_checked.then(|| log_in(&cluster, 1, user).ask(&words));
            allowed.extend(
                reply.filter(|reply| !reply.is_error("NOPERM")).map(|reply| format!("{user}: {line}: {reply:?}")),
            );
        }
    }
    assert!(allowed.is_empty(), "{allowed:#?}");
    assert_eq!(ask(admin, "LOG DIGEST"), digest);
}

#[test]
fn nested_writes_streams_and_scans_are_checked() {
    let cluster = Cluster::start(&Shape::three());
    create(&cluster, "app", "~{a}own:* %R~{a}ro:* %W~{a}wo:* &goals.* +@all -del");
    let resp = &mut log_in(&cluster, 2, "app");
    for line in [
        "SET {a}own:1 v",
        "GET {a}ro:1",
        "SET {a}wo:1 v",
        "SCAN 0 MATCH {a}own:*",
        "KEYS {a}ro:x*",
        "XRANGE log:0:{a}own: - +",
        "PUBLISH goals.1 m",
        "EVENT.ADD {a}own:s * p DO SET {a}wo:2 v",
    ] {
        assert!(!matches!(ask(resp, line), Reply::Error(_)), "{line}");
    }
    for line in [
        "DEL {a}own:1",
        "SET {a}ro:1 v",
        "GET {a}wo:1",
        "SET {a}wo:1 v GET",
        "SET {a}wo:1 v IFEQ v",
        "MGET {a}own:1 {a}other",
        "MSET {a}own:1 w {a}other w",
        "SCAN 0 MATCH {a}own:* MATCH *",
        "KEYS {a}o*",
        "XRANGE log:0:{a} - +",
        "XREAD STREAMS log:0:{a}own: log:0 0 0",
        "CLIENT TRACKING ON BCAST",
        "PSUBSCRIBE n*",
        "EVENT.ADD {a}own:s * p DO SET {a}ro:1 v",
        "EVENT.ADD {a}own:s * p ID do DO DEL {a}own:1",
    ] {
        assert!(ask(resp, line).is_error("NOPERM"), "{line}");
    }
    let replies = resp.pipeline(
        ["MULTI", "SET {a}own:1 w", "SET {a}ro:1 w", "EXEC"].map(|line| line.split(' ').collect()).into_iter(),
    );
    assert!(replies[2].is_error("NOPERM") && replies[3].is_error("EXECABORT"), "{replies:?}");
    assert_eq!(ask(resp, "MGET {a}own:1 {a}ro:1"), Reply::Array(vec![Reply::bulk("v"), Reply::Nil]));
    assert_eq!(field(&items(&ask(resp, "ACL LOG 1"))[0], "reason"), Some(&Reply::bulk("key")));

    create(&cluster, "reader", "~* +@all -@write -@transaction");
    let resp = &mut log_in(&cluster, 2, "reader");
    assert!(ask(resp, "VV SYNC PAUSE").is_error("NOPERM") && ask(resp, "MULTI").is_error("NOPERM"));
    assert_eq!(ask(resp, "GET {a}own:1"), Reply::bulk("v"));
}

#[test]
fn a_shared_definition_needs_read_permission() {
    let cluster = Cluster::start(&Shape::three().partitions(4));
    let (admin, rules) = (&mut cluster.connect(1), "initial = 'a'\n[[rule]]\nfrom = 'a'\nevent = 'go'\nto = 'b'");
    assert_eq!(admin.ask(&["SM", "SHARE", "def", rules]), Reply::ok());
    admin.ask(&["SM.DEFINE", "my:own", rules]);
    for (user, permissions, may_read) in
        [("keys", "~my:* +@all", false), ("command", "~* +@all -sm|shared", false), ("both", "%R~* ~my:* +@all", true)]
    {
        create(&cluster, user, permissions);
        let (resp, info) = (&mut log_in(&cluster, 2, user), format!("SM.INFO my:{user}"));
        assert_eq!(ask(resp, "SM SHARED def").is_error("NOPERM"), !may_read, "{user}");
        let apply = format!("SM.APPLY my:{user} go USING def");
        let replies = resp.pipeline([&apply, &info].map(|line| line.split(' ').collect()).into_iter());
        assert!(!matches!(replies[0], Reply::Error(_)), "{user}: {replies:?}");
        assert!(if may_read { replies[1] == ask(admin, &info) } else { replies[1].is_error("NOPERM") }, "{replies:?}");
        assert_eq!(ask(resp, "SM.INFO my:own"), ask(admin, "SM.INFO my:own"));
        assert_eq!(ask(resp, "SM.INFO my:none"), Reply::Nil);
        let script = resp.ask(&["EVAL", "return redis.call('SM.INFO', KEYS[1])", "1", &format!("my:{user}")]);
        let queued = resp.pipeline(["MULTI", &info, "EXEC"].map(|line| line.split(' ').collect()).into_iter());
        assert!(matches!([&script, &queued[2]], [Reply::Error(_), Reply::Error(_)]), "{script:?} {queued:?}");

        let mut native = log_in_natively(&cluster, 2, user);
        let read = native.execute(&machine_info(format!("my:{user}").as_bytes()).command()).map(drop);
        assert_eq!(read.is_err_and(|error| error.to_string().contains("NOPERM")), !may_read, "{user}");
    }
}

#[test]
fn a_native_client_cannot_send_the_request_id_of_another_user() {
    let cluster = Cluster::start(&Shape::one());
    create(&cluster, "app", "~own:* +@all");
    log_in(&cluster, 1, "app");
    let mut native = log_in_natively(&cluster, 1, "app");
    let mut write = Vec::new();
    Command { number: 1, ..Command::new(Op::Increment, b"own:n") }.encode_into(&mut write);
    let plain = ApplicationId::encode(b"own:n", b"7", Contents::default(), std::time::Duration::from_secs(60)).unwrap();
    let claimed = ApplicationId::decode(&plain).unwrap().for_user((b"ann", true), Contents::default());
    for (id, is_denied) in [(&claimed, true), (&plain, false)] {
        let done = native.execute(&Carried { fence: None, request: Some(id) }.around(&write)).map(drop);
        assert_eq!(done.is_err_and(|error| error.to_string().contains("NOPERM")), is_denied);
    }
    assert_eq!(ask(&mut cluster.connect(1), "GET own:n"), Reply::bulk("1"));
}

#[test]
fn a_denied_key_is_reported_before_any_other_fault_of_a_request() {
    let cluster = Cluster::start(&Shape::one());
    create(&cluster, "app", "~own:* %R~ro:* +@all");
    let (admin, app) = (&mut cluster.connect(1), &mut log_in(&cluster, 1, "app"));
    for (line, key) in [
        ("RENAME own:1 secret", "secret"),
        ("RENAME ro:1 own:1", "ro:1"),
        ("COPY secret own:1", "secret"),
        ("SMOVE own:1 ro:1 m", "ro:1"),
        ("ZUNIONSTORE own:1 2 ro:1 secret", "secret"),
        ("REQUEST.RUN own:1 ID i DO SET secret v", "secret"),
        ("EVENT.ADD own:1 * p DO SET secret v", "secret"),
        ("SET secret v NOSUCHOPTION", "secret"),
    ] {
        let denial = format!("User app has no permissions to access the '{key}' key");
        assert_eq!(text(&ask(admin, &format!("ACL DRYRUN app {line}"))), denial, "{line}");
        assert!(ask(app, line).is_error("NOPERM"), "{line}");
    }
    for line in ["RENAME own:1 own:2", "COPY ro:1 own:1", "ZUNIONSTORE own:1 1 ro:1"] {
        assert_eq!(ask(admin, &format!("ACL DRYRUN app {line}")), Reply::ok(), "{line}");
        assert!(ask(app, line).is_error("CROSSSLOT"), "{line}");
    }
}

#[test]
fn key_events_name_only_readable_keys() {
    let cluster = Cluster::start(&Shape::three());
    create(&cluster, "app", "%R~own:* &* +@all");
    let admin = &mut cluster.connect(1);
    let subscriptions = ["PSUBSCRIBE __keyspace@0__:*", "SUBSCRIBE __keyevent@0__:set", "PSUBSCRIBE lease:*"];
    let mut subscribers = subscriptions.map(|line| {
        let mut resp = log_in(&cluster, 1, "app");
        ask(&mut resp, line);
        resp
    });
    for line in ["SET secret 1", "LEASE.GRANT secret me EX 100", "SET own:1 1", "LEASE.GRANT own:1 me EX 100"] {
        assert!(!matches!(ask(admin, line), Reply::Error(_)), "{line}");
    }
    for subscriber in &mut subscribers {
        let message = items(&subscriber.receive()).iter().map(text).collect::<String>();
        assert!(message.contains("own:1"), "{message}");
    }
    assert_eq!(ask(admin, "ACL SETUSER app resetkeys"), Reply::ok());
    for subscriber in &mut subscribers {
        while subscriber.try_receive().is_ok() {}
    }
}

#[test]
fn the_native_protocol_has_the_same_rules() {
    let cluster = Cluster::start(&Shape::three());
    create(&cluster, "app", "~{a}own:* +@all -del");
    (1..=3).for_each(|node| drop(log_in(&cluster, node, "app")));
    let connect = |password: &str| {
        let options = ClientOptions { password: password.to_owned(), ..cluster.client(2) };
        Client::connect_with(options, &Security::default().with_user("app"))
    };
    assert!(connect("wrong").unwrap_err().to_string().contains("password"));
    let mut client = connect(PASSWORD).unwrap();
    client.set(b"{a}own:1", b"v").unwrap();
    let write = |key| Command { value: b"w", ..Command::new(Op::Set, key) };
    let mut transaction = Transaction::default();
    transaction.push(&write(b"{a}own:1"));
    transaction.push(&write(b"{a}other"));
    for error in [
        client.get(b"{a}other").unwrap_err(),
        client.del(&[b"{a}own:1"]).unwrap_err(),
        client.exists(&[b"{a}own:1", b"{a}other"]).unwrap_err(),
        client.execute(&transaction.build().command()).unwrap_err(),
        client.event_add(b"{a}own:s", &NewEvent::new(b"p").write(write(b"{a}other"))).unwrap_err(),
    ] {
        assert!(matches!(&error, RequestError::Refused { text, .. } if text.starts_with("NOPERM")), "{error}");
    }
    assert_eq!(client.get(b"{a}own:1").unwrap().unwrap(), b"v");
}

#[test]
fn users_reach_all_nodes_and_survive_a_restart() {
    let mut cluster = Cluster::start(&Shape::three().core(&[1, 2, 3]).joiners(1).suspicion("3 s"));
    create(&cluster, "app", "~* +@read");
    create(&cluster, "gone", "~* +@all");
    cluster.node_mut(4).start_with(&[]);
    let mut gone = log_in(&cluster, 4, "gone");
    let admin = &mut cluster.connect(2);
    assert_eq!(ask(admin, "ACL DELUSER gone unknown"), Reply::Int(1));
    assert!(gone.is_closed());
    let listed = ask(admin, "ACL LIST");
    for rules in ["+nothing", "(~a +get)", "%X~a", "#123", "<never-set"] {
        assert!(ask(admin, &format!("ACL SETUSER app off {rules}")).is_error("ERR"), "{rules}");
    }
    assert_eq!(ask(admin, "ACL LIST"), listed);
    let hash = text(&items(&listed)[1]).split(' ').find_map(|rule| Some(rule.strip_prefix('#')?.to_owned())).unwrap();
    let visible = ["CORE EVENTS COUNT 1000", "CORE STATUS JSON", "SLOWLOG GET"].map(|line| ask(admin, line));
    let visible = format!("{:?}", visible.iter().flat_map(flatten).collect::<Vec<_>>());
    assert!(!visible.contains(&hash) && !visible.contains(PASSWORD), "{visible}");

    (1..=4).for_each(|node| cluster.node(node).signal(Signal::SIGKILL));
    (1..=4).for_each(|node| _ = cluster.node_mut(node).end());
    cluster.node_mut(4).start_with(&[]);
    let mut early = cluster.connect(4);
    assert!(early.ask(&["AUTH", "app", PASSWORD]).is_error("LOADING"));
    (1..=3).for_each(|node| cluster.node_mut(node).start_with(&[]));
    for node in 1..=4 {
        assert!(ask(&mut log_in(&cluster, node, "app"), "SET k v").is_error("NOPERM"));
        until("it is refused", || {
            cluster.connect(node).ask(&["AUTH", "gone", PASSWORD]).is_error("WRONGPASS").then_some(())
        });
        assert!(!cluster.node(node).log().contains(PASSWORD));
    }
}

#[test]
fn rules_may_name_commands_that_only_valkey_has() {
    let cluster = Cluster::start(&Shape::one());
    create(&cluster, "app", "+@all -DEBUG -config|rewrite -script|flush +memory|stats -commandlog|reset -client|capa");
    create(&cluster, "older", "+@all +memory|usage -memory|other -object|other");
    assert!(matches!(ask(&mut log_in(&cluster, 1, "app"), "CONFIG GET maxmemory"), Reply::Array(_)));
    for rule in ["-debgu", "-config|sett", "-get|key", "-watch|key", "-script|"] {
        assert!(cluster.connect(1).ask(&["ACL", "SETUSER", "app", rule]).error().contains("Unknown command"), "{rule}");
    }
}

#[test]
fn the_log_lists_denials_and_counts_repetitions() {
    let cluster = Cluster::start(&Shape::one());
    create(&cluster, "app", "~own +@all -del");
    let resp = &mut log_in(&cluster, 1, "app");
    for line in ["GET other", "PUBLISH goals m", "MGET own other", "MULTI", "DEL own", "DISCARD"] {
        ask(resp, line);
    }
    let summary = |entry: &Reply| {
        let [reason, context, object] = ["reason", "context", "object"].map(|name| text(field(entry, name).unwrap()));
        let [Some(Reply::Int(count)), Some(Reply::Int(id))] = ["count", "entry-id"].map(|name| field(entry, name))
        else {
            panic!("{entry:?}")
        };
        format!("{reason} {context} {object} x{count} #{id}")
    };
    let log = ask(resp, "ACL LOG");
    let expected = ["command multi del x1 #2", "key toplevel other x2 #0", "channel toplevel goals x1 #1"];
    assert_eq!(items(&log).iter().map(summary).collect::<Vec<_>>(), expected);
}

fn flatten(reply: &Reply) -> Vec<String> {
    match reply {
        Reply::Array(items) => items.iter().flat_map(flatten).collect(),
        Reply::Int(_) => Vec::new(),
        other => vec![text(other)],
    }
}
