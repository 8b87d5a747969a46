//! Blocking pops and stream reads.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use super::*;
use crate::resp::push_request;

/// Sends a command that blocks, and returns once the node has read it.
fn block(address: &str, line: &str) -> Resp {
    let (mut client, mut bytes) = (Resp::connect(address), Vec::new());
    // Both arrive in one packet, so the node reads the second before it answers the first.
    push_request(&mut bytes, &["CLIENT", "SETNAME", "waiter"]);
    push_request(&mut bytes, &line.split(' ').collect::<Vec<_>>());
    client.send_bytes(&bytes);
    assert_eq!(client.receive(), Reply::ok());
    // This read follows the command to the leader.
    run(&mut Resp::connect(address), "DBSIZE");
    client
}

#[test]
fn waiters_in_one_partition() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    a_read_of_new_entries_skips_the_old_ones(&cluster);
    a_client_that_leaves_takes_no_element(&cluster);
}

#[test]
fn waiters_in_several_partitions() {
    let cluster = Cluster::start(&Shape::three().partitions(4).cpus(&[2, 2, 1]));
    commands_behind_a_blocked_one_wait_for_it(&cluster);
    a_waiter_on_several_slots_takes_one_element(&cluster);
}

#[test]
fn each_blocking_command_is_woken_at_every_node_of_five() {
    let cluster = Cluster::start(&Shape::five());
    let writer = &mut cluster.connect(1);
    for node in 1..=5 {
        for (blocking, write, reply) in [
            ("BLPOP a b @l c 0", "RPUSH @l 1", "[@l 1]"),
            ("BRPOP @l a 0", "RPUSH @other 1; RENAME @other @l", "[@l 1]"),
            ("BLMOVE @l @moved LEFT LEFT 0", "MULTI; RPUSH @l 1; DEL @l; RPUSH @l 2; EXEC", "2"),
            ("BRPOPLPUSH @l @moved 0", "EVAL redis.call('rpush',KEYS[1],3) 1 @l", "3"),
            ("BLMPOP 0 2 @none @l LEFT COUNT 5", "RPUSH @l 1 2", "[@l [1 2]]"),
            ("BZPOPMIN a @z b 0", "ZADD @z 1.5 m", "[@z m 1.5]"),
            ("BZPOPMAX @z 0", "SADD @s m; ZUNIONSTORE @z 1 @s", "[@z m 1]"),
            ("BZMPOP 0 1 @z MAX COUNT 2", "ZADD @z 1 m 2 n", "[@z [[n 2] [m 1]]]"),
            ("XREAD BLOCK 0 STREAMS @x 0", "XADD @x 1-0 f a; XGROUP CREATE @x g 2-0", "[[@x [[1-0 [f a]]]]]"),
            ("XREAD BLOCK 0 STREAMS @none @x 0 1-0", "XADD @x 2-0 f b", "[[@x [[2-0 [f b]]]]]"),
            ("XREADGROUP GROUP g ann BLOCK 0 STREAMS @x >", "XADD @x 3-0 f c", "[[@x [[3-0 [f c]]]]]"),
            ("XREADGROUP GROUP g ann BLOCK 0 STREAMS @x >", "XGROUP DESTROY @x g", "-NOGROUP"),
        ] {
            let tagged = |text: &str| text.replace('@', &format!("{{{node}}}"));
            let mut waiter = block(&cluster.resp_of_cpu(node, node % 2), &tagged(blocking));
            run(writer, &tagged(write));
            assert_eq!(show(&waiter.receive()), tagged(reply), "{blocking}");
        }
    }
}

fn a_read_of_new_entries_skips_the_old_ones(cluster: &Cluster) {
    let writer = &mut cluster.connect(1);
    run(writer, "XADD {x}s * f old");
    let mut waiter = block(&cluster.resp(2), "XREAD COUNT 1 BLOCK 0 STREAMS {x}none {x}s $ $");
    // The leader resolves `$`, and a write of another client may reach it first.
    let reply = thread::scope(|scope| {
        let reader = scope.spawn(|| show(&waiter.receive()));
        while !reader.is_finished() {
            run(writer, "XADD {x}s MAXLEN 1000 * f new");
        }
        reader.join().expect("the read succeeds")
    });
    assert!(reply.contains("[f new]"), "{reply}");
}

