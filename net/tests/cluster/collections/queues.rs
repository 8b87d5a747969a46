//! The order in which clients get elements, the cost of waiting, and streams with a backlog.

use std::sync::mpsc;
use std::thread;

use super::*;

/// Sends a command that blocks as the `count`th at this port, and returns once the leader knows of it.
fn wait_at(address: &str, line: &str, count: usize) -> Resp {
    let (mut client, observer) = (Resp::connect(address), &mut Resp::connect(address));
    client.send(&line.split(' ').collect::<Vec<_>>());
    until("it waits", || run(observer, "INFO clients").contains(&format!("blocked_clients:{count}\r")).then_some(()));
    // These writes follow the wait to the leader of its key.
    run(observer, "DEL {t}none; DEL {q}none; DEL {s}none");
    client
}

/// A holder that is slow on a busy machine keeps its reservations.
fn with_long_timeout(shape: Shape) -> Cluster {
    Cluster::start(&shape.set_text("limits", "request_timeout", "120 s"))
}

#[test]
fn no_pipelined_command_overtakes_a_waiting_client() {
    const READ: &str = "XREADGROUP GROUP g ann BLOCK 0 STREAMS @x >";
    let cluster = with_long_timeout(Shape::five());
    for (node, other) in [(1, 1), (1, 2), (2, 2), (2, 1), (3, 5), (5, 4)] {
        let writer = &mut cluster.connect(other);
        check(writer, &[("FLUSHALL; XGROUP CREATE {t}x g 0 MKSTREAM", "OK OK")]);
        for (blocking, pipeline, replies, reply) in [
            ("BLPOP @l 0", "RPUSH @l x; BLPOP @l 0.01", "1 nil", "[@l x]"),
            ("BLPOP a @l b 0", "RPUSH @l x; LPOP @l; RPOP @l 2", "1 nil nil", "[@l x]"),
            ("BRPOP @l 0", "RPUSH @l x y; LMOVE @l @m RIGHT LEFT; DEL @m", "2 x 1", "[@l y]"),
            ("BLMOVE @l @m LEFT LEFT 0", "RPUSH @l x; LMPOP 1 @l LEFT; DEL @m", "1 nil 1", "x"),
            ("BRPOPLPUSH @l @m 0", "RPUSH @l x; BRPOPLPUSH @l @n 0.01; DEL @m", "1 nil 1", "x"),
            ("BLMPOP 0 1 @l LEFT", "RPUSH @l x; DEL @l", "1 0", "[@l [x]]"),
            ("BLPOP @l 0", "RPUSH @l x; MULTI; LPOP @l; EXEC", "1 OK [nil]", "[@l x]"),
            ("BLPOP @l 0", "RPUSH @l x; REQUEST.RUN @l ID # DO LPOP @l", "1 nil", "[@l x]"),
            ("BLPOP @l 0", "RPUSH @m x; RENAME @m @l; EVAL return(redis.call('lpop','@l')) 1 @m", "1 OK nil", "[@l x]"),
            ("BZPOPMIN @z 0", "ZADD @z 1 m; ZPOPMIN @z", "1 []", "[@z m 1]"),
            ("BZPOPMAX @z 0", "ZADD @z 1 m; BZPOPMAX @z 0.01", "1 nil", "[@z m 1]"),
            ("BZMPOP 0 1 @z MIN", "ZADD @z 1 m; ZMPOP 1 @z MIN", "1 nil", "[@z [[m 1]]]"),
            (READ, "XADD @x 1-0 f a; XREADGROUP GROUP g bob STREAMS @x >", "1-0 nil", "[[@x [[1-0 [f a]]]]]"),
            (READ, "XADD @x 2-0 f b; XREADGROUP GROUP g bob BLOCK 9 STREAMS @x >", "2-0 nil", "[[@x [[2-0 [f b]]]]]"),
        ] {
            let tagged = |text: &str| text.replace('@', "{t}").replace('#', &format!("{node}{other}"));
            let mut waiter = wait_at(&cluster.resp_of_cpu(node, node % 2), &tagged(blocking), 1);
            assert_eq!(run(writer, &tagged(pipeline)), replies, "{pipeline} at {other}, {blocking} at {node}");
            assert_eq!(show(&waiter.receive()), tagged(reply), "{blocking}");
        }
        let mut waiters = [1, 2].map(|count| wait_at(&cluster.resp_of_cpu(node, 0), "BLPOP q 0", count));
        check(writer, &[("RPUSH q a; LPOP q; RPUSH q b c; LPOP q", "1 nil 2 c")]);
        assert_eq!(waiters.each_mut().map(|waiter| show(&waiter.receive())), ["[q a]", "[q b]"]);
    }
}

