//! Bad input gets a clear error or completes, without a failover or a partial effect.
//!
//! `.ci/run bad_input` runs these against the release build, with the default timeouts.

use super::*;

/// Runs each case on an empty keyspace with a client of a follower. The same leader must then serve equal replicas.
#[test]
fn bad_input_causes_no_failover() {
    let cluster = Cluster::start(&Shape::leader_and_followers().patient().set_text("limits", "script_time", "20 ms"));
    let leadership = || ALL.map(|node| cluster.status(node).groups.first().map(|group| (group.epoch, group.leader)));
    let before = leadership();
    let cases: [&dyn Fn(&mut Resp); 6] = [
        &a_script_over_its_budget_is_aborted_without_effect_even_under_pcall,
        &recursion_and_huge_values_are_errors,
        &pipelined_endless_scripts_are_aborted,
        &nan_huge_counts_and_other_slots_are_refused_or_bounded,
        &unions_of_large_sets_complete_or_are_refused_whole,
        // Last, because it creates a user.
        &|client| scripts_reach_no_system_and_no_other_user(client, &cluster),
    ];
    for (number, case) in cases.into_iter().enumerate() {
        case(&mut cluster.connect(2));
        check(&mut cluster.connect(3), &[("EVAL return(redis.call('incr',KEYS[1])) 1 afterwards", "1")]);
        assert_eq!(leadership(), before, "case {number}");
        cluster.assert_equal(&ALL);
        check(&mut cluster.connect(1), &[("FLUSHALL", "OK")]);
    }
}

/// Returns the length of a pipeline of slow commands. `full` can cause a failover only at the default timeouts.
fn pipeline_len(full: usize) -> usize {
    if std::env::var_os("QUORATE_DEFAULT_TIMEOUTS").is_some() { full } else { 2 }
}

/// Runs a script that first writes `{t}written`.
fn after_a_write(client: &mut Resp, script: &str) -> Reply {
    client.ask(&["EVAL", &format!("redis.call('rpush', KEYS[1], 'x') {script}"), "1", "{t}written"])
}

fn a_script_over_its_budget_is_aborted_without_effect_even_under_pcall(client: &mut Resp) {
    for script in [
        "while true do end",
        "while true do redis.call('incr', '{t}n') end",
        "while true do pcall(function() while true do end end) end",
        "local t = {} while true do t[#t + 1] = {} end",
        "local s = 'x' while true do s = s .. s end",
        "local t = {} for i = 1, 1e6 do t[i] = string.rep('x', 1e6) .. i end",
        "string.find(string.rep('a', 5000), string.rep('a-', 30) .. 'b')",
        "redis.call('set', 'another slot', 1)",
        "redis.pcall('get', 'another slot')",
    ] {
        for frame in ["@", "pcall(function() @ end) return 1", "xpcall(function() @ end, function() end) return 1"] {
            let script = frame.replace('@', script);
            let reply = after_a_write(client, &script);
            assert!(matches!(reply, Reply::Error(_)), "{script}: {reply:?}");
            assert_eq!(run(client, "DBSIZE"), "0", "{script}: {reply:?}");
        }
    }
    check(client, &[("MULTI; INCR {t}n; EVAL repeat(type)(1)until(false) 1 {t}n; EXEC; DBSIZE", "OK -ERR 0")]);
}

