//! The databases of `listen.standalone`.

use super::backup::{recreate, text as path_text};
use super::daemons::{Cluster, Shape, until};
use super::membership::verb;
use super::operator::{retry_cli, wait_for_reply};
use super::redis_tools::items;
use super::resp::{Reply, Resp};
use super::transactions::{check, run, show};

pub(crate) fn connect(cluster: &Cluster, node: u16, database: u8) -> Resp {
    let mut client = until("the node listens", || Resp::try_connect(&cluster.standalone(node)));
    assert_eq!(client.ask(&["SELECT", &database.to_string()]), Reply::ok());
    until("the database is served", || matches!(client.ask(&["DBSIZE"]), Reply::Int(_)).then_some(()));
    client
}

fn eval(client: &mut Resp, script: &str, args: &[&str]) -> String {
    show(&client.ask(&[&["EVAL", script][..], args].concat()))
}

/// Returns the names that a whole scan finds, sorted.
fn scan(client: &mut Resp, pattern: &str) -> Vec<String> {
    let (mut cursor, mut names) = ("0".to_owned(), Vec::new());
    loop {
        let reply = client.ask(&["SCAN", &cursor, "MATCH", pattern, "COUNT", "100"]);
        names.extend(items(&items(&reply)[1]).iter().map(show));
        cursor = show(&items(&reply)[0]);
        if cursor == "0" {
            names.sort();
            return names;
        }
    }
}

fn fill(client: &mut Resp, count: usize) -> Vec<String> {
    let mut keys: Vec<String> = (0..count).map(|key| format!("key{key}")).collect();
    let replies = client.pipeline(keys.iter().map(|key| vec!["SET", key.as_str(), "v", "EX", "3600"]));
    assert!(replies.iter().all(|reply| *reply == Reply::ok()));
    keys.sort();
    keys
}

#[test]
fn a_follower_with_two_cpus_looks_like_one_server() {
    let cluster = Cluster::start(&Shape::three().standalone().partitions(4).cpus(&[2, 2, 1]));
    for scenario in [
        databases_are_apart,
        commands_on_several_keys_work,
        replies_have_the_names_of_the_client,
        scripts_stay_in_their_database,
        listings_and_flushes_cover_one_database,
        transactions_and_scripts_list_and_flush_their_database,
        events_have_the_number_of_their_database,
        invalidations_have_the_names_of_the_client,
        key_patterns_match_the_names_of_the_client,
    ] {
        check(&mut cluster.connect(1), &[("FLUSHALL", "OK")]);
        scenario(&cluster);
    }
    cluster.assert_equal(&[1, 2, 3]);
}

fn databases_are_apart(cluster: &Cluster) {
    let client = &mut connect(cluster, 2, 0);
    check(
        client,
        &[
            ("SET k zero; SELECT 15; GET k; SET k last; SELECT 0; GET k", "OK OK nil OK OK zero"),
            ("SELECT 16; SELECT -1; SELECT x; GET k", "-ERR -ERR -ERR zero"),
            ("SELECT 15; RESET; GET k; SELECT 15", "OK RESET zero OK"),
            ("MULTI; SELECT 15; GET k; EXEC", "OK [OK last]"),
            ("MULTI; SELECT 0; SET k lost; EXEC; GET k", "OK -ERR -EXECABORT last"),
            ("WATCH k; SELECT 0; MULTI; SET k lost; EXEC; SELECT 15", "OK OK OK -ERR -EXECABORT OK"),
            ("COPY k c DB 15; GET c; COPY k c DB 0; MOVE k 0; SWAPDB 0 1", "1 last -ERR -ERR -ERR"),
            ("LEASE.GRANT k me EX 60", "-ERR"),
        ],
    );
    for line in [&["CLUSTER", "SLOTS"][..], &["CLUSTER", "MEET"], &["READONLY"], &["ASKING"]] {
        assert_eq!(client.ask(line).error(), "ERR This instance has cluster support disabled");
    }
    assert!(run(client, "CLIENT INFO").contains(" db=15 "));
    assert!(run(client, "CLIENT LIST DB 15").contains(" db=15 "));
    let long = client.ask(&["GET", &"k".repeat(65_531)]);
    assert!(long.error().starts_with("ERR key of 65531 bytes is longer than the limit of 65530"), "{long:?}");
    check(&mut cluster.connect(3), &[("MGET k {db0}k {db15}k; SELECT 1", "[nil zero last] -ERR")]);
}