/// The replies are those of Valkey 9.
#[test]
fn a_blocked_reader_gets_an_entry_that_the_next_command_removes() {
    let cluster = with_long_timeout(Shape::three());
    for node in ALL {
        let writer = &mut cluster.connect(node);
        for (streams, pipeline) in [
            ("@s $", "ADD; XTRIM @s MAXLEN 0"),
            ("@s $", "ADD; XDEL @s 5-1"),
            ("@s $", "ADD; DEL @s"),
            ("@s $", "ADD; PEXPIRE @s 0"),
            ("@s $", "ADD; SET @s text"),
            ("@s $", "ADD; FLUSHALL"),
            ("@s 5-0", "XADD @s 4-1 f old; ADD; XADD @s MAXLEN 1 5-2 f new"),
            ("@s $", "MULTI; ADD; EXEC; XTRIM @s MINID 6"),
            (
                "@s $",
                "EVAL return(redis.call('xadd','@s','5-1','f','v')) 1 @s; EVAL return(redis.call('del','@s')) 1 @s",
            ),
            ("@other @s $ $", "ADD; XTRIM @s MAXLEN 0"),
            ("@other @s $ $", "ADD; SET @s text"),
        ] {
            let tagged =
                |text: &str| text.replace("XADD", "xadd").replace("ADD", "XADD @s 5-1 f v").replace('@', "{t}");
            run(writer, "DEL {t}s");
            let read = tagged(&format!("XREAD BLOCK 0 STREAMS {streams}"));
            let readers = [1, 2].map(|count| wait_at(&cluster.resp(node), &read, count));
            run(writer, &tagged(pipeline));
            for mut reader in readers {
                assert_eq!(show(&reader.receive()), "[[{t}s [[5-1 [f v]]]]]", "{streams}: {pipeline} at {node}");
            }
        }
        run(writer, "DEL {t}s");
        let mut readers = [(1, "COUNT 1 STREAMS {t}s $"), (2, "STREAMS {t}s $"), (3, "STREAMS {t}s {t}u $ $")]
            .map(|(count, rest)| wait_at(&cluster.resp(node), &format!("XREAD BLOCK 0 {rest}"), count));
        run(writer, "MULTI; XADD {t}s 1-1 f a; XADD {t}s 1-2 f b; XADD {t}u 1-1 f c; EXEC");
        assert_eq!(
            readers.each_mut().map(|reader| show(&reader.receive())),
            [
                "[[{t}s [[1-1 [f a]]]]]",
                "[[{t}s [[1-1 [f a]] [1-2 [f b]]]]]",
                "[[{t}s [[1-1 [f a]] [1-2 [f b]]]] [{t}u [[1-1 [f c]]]]]"
            ]
        );
        run(writer, "DEL {t}s {t}u");
        let mut twice = wait_at(&cluster.resp(node), "XREAD BLOCK 0 STREAMS {t}s {t}s $ $", 1);
        run(writer, "XADD {t}s 1-1 f a");
        assert_eq!(show(&twice.receive()), "[[{t}s [[1-1 [f a]]]] [{t}s [[1-1 [f a]]]]]");
    }
    cluster.assert_equal(&ALL);
}

#[test]
fn a_waiting_client_goes_before_a_flush_of_its_database() {
    let cluster = with_long_timeout(Shape::three().standalone());
    for node in ALL {
        let writer = &mut Resp::connect(&cluster.standalone(node));
        for (blocking, pipeline, reply) in [
            ("BLPOP l 0", "RPUSH l x; FLUSHDB", "[l x]"),
            ("BZPOPMIN z 0", "ZADD z 1 m; FLUSHALL", "[z m 1]"),
            ("XREADGROUP GROUP g ann BLOCK 0 STREAMS x >", "XADD x 1-1 f v; FLUSHDB", "[[x [[1-1 [f v]]]]]"),
            ("XREAD BLOCK 0 STREAMS x $", "XADD x 1-1 f v; FLUSHDB", "[[x [[1-1 [f v]]]]]"),
        ] {
            check(writer, &[("XGROUP CREATE x g 0 MKSTREAM", "OK")]);
            let mut waiter = wait_at(&cluster.standalone(node), blocking, 1);
            run(writer, pipeline);
            assert_eq!(show(&waiter.receive()), reply, "{pipeline} at {node}");
        }
    }
}