fn recursion_and_huge_values_are_errors(client: &mut Resp) {
    let cycle = "local t = {} t[1] = t";
    for script in [
        "local function f() return 1 + f() end return f()",
        "local function f() string.gsub('a', 'a', f) end f()",
        "return setmetatable({}, {__index = function(t, k) return t[k] end}).x",
        "return string.rep('x', 2^30)",
        "return unpack({}, 1, 1e7)",
        "return cjson.decode(string.rep('[', 1e5))",
        "return cmsgpack.unpack(string.rep('\\145', 1e5))",
        "return cmsgpack.unpack('\\221\\255\\255\\255\\255')",
        "local t = {1} for i = 1, 60 do t = {t, t} end return t",
        "local t = {1} for i = 1, 60 do t = {t, t} end return cjson.encode(t)",
        "return redis.call('eval', 'return 1', 0)",
        &format!("{cycle} return cjson.encode(t)"),
        &format!("{cycle} return t"),
        &format!("return {}1{}", "(".repeat(50_000), ")".repeat(50_000)),
        &"local a = 1 ".repeat(50_000),
    ] {
        let reply = show(&client.ask(&["EVAL", script, "1", "k"]));
        assert!(reply.contains("-ERR") || reply.contains("-OOM"), "{script:.100}: {reply:.200}");
    }
    assert!(after_a_write(client, "error('mine')").error().contains("mine"));
    check(client, &[("LLEN {t}written", "1")]);
}

fn pipelined_endless_scripts_are_aborted(client: &mut Resp) {
    let replies = client.pipeline((0..pipeline_len(40)).map(|_| vec!["EVAL", "while true do end", "1", "k"]));
    assert!(replies.iter().all(|reply| reply.is_error("ERR")), "{replies:?}");
}

fn scripts_reach_no_system_and_no_other_user(client: &mut Resp, cluster: &Cluster) {
    for name in "os io require package debug loadfile dofile loadstring load getfenv setfenv".split(' ') {
        let reply = client.ask(&["EVAL", &format!("return {name} ~= nil"), "0"]);
        assert!(reply == Reply::Nil || reply.is_error("ERR"), "{name}: {reply:?}");
    }
    for script in ["left = 1", "rawset(_G, 'left', 1)", "string.left = 1", "redis.left = 1"] {
        client.ask(&["EVAL", script, "1", "k"]);
        let reply = client.ask(&["EVAL", "return string.left or redis.left or left", "1", "k"]);
        assert_ne!(reply, Reply::Int(1), "{script}");
    }
    check(client, &[("SET {t}secret 1; ACL SETUSER app on >pw ~{t}own* &own +@all -del", "OK OK")]);
    let listener = &mut cluster.connect(3);
    run(listener, "PSUBSCRIBE *");
    until("the node knows the user", || (run(client, "AUTH app pw") == "OK").then_some(()));
    for call in [
        "'get', '{t}secret'",
        "'set', '{t}secret', 2",
        "'rename', '{t}secret', '{t}own'",
        "'sunion', '{t}own', '{t}secret'",
        "'del', '{t}own'",
        "'publish', 'secret', 'm'",
        "'keys', '*'",
        "'flushall'",
        "'acl', 'setuser', 'app', '~*'",
        "'xrange', 'log:0', '-', '+'",
    ] {
        let reply = client.ask(&["EVAL", &format!("return redis.call({call})"), "1", "{t}own"]);
        assert!(matches!(reply, Reply::Error(_)), "{call}: {reply:?}");
    }
    client.ask(&["EVAL", "redis.call('publish', 'own', 'aborted') while true do end", "1", "{t}own"]);
    client.ask(&["EVAL", "redis.call('publish', 'own', 'sent')", "1", "{t}own"]);
    assert_eq!(show(&listener.receive()), "[pmessage * own sent]");
    check(&mut cluster.connect(1), &[("GET {t}secret; DBSIZE", "1 1")]);
}