fn commands_on_several_keys_work(cluster: &Cluster) {
    check(
        &mut connect(cluster, 2, 3),
        &[
            ("MSET a 1 {x}b 2; RENAME a c; MGET a {x}b c; MSETNX c 0 d 0", "OK OK [nil 2 1] 0"),
            ("WATCH c d; MULTI; INCR c; PUBLISH news hello; INCR d; EXEC", "OK OK [2 0 1]"),
            ("ZADD y 1 m; ZADD z 2 m; ZUNIONSTORE u 2 y z; ZSCORE u m; OBJECT REFCOUNT u", "1 1 1 3 1"),
            ("REQUEST.RUN c ID once DO INCR d; REQUEST.RUN c ID once DO INCR d; GET d", "2 2 2"),
            ("DEL c d {x}b missing", "3"),
        ],
    );
}

fn replies_have_the_names_of_the_client(cluster: &Cluster) {
    let (client, other) = (&mut connect(cluster, 2, 10), &mut connect(cluster, 3, 10));
    check(
        client,
        &[
            ("RPUSH q {db10}1 2 3; BLPOP none q 1; LMPOP 2 none q LEFT", "3 [q {db10}1] [q [2]]"),
            ("ZADD z 1 m; MULTI; BRPOP q 1; BZPOPMIN z 1; EXEC", "1 OK [[q 3] [z m 1]]"),
            ("XADD log:0 1-1 f {db10}v; XADD s 1-1 f v", "1-1 1-1"),
            ("XREAD STREAMS log:0 s 0 0", "[[log:0 [[1-1 [f {db10}v]]]] [s [[1-1 [f v]]]]]"),
            ("XGROUP CREATE s g 0; XREADGROUP GROUP g c STREAMS s >", "OK [[s [[1-1 [f v]]]]]"),
        ],
    );
    let refused = client.ask(&["XREADGROUP", "GROUP", "none", "c", "STREAMS", "s", ">"]);
    assert!(refused.error().starts_with("NOGROUP No such key 's' "), "{refused:?}");
    client.send(&["BRPOP", "jobs", "urgent", "0"]);
    check(other, &[("LPUSH urgent job", "1")]);
    assert_eq!(show(&client.receive()), "[urgent job]");
}

fn scripts_stay_in_their_database(cluster: &Cluster) {
    let client = &mut connect(cluster, 2, 5);
    let store = "redis.call('SET', ARGV[1] .. ':1', KEYS[1]) redis.call('RPUSH', KEYS[1], 'job') return KEYS";
    assert_eq!(eval(client, store, &["1", "queue", "name"]), "[queue]");
    assert_eq!(eval(client, "return redis.call('GET', ARGV[1])", &["0", "name:1"]), "queue");
    assert_eq!(eval(client, "return redis.call('KEYS', 'name:*')", &["0"]), "[name:1]");
    assert_eq!(eval(client, "return redis.call('SCAN', 0, 'MATCH', 'q*')", &["0"]), "[0 [queue]]");
    assert_eq!(eval(client, "return redis.call('LMPOP', 1, 'queue', 'LEFT')", &["0"]), "[queue [job]]");
    assert_eq!(eval(client, "redis.call('SELECT', 5) return redis.call('PUBLISH', 'c', 'm')", &["0"]), "0");
    assert_eq!(eval(client, "return redis.call('SELECT', 0)", &["0"]), "-ERR");
    check(client, &[("MULTI; INCR n; EVAL return(redis.call('INCR','n')) 0; EXEC", "OK [1 2]")]);
    check(&mut cluster.connect(1), &[("MGET {db5}name:1 {db5}n", "[queue 2]")]);
    assert_eq!(eval(&mut cluster.connect(1), "return redis.call('KEYS', '{db5}na*')", &["0"]), "[{db5}name:1]");
}