/// The outcomes are those of Valkey 9.
#[test]
fn the_writes_of_consumer_groups_do_not_abort_a_watch() {
    let cluster = Cluster::start(&Shape::three());
    let (watcher, writer) = (&mut cluster.connect(1), &mut cluster.connect(2));
    let (runs, aborts) = ("OK [1]", "OK nil");
    for (write, outcome) in [
        ("XACK s g 1-1", runs),
        ("XCLAIM s g bob 0 1-1", runs),
        ("XAUTOCLAIM s g bob 0 0", runs),
        ("XREADGROUP GROUP g ann STREAMS s >", runs),
        ("XREADGROUP GROUP g bob BLOCK 1 STREAMS s >", runs),
        ("XREADGROUP GROUP g ann STREAMS s 0", runs),
        ("XGROUP CREATE s h 0", runs),
        ("XGROUP SETID s g $", runs),
        ("XGROUP DESTROY s g", runs),
        ("XGROUP CREATECONSUMER s g bob", runs),
        ("XGROUP DELCONSUMER s g ann", runs),
        ("XSETID s 9-9", runs),
        ("MULTI; XACK s g 1-1; SET {s}other 1; EXEC", runs),
        ("EVAL return(redis.call('xack','s','g','1-1')) 1 s", runs),
        ("XACK s g 1-1; XDEL s 1-1", aborts),
        ("XADD s 2-1 f v; XACK s g 1-1", aborts),
        ("MULTI; XTRIM s MAXLEN 1; XACK s g 1-1; EXEC", aborts),
        ("MULTI; DEL s; XGROUP CREATE s g 0 MKSTREAM; EXEC", aborts),
    ] {
        run(
            writer,
            "DEL s; XADD s 1-1 f v; XADD s 1-2 f v; XGROUP CREATE s g 0; XREADGROUP GROUP g ann COUNT 1 STREAMS s >",
        );
        check(watcher, &[("WATCH s", "OK")]);
        assert!(!run(writer, write).starts_with('-'), "{write}");
        assert_eq!(run(watcher, "MULTI; EXISTS s; EXEC"), outcome, "{write}");
    }
    check(watcher, &[("WATCH new", "OK")]);
    check(writer, &[("XGROUP CREATE new g 0 MKSTREAM", "OK")]);
    check(watcher, &[("MULTI; EXISTS new; EXEC", aborts)]);
    cluster.assert_equal(&ALL);
}

#[test]
fn the_client_list_names_the_last_command() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 1, 1]));
    let observer = &mut Resp::connect(&cluster.resp_of_cpu(1, 0));
    check(observer, &[("XGROUP CREATE x g 0 MKSTREAM", "OK")]);
    assert!(run(observer, "CLIENT LIST").contains(" cmd=client|list "));
    for cpu in [0, 1] {
        for line in [
            "BLPOP l 0",
            "BRPOP l 0",
            "BLMOVE l {l}2 LEFT LEFT 0",
            "BRPOPLPUSH l {l}2 0",
            "BLMPOP 0 1 l LEFT",
            "BZPOPMIN z 0",
            "BZPOPMAX z 0",
            "BZMPOP 0 1 z MIN",
            "XREAD BLOCK 0 STREAMS x $",
            "XREADGROUP GROUP g ann BLOCK 0 STREAMS x >",
        ] {
            let mut waiter = wait_at(&cluster.resp_of_cpu(1, cpu), line, 1);
            waiter.send(&["GET", "later"]);
            let (name, list) = (line.split(' ').next().unwrap().to_lowercase(), run(observer, "CLIENT LIST FLAGS b"));
            assert!(list.contains(&format!(" cmd={name} ")), "{line}: {list}");
            check(observer, &[("CLIENT KILL FLAGS b", "1")]);
        }
        let idle = &mut Resp::connect(&cluster.resp_of_cpu(1, cpu));
        let list = format!("CLIENT LIST ID {}", run(idle, "CLIENT ID"));
        for (line, name) in
            [("ZCARD z", " cmd=zcard "), ("GET k", " cmd=get "), ("XINFO GROUPS x", " cmd=xinfo|groups ")]
        {
            run(idle, line);
            until(name, || run(observer, &list).contains(name).then_some(()));
        }
    }
}