fn a_waiter_on_several_slots_takes_one_element(cluster: &Cluster) {
    let writer = &mut cluster.connect(3);
    check(writer, &[("RPUSH c 1; RPUSH b 2; BLPOP a b c 0; BLPOP a b c 0", "1 1 [b 2] [c 1]")]);
    for _ in 0..20 {
        let mut waiter = block(&cluster.resp_of_cpu(2, 0), "BLPOP a b c 0");
        run(writer, "RPUSH a 1; RPUSH b 1; RPUSH c 1");
        let taken = show(&items(&waiter.receive())[0]);
        assert_eq!(run(writer, &format!("EXISTS {taken}; DEL a b c")), "0 2");
    }
}

/// All clients leave together, because a node takes seconds to notice an EOF behind an unread request.
fn a_client_that_leaves_takes_no_element(cluster: &Cluster) {
    let rows = [
        ("BLPOP @l", "RPUSH @l a b", "LRANGE @l 0 -1", "[a b]"),
        ("BZPOPMIN @z", "ZADD @z 1 a", "ZRANGE @z 0 -1 WITHSCORES", "[a 1]"),
    ];
    let tagged = |line: &str, node: u16| line.replace('@', &format!("{{{node}}}"));
    for node in [1, 2] {
        for (pop, ..) in rows {
            block(&cluster.resp(node), &format!("{} 0", tagged(pop, node))).send(&["PING"]);
        }
    }
    for node in [1, 2] {
        let (writer, observer) = (&mut cluster.connect(3), &mut cluster.connect(node));
        until("the node sees them leave", || (!run(observer, "CLIENT LIST").contains("name=waiter")).then_some(()));
        for (pop, write, read, left) in rows {
            run(writer, &tagged(write, node));
            // Gives a wrong pop the time to happen.
            run(observer, &format!("{}none 0.05", tagged(pop, node)));
            until("the elements are there", || (run(writer, &tagged(read, node)) == left).then_some(()));
        }
    }
}

fn commands_behind_a_blocked_one_wait_for_it(cluster: &Cluster) {
    let (writer, mut waiter) = (&mut cluster.connect(1), block(&cluster.resp(2), "BLPOP q 0"));
    for request in [&["RPUSH", "q", "own"][..], &["INCR", "behind"], &["BLPOP", "q", "0"], &["PING"]] {
        waiter.send(request);
    }
    check(&mut cluster.connect(2), &[("BLPOP none 0.05; EXISTS q behind", "nil 0")]);
    check(writer, &[("RPUSH q first", "1")]);
    assert_eq!([(); 5].map(|()| show(&waiter.receive())), ["[q first]", "1", "1", "[q own]", "PONG"]);
}

/// Pops until it gets `end`, and returns the other elements.
fn consume(mut client: Resp, count: &AtomicUsize) -> Vec<usize> {
    let mut taken = Vec::new();
    loop {
        match client.ask(&["BLPOP", "q", "0"]) {
            Reply::Array(popped) if popped[1] == Reply::bulk("end") => return taken,
            Reply::Array(popped) => taken.push(show(&popped[1]).parse().expect("a number")),
            other => panic!("{other:?}"),
        }
        count.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn every_element_is_delivered_once_across_a_leader_kill() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().core(&ALL));
    let (count, is_over) = (&AtomicUsize::new(0), &AtomicBool::new(false));
    let leader = cluster.status(1).groups[0].leader;
    let [first, second] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let (mut producer, clients) =
        (cluster.connect(first), [first, first, second, second].map(|node| cluster.connect(node)));
    let produce = move || {
        let mut push = |id: String, elements: &str| {
            let line = format!("REQUEST.RUN q ID {id} DO RPUSH q {elements}");
            until("a push", || matches!(ask(&mut producer, &line), Reply::Int(_)).then_some(()));
        };
        let batches = (0..20_000).take_while(|_| !is_over.load(Ordering::Relaxed));
        let pushed =
            batches.inspect(|batch| push(batch.to_string(), &format!("{} {}", 2 * batch, 2 * batch + 1))).count();
        push("end".to_owned(), "end end end end");
        2 * pushed
    };
    thread::scope(|scope| {
        let (consumers, producer) =
            (clients.map(|client| scope.spawn(|| consume(client, count))), scope.spawn(produce));
        let advance = || {
            let goal = count.load(Ordering::Relaxed) + 500;
            until("elements are delivered", || (count.load(Ordering::Relaxed) >= goal).then_some(()));
        };
        advance();
        cluster.node_mut(leader).kill();
        advance();
        is_over.store(true, Ordering::Relaxed);
        let mut taken = consumers.map(|consumer| consumer.join().unwrap()).concat();
        taken.sort_unstable();
        assert_eq!(taken, (0..producer.join().unwrap()).collect::<Vec<_>>());
    });
    cluster.assert_equal(&[first, second]);
}