fn nan_huge_counts_and_other_slots_are_refused_or_bounded(client: &mut Resp) {
    run(client, "ZADD {t}z inf a; SADD {t}s a; RPUSH {t}l a; XADD {t}x 1 f v; XGROUP CREATE {t}x g 0");
    let rows = [
        ("ZADD {t}z 1 b nan c; ZINCRBY {t}z -inf a; ZUNIONSTORE {t}z 1 {t}z WEIGHTS nan", "-ERR -ERR -ERR"),
        ("EVAL return(redis.call('zadd',KEYS[1],0/0,'n')) 1 {t}z; ZRANGE {t}z 0 _ WITHSCORES", "-ERR [a inf]"),
        ("SRANDMEMBER {t}s -_; ZRANDMEMBER {t}z -_; SRANDMEMBER {t}s -1000000000", "-ERR -ERR -ERR"),
        ("ZUNION _ {t}z; LMPOP _ {t}l LEFT; SINTERCARD _ {t}s; EVAL return _ {t}l", "-ERR -ERR -ERR -ERR"),
        ("SMOVE {t}s other a; LMOVE {t}l other LEFT LEFT; RENAME {t}z other", "-CROSSSLOT -CROSSSLOT -CROSSSLOT"),
        ("SRANDMEMBER {t}s _; LRANGE {t}l -_ _; LPOS {t}l a RANK -_ COUNT _; LREM {t}l -_ b", "[a] [a] [] 0"),
        ("ZRANGE {t}z -inf inf BYSCORE LIMIT _ _; XRANGE {t}x - + COUNT _", "[] [[1-0 [f v]]]"),
        ("XREADGROUP GROUP g c COUNT _ STREAMS {t}x >; XCLAIM {t}x g c _ 1", "[[{t}x [[1-0 [f v]]]]] []"),
        ("XSETID {t}x 18446744073709551615-18446744073709551615; XADD {t}x * f v", "OK -ERR"),
        ("SPOP {t}s _; LPOP {t}l _; ZPOPMIN {t}z _; DBSIZE", "[a] [a] [a inf] 1"),
    ];
    for (script, expected) in rows {
        check(client, &[(&script.replace('_', &i64::MAX.to_string()), expected)]);
    }
}

fn unions_of_large_sets_complete_or_are_refused_whole(client: &mut Resp) {
    for (key, len) in [("a", 16_000), ("b", 16_000), ("c", 60_000), ("d", 60_000)] {
        add_many(client, &format!("SADD {{t}}{key}"), len, |number| format!("{key}{number}"));
    }
    assert_eq!(items(&ask(client, "SUNION {t}a {t}b")).len(), 32_000);
    for line in ["SUNIONSTORE {t}to {t}c {t}d", "ZUNIONSTORE {t}to 2 {t}c {t}d"] {
        let outcome = run(client, &format!("{line}; DEL {{t}}to"));
        assert!(["120000 1", "-ERR 0"].contains(&outcome.as_str()), "{line}: {outcome}");
    }
    let keys = " {t}a {t}c {t}d".repeat(1_000);
    check(
        client,
        &[
            ("SUNIONSTORE {t}to {t}a {t}c {t}d; ZUNIONSTORE {t}to 3 {t}a {t}c {t}d", "136000 136000"),
            ("SUNIONSTORE {t}to {t}a {t}b; SCARD {t}to; SET {t}to kept", "32000 32000 OK"),
            (&format!("SUNIONSTORE {{t}}to{keys}; ZUNIONSTORE {{t}}to 3000{keys}; GET {{t}}to"), "-ERR -ERR kept"),
            (&format!("SUNION{keys}"), "-ERR"),
        ],
    );
    for (line, count) in
        [("SUNIONSTORE {t}to {t}a {t}b", 16), ("ZUNIONSTORE {t}to 2 {t}a {t}b", 8), ("SINTERCARD 2 {t}c {t}d", 40)]
    {
        for reply in client.pipeline((0..pipeline_len(count)).map(|_| line.split(' ').collect())) {
            assert!(matches!(reply, Reply::Int(0 | 32_000)) || reply.is_error("OVERLOAD"), "{line}: {reply:?}");
        }
    }
    let many = format!("MULTI; {}EXEC", "SINTERCARD 2 {t}a {t}b; ".repeat(1_000));
    assert!(run(client, &many).contains("-ERR"));
    let script = "while true do redis.call('sunionstore', KEYS[1], '{t}a', '{t}b') end";
    assert!(client.ask(&["EVAL", script, "1", "{t}none"]).is_error("ERR"));

    add_many(client, "RPUSH {t}large", 6_000, |_| "v".repeat(1_000));
    check(client, &[("RENAME {t}large {t}none; LLEN {t}large; LLEN {t}none", "OK 0 6000")]);
}