#[test]
fn idle_workers_share_the_jobs_wherever_they_are_connected() {
    let cluster = with_long_timeout(Shape::three());
    let producer = &mut cluster.connect(1);
    check(producer, &[("XGROUP CREATE {t}x g 0 MKSTREAM", "OK")]);
    for (blocking, add) in [
        ("BRPOP {t}l 0", "LPUSH {t}l #"),
        ("BLMOVE {t}l {t}m RIGHT LEFT 0", "LPUSH {t}l #"),
        ("BLMPOP 0 1 {t}l RIGHT", "LPUSH {t}l #"),
        ("BZPOPMIN {t}z 0", "ZADD {t}z 1 #"),
        ("XREADGROUP GROUP g ann COUNT 1 BLOCK 0 STREAMS {t}x >", "XADD {t}x * f #"),
    ] {
        let (sender, served) = mpsc::channel();
        for (node, count) in [1, 2].into_iter().flat_map(|count| ALL.map(|node| (node, count))) {
            let (mut worker, sender) = (wait_at(&cluster.resp(node), blocking, count), sender.clone());
            thread::spawn(move || {
                while show(&worker.receive()).contains("job") {
                    worker.send(&blocking.split(' ').collect::<Vec<_>>());
                    sender.send(node).unwrap();
                }
                sender.send(node).unwrap();
            });
        }
        drop(sender);
        let mut serve = |name: &str, burst: usize| -> Vec<u16> {
            let adds: Vec<String> = (0..burst).map(|number| add.replace('#', &format!("{name}{number}"))).collect();
            run(producer, &adds.join("; "));
            (0..burst).map(|_| served.recv().unwrap()).collect()
        };
        for burst in [1, 2] {
            let nodes: Vec<u16> = (0..60 / burst).flat_map(|_| serve("job", burst)).collect();
            // Each is due 20. A worker that is slow to return misses turns.
            let counts = ALL.map(|node| nodes.iter().filter(|it| **it == node).count());
            assert!(counts.iter().all(|count| *count >= 10), "{blocking}, bursts of {burst}: {counts:?}");
        }
        serve("end", 6);
    }
}

#[test]
fn a_waiter_whose_node_hangs_delays_a_pop_only_for_a_while() {
    // The pop must go on without node 3 being declared down.
    let cluster = Cluster::start(&Shape::leader_and_followers().suspicion("1 min"));
    let mut waiter = wait_at(&cluster.resp(3), "BLPOP q 0", 1);
    cluster.node(3).pause();
    check(&mut cluster.connect(1), &[("RPUSH q x; LPOP q; RPUSH q y", "1 x 1")]);
    cluster.node(3).resume();
    assert_eq!(show(&waiter.receive()), "[q y]");
}

#[test]
fn a_blocking_pop_logs_nothing_for_an_empty_key() {
    let cluster = Cluster::start(&Shape::three().partitions(4));
    let keys = (0..300).map(|number| format!("t{number}")).collect::<Vec<_>>().join(" ");
    let entry_count = || {
        cluster.assert_equal(&ALL);
        cluster.status(1).groups.iter().map(|group| group.commit).sum::<u64>()
    };
    let logged_by_pops = |client: &mut Resp| {
        check(client, &[("RPUSH t299 x y; ZADD t200 1 m", "2 1")]);
        let before = entry_count();
        check(
            client,
            &[
                (&format!("BRPOP {keys} 2"), "-WRONGTYPE"),
                (&format!("BZPOPMIN {keys} 2; BRPOP {keys} 2; BLPOP a t299 2"), "[t200 m 1] [t299 y] [t299 x]"),
                (&format!("BLPOP {keys} 0.01; BZPOPMAX z 0.01; BLMOVE l {{l}}2 LEFT LEFT 0.01"), "nil nil nil"),
            ],
        );
        entry_count() - before
    };
    for node in ALL {
        // Now and then a leader logs an entry of its own. One for an empty key would be in every round.
        let client = &mut cluster.connect(node);
        assert_eq!((0..3).map(|_| logged_by_pops(client)).min(), Some(3));
    }
}