fn listings_and_flushes_cover_one_database(cluster: &Cluster) {
    let (client, other, base) = (&mut connect(cluster, 2, 0), &mut connect(cluster, 3, 0), &mut cluster.connect(1));
    check(base, &[("MSET db0 1 x{db0} 2 ~{db0} 3; SET plain 4; SET {db4}k 5", "OK OK OK")]);
    check(client, &[("DBSIZE; RANDOMKEY; KEYS *; SCAN 0", "0 nil [] [0 []]")]);
    let keys = fill(client, 5000);
    assert_eq!(scan(client, "*"), keys);
    assert_eq!(items(&client.ask(&["KEYS", "*"])).len(), keys.len());
    assert!(keys.contains(&run(client, "RANDOMKEY")));
    check(client, &[("DBSIZE; KEYS key499[9]; WATCH key1", "5000 [key4999] OK")]);
    let now = base.ask(&["FEED.READ", "$"]);
    check(other, &[("FLUSHDB; DBSIZE; SET new 1", "OK 0 OK")]);
    check(client, &[("MULTI; SET key1 late; EXEC; SELECT 4; KEYS *", "OK nil OK [k]")]);
    let changes = until("the feed has the write", || {
        Some(run(base, &format!("FEED.READ {}", show(&items(&now)[1])))).filter(|page| page.contains("{db0}new"))
    });
    assert!(changes.contains("flushdb") && changes.contains("7344-7344"), "{changes}");
    check(client, &[("FLUSHALL; DBSIZE", "OK 0")]);
    check(base, &[("DBSIZE; MGET db0 x{db0} ~{db0} plain", "4 [1 2 3 4]")]);
}

fn transactions_and_scripts_list_and_flush_their_database(cluster: &Cluster) {
    let (client, base) = (&mut connect(cluster, 2, 0), &mut cluster.connect(1));
    check(base, &[("SET x{db0} 1; SET {db4}k 2", "OK OK")]);
    check(
        client,
        &[
            ("MULTI; DBSIZE; RANDOMKEY; KEYS *; SCAN 0; EXEC", "OK [0 nil [] [0 []]]"),
            (
                "MSET a 1 ab 2; MULTI; DEL a; SET c 3; DBSIZE; KEYS *b; SCAN 0 MATCH c; EXEC",
                "OK OK [1 OK 2 [ab] [0 [c]]]",
            ),
            ("MULTI; DEL c; RANDOMKEY; DEL ab; SET d 4; RANDOMKEY; EXEC", "OK [1 ab 1 OK d]"),
            ("MULTI; GET d; DBSIZE; EXEC; SET e 5", "OK [4 1] OK"),
            ("MULTI; FLUSHALL; EXEC; DBSIZE", "OK -ERR -EXECABORT 2"),
            ("WATCH d; SET d 0; MULTI; FLUSHDB; EXEC; DBSIZE", "OK OK OK nil 2"),
        ],
    );
    fill(client, 2000);
    let script = "MULTI; SET a 1; FLUSHDB; GET key1; INCR a; DBSIZE; KEYS *; RANDOMKEY; EXEC; KEYS *";
    check(client, &[(script, "OK [OK OK nil 1 1 [a] a] [a]")]);
    assert_eq!(eval(client, "return redis.call('FLUSHALL')", &["0"]), "-ERR");
    assert_eq!(show(&client.ask(&["EVAL_RO", "return redis.call('FLUSHDB')", "0"])), "-ERR");
    let script = "local old = redis.call('DBSIZE') redis.call('FLUSHDB') redis.call('SET', 'new', old) \
        return {redis.call('DBSIZE'), redis.call('RANDOMKEY'), redis.call('EXISTS', 'a')}";
    assert_eq!(eval(client, script, &["0"]), "[1 new 0]");
    check(base, &[("MGET x{db0} {db4}k {db0}a {db0}new; MULTI; DBSIZE; EXEC", "[1 2 nil 1] OK -ERR -EXECABORT")]);
}

fn events_have_the_number_of_their_database(cluster: &Cluster) {
    let (listener, base) = (&mut connect(cluster, 2, 0), &mut cluster.connect(2));
    check(listener, &[("PSUBSCRIBE __keyspace@*__:*", "[psubscribe __keyspace@*__:* 1]")]);
    check(listener, &[("SUBSCRIBE __keyevent@12__:del", "[subscribe __keyevent@12__:del 2]")]);
    check(base, &[("SUBSCRIBE __keyspace@0__:{db12}k", "[subscribe __keyspace@0__:{db12}k 1]")]);
    check(&mut cluster.connect(1), &[("SET db12 invisible", "OK")]);
    check(&mut connect(cluster, 3, 12), &[("SET k v; DEL k", "OK 1")]);
    for expected in [
        "[pmessage __keyspace@*__:* __keyspace@12__:k set]",
        "[pmessage __keyspace@*__:* __keyspace@12__:k del]",
        "[message __keyevent@12__:del k]",
    ] {
        assert_eq!(show(&listener.receive()), expected);
    }
    assert_eq!(show(&base.receive()), "[message __keyspace@0__:{db12}k set]");
}

