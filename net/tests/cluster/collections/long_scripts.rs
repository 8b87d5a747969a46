//! Scripts that outlast a slice.

use super::*;

fn patient(shape: Shape) -> Shape {
    shape.set_text("limits", "script_time", "60 s").set_text("limits", "request_timeout", "120 s")
}

#[test]
fn an_endless_script_delays_only_writes_of_its_partition_until_another_node_kills_it() {
    let cluster = Cluster::start(&patient(Shape::three().partitions(2)));
    let (busy, other) = (&mut cluster.connect(2), &mut cluster.connect(3));
    // The slots of `a` and `b` are 15495 and 3300.
    check(other, &[("SET a before; SET b 0", "OK OK")]);
    assert!(ask(other, "SCRIPT KILL").is_error("NOTBUSY"));
    let endless = "redis.call('set', KEYS[1], 'script') while true do end";
    // Each node kills one, so both the leader and others do.
    for (node, wrapper) in [(1, &[][..]), (2, &["REQUEST.RUN", "a", "ID", "once", "DO"][..]), (3, &[][..])] {
        busy.send(&[wrapper, &["EVAL", endless, "1", "a"][..]].concat());
        busy.send(&["APPEND", "a", ""]);
        for _ in 0..20 {
            assert!(matches!(ask(other, "EVAL return(redis.call('incr',KEYS[1])) 1 b"), Reply::Int(1..)));
            check(other, &[("GET a", "before")]);
        }
        let killer = &mut cluster.connect(node);
        until("the script is killed", || (ask(killer, "SCRIPT KILL") == Reply::ok()).then_some(()));
        assert!(busy.receive().error().contains("SCRIPT KILL"));
        assert_eq!(busy.receive(), Reply::Int(6));
    }
    check(other, &[("GET a; GET b", "before 60")]);
    cluster.assert_equal(&ALL);
}

#[test]
fn long_scripts_of_a_transaction_finish_in_order_through_a_follower() {
    let cluster = Cluster::start(&patient(Shape::leader_and_followers()));
    // Long enough to be sent to the leader only once. It deletes as a job queue does.
    let script = "for i = 1, 1000 do local job = KEYS[1] .. i \
        redis.call('hset', job, 'data', i) redis.call('del', job .. ':logs', job, job .. ':failed') \
        redis.call('incr', KEYS[1]) end return tonumber(redis.call('get', KEYS[1]))";
    let (eval, client) = (vec!["EVAL", script, "1", "{t}n"], &mut cluster.connect(2));
    let requests = [eval.clone(), vec!["MULTI"], eval.clone(), vec!["INCR", "{t}n"], eval, vec!["EXEC"]];
    let replies = client.pipeline(requests.into_iter());
    assert_eq!(replies[0], Reply::Int(1000));
    assert_eq!(replies[5], Reply::Array([2000, 2001, 3001].map(Reply::Int).into()));
    check(client, &[("DBSIZE", "1")]);
    cluster.assert_equal(&ALL);
}