#[test]
fn a_waiting_client_is_counted_and_listed_as_blocked() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 2, 1]).partitions(4));
    let observer = &mut cluster.connect(2);
    let mut waiter = wait_at(&cluster.resp(2), "BLPOP a b c 0", 1);
    assert!(run(observer, "INFO clients").contains("blocked_clients:1\r"));
    assert_eq!(run(observer, "CLIENT LIST").matches(" flags=b ").count(), 1);
    assert!(run(observer, "CLIENT LIST FLAGS b").contains(" flags=b "));
    check(observer, &[("RPUSH c x", "1")]);
    assert_eq!(show(&waiter.receive()), "[c x]");
    assert!(run(observer, "INFO clients").contains("blocked_clients:0\r"));
    let _killed = wait_at(&cluster.resp(2), "XREAD BLOCK 0 STREAMS s $", 1);
    check(observer, &[("CLIENT KILL FLAGS b; CLIENT LIST FLAGS b", "1 ")]);
    assert!(run(observer, "INFO clients").contains("blocked_clients:0\r"));
}

#[test]
fn the_last_entry_is_read_with_a_plus_and_members_are_scanned_without_scores() {
    let cluster = Cluster::start(&Shape::three());
    let client = &mut cluster.connect(2);
    check(
        client,
        &[
            ("XREAD STREAMS s +; XADD s 1-0 f a; XADD s 2-0 f b", "nil 1-0 2-0"),
            ("XREAD COUNT 5 STREAMS s {s}none + +", "[[s [[2-0 [f b]]]]]"),
            ("XREAD BLOCK 0 STREAMS s +", "[[s [[2-0 [f b]]]]]"),
            ("MULTI; XADD s 3-0 f c; XREAD STREAMS s +; EXEC", "OK [3-0 [[s [[3-0 [f c]]]]]]"),
            ("EVAL return(redis.call('xread','streams','s','+')) 1 s", "[[s [[3-0 [f c]]]]]"),
            ("XDEL s 3-0; XREAD STREAMS s +", "1 nil"),
            ("ZADD z 1 a 2 b; ZSCAN z 0 NOSCORES; ZSCAN z 0 noscores MATCH b", "2 [0 [a b]] [0 [b]]"),
            ("SSCAN none 0 NOSCORES; HSCAN none 0 NOSCORES", "-ERR -ERR"),
        ],
    );
    let mut waiter = wait_at(&cluster.resp(3), "XREAD BLOCK 0 STREAMS s +", 1);
    check(client, &[("XADD s 4-0 f d", "4-0")]);
    assert_eq!(show(&waiter.receive()), "[[s [[4-0 [f d]]]]]");
}

#[test]
fn pending_entries_do_not_stop_the_producer() {
    let cluster = with_long_timeout(Shape::one());
    let client = &mut cluster.connect(1);
    // Each pending entry holds the name of its consumer.
    let deliver = format!("XADD s MAXLEN 1 * f v; XREADGROUP GROUP g {} STREAMS s >", "c".repeat(1_000_000));
    check(client, &[("XGROUP CREATE s g 0 MKSTREAM", "OK")]);
    for _ in 0..70 {
        let replies = run(client, &deliver);
        assert!(!replies.contains("-ERR"), "{replies}");
    }
    for add in [
        "MULTI; XADD s * f v; EXEC",
        "MULTI; SPOP {s}none; XADD s * f v; EXEC",
        "REQUEST.RUN s ID a DO XADD s * f v",
        "EVAL return(redis.call('xadd','s','*','f','v')) 1 s",
    ] {
        assert!(!run(client, add).contains("-ERR"), "{add}");
    }
    check(client, &[("XLEN s", "5")]);
    let claimed = ask(client, &format!("XAUTOCLAIM s g {} 0 0", "d".repeat(1_000_000)));
    assert!(show(&claimed).starts_with("[0-0 "), "only memory limits them: {claimed:?}");
}

/// The claim repeats the first key, which takes it beyond what a frame to another CPU or node holds.
#[test]
fn a_blocking_pop_of_the_largest_size_is_refused_wherever_it_enters() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 1, 1]).partitions(2));
    let keys: Vec<String> = (0..31).map(|number| format!("{{t}}{number}{}", "k".repeat(1000 << 10))).collect();
    let request: Vec<&str> = ["BLPOP"].into_iter().chain(keys.iter().map(String::as_str)).chain(["0.1"]).collect();
    let ask = |(node, cpu)| Resp::connect(&cluster.resp_of_cpu(node, cpu)).ask(&request);
    let replies = [(1, 0), (1, 1), (2, 0), (3, 0)].map(ask);
    // The leader's own CPU may refuse the long keys first.
    assert!(replies.iter().filter(|reply| reply.error().contains("for one log entry")).count() >= 3, "{replies:?}");
    (1..=3).for_each(|node| assert_eq!(run(&mut cluster.connect(node), "SET {t}k v"), "OK"));
}