fn invalidations_have_the_names_of_the_client(cluster: &Cluster) {
    let (reader, writer) = (&mut connect(cluster, 2, 1), &mut connect(cluster, 3, 1));
    check(writer, &[("SET cached 1", "OK")]);
    reader.ask(&["HELLO", "3"]);
    check(reader, &[("CLIENT TRACKING ON; GET cached", "OK 1")]);
    check(writer, &[("FLUSHDB", "OK")]);
    // The flush may also be reported as a whole.
    let next = |reader: &mut Resp| {
        until("a key is invalidated", || Some(show(&reader.receive())).filter(|it| it != "[invalidate nil]"))
    };
    assert_eq!(next(reader), "[invalidate [cached]]");
    let reader = &mut connect(cluster, 2, 1);
    reader.ask(&["HELLO", "3"]);
    check(reader, &[("CLIENT TRACKING ON BCAST PREFIX user:", "OK")]);
    check(writer, &[("SELECT 2; SET other 1; SET user:1 1", "OK OK OK")]);
    assert_eq!(next(reader), "[invalidate [user:1]]");
}

fn key_patterns_match_the_names_of_the_client(cluster: &Cluster) {
    check(&mut cluster.connect(1), &[("ACL SETUSER app on >secret ~app:* +@all", "OK")]);
    let (client, base) = (&mut connect(cluster, 2, 9), &mut cluster.connect(2));
    wait_for_reply(client, "AUTH app secret", &Reply::ok());
    wait_for_reply(base, "AUTH app secret", &Reply::ok());
    check(
        client,
        &[
            ("MSET app:a 1 app:b 2; RENAME app:b app:c; KEYS app:a*", "OK OK [app:a]"),
            ("GET {db9}app:a; RENAME app:a other; KEYS *; FLUSHDB", "-NOPERM -NOPERM -NOPERM -NOPERM"),
        ],
    );
    assert_eq!(client.ask(&["GET", "other"]).error(), "NOPERM User app has no permissions to access the 'other' key");
    let long = "k".repeat(65_531);
    check(client, &[(&format!("GET {long}; GET app:{long}; COPY other app:d DB 0"), "-NOPERM -ERR -NOPERM")]);
    assert_eq!(eval(client, "return redis.call('GET', ARGV[1])", &["1", "app:c", "app:a"]), "1");
    assert_eq!(eval(client, "return redis.call('GET', 'other')", &["0"]), "-ERR");
    check(base, &[("GET {db9}app:a", "-NOPERM")]);
}

#[test]
fn databases_survive_a_split_a_failover_and_a_restore() {
    // With one partition, the group that is split and then loses its leader holds every database.
    let mut cluster = Cluster::start(&Shape::three().partitions(1).standalone().core(&[1, 2, 3]).suspicion("2 s"));
    let client = &mut connect(&cluster, 2, 1);
    let keys = fill(client, 300);
    fill(&mut connect(&cluster, 3, 2), 1500);
    retry_cli(&cluster, 1, "partition split 0 --wait");
    assert_eq!(scan(client, "*"), keys);
    assert!(keys.contains(&run(client, "RANDOMKEY")));
    check(client, &[("DBSIZE; KEYS key299; SELECT 2; DBSIZE; FLUSHDB; SET k v", "300 [key299] OK 1500 OK OK")]);

    cluster.node_mut(1).kill();
    wait_for_reply(client, "DBSIZE", &Reply::Int(1));
    wait_for_reply(client, "EVAL return(redis.call('GET','k')) 0", &Reply::bulk("v"));
    cluster.node_mut(1).start();
    let backup = cluster.folder().join("backup");
    until("it is backed up", || (verb(&cluster, &["backup", path_text(&backup)], 2).0 == 0).then_some(()));
    recreate(&mut cluster, &[1, 2, 3], &backup, "restored");
    check(&mut cluster.connect(1), &[("DBSIZE; MGET {db1}key0 {db2}key0 {db2}k", "301 [v nil v]")]);
    assert_eq!(scan(&mut connect(&cluster, 3, 1), "*"), keys);
}
