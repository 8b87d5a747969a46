//! `CACHE.EVICT` reaches every cache that has seen a row to be missing.

use quorate::client::CopyOptions;
use quorate::client::blocking::Client;

use super::*;
use crate::tracking::{changed, tracker};

const CACHE: u16 = 4;

#[test]
fn an_inserted_row_invalidates_its_cached_absence() {
    let Some(database) = Database::start() else { return };
    let mut cluster = Cluster::start(&cache_of(&database, Shape::three().partitions(4).core(&[1, 2, 3]).joiners(1)));
    cluster.node_mut(CACHE).environment.push(("QUORATE_NODE__CACHE", "user:*".to_owned()));
    cluster.node_mut(CACHE).start_with(&[]);
    until("it answers", || {
        (ask(&mut Resp::try_connect(&cluster.resp(CACHE))?, "GET user:0") == Reply::Nil).then_some(())
    });
    // Every group replicates a confirmed mark first, whichever slot it begins with.
    let marks = "SELECT count(through) FROM quorate.groups";
    until("the full copy ends", || (database.ask(marks) == [["4"]]).then_some(()));
    let mut events = cluster.connect(1);
    ask(&mut events, "SUBSCRIBE __keyspace@0__:user:2001");
    let mut trackers = Vec::from([1, 2, 3, CACHE].map(|node| tracker(&cluster, node, &[])));
    trackers.push(tracker(&cluster, 2, &["BCAST", "PREFIX", "user:"]));
    let mut locals = [1, 2, CACHE].map(|node| cluster.connect(node));
    locals.iter_mut().for_each(|local| assert_eq!(ask(local, "READONLY"), Reply::ok()));
    let mut native = Client::connect(cluster.client(3)).expect("it is up");
    native.keep_copies(CopyOptions::default());
    until("the client caches it", || {
        assert_eq!(native.get(b"user:2001").expect("it answers"), None);
        (native.copy_counts().hits > 0).then_some(())
    });
    trackers.iter_mut().chain(&mut locals).for_each(|reader| assert_eq!(ask(reader, "GET user:2001"), Reply::Nil));

    database.ask("INSERT INTO users VALUES (2001, 'ann', '')");
    let writer = &mut cluster.connect(3);
    assert_eq!(ask(writer, "CACHE.EVICT user:2001"), Reply::Int(0));
    trackers.iter_mut().for_each(|tracker| assert_eq!(tracker.receive(), changed(&["user:2001"])));
    locals.iter_mut().for_each(|local| wait_for_change(local, "GET user:2001", &Reply::bulk("ann")));
    assert_eq!(until("the client finds it", || native.get(b"user:2001").expect("it answers")), b"ann");

    assert_eq!(ask(writer, "DEL user:2001"), Reply::Int(1));
    let first = Reply::Array(["message", "__keyspace@0__:user:2001", "del"].map(Reply::bulk).into());
    assert_eq!(events.receive(), first, "no key was evicted");
}
