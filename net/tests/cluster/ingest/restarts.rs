//! Numbered messages are counted exactly across restarts of the broker, of ingest, and of both together.

use nix::sys::signal::Signal;

use super::processes::{Ingest, Server};
use super::sources::create_user;
use super::{commands, get, set};
use crate::daemons::{Cluster, Shape};
use crate::resp::Reply;

pub(super) const COUNT: u64 = 30_000;

/// Starts a reader that counts each message in the key named by its field `n`.
pub(super) fn counting(cluster: &Cluster, arguments: &str) -> Ingest {
    commands::start(&cluster.native(1), &format!("ingest {arguments}"), &["INCR count:{n}"])
}

impl Ingest {
    pub(super) fn wait_for_count(&mut self, cluster: &Cluster, number: u64) {
        let key = format!("count:{number}");
        self.wait_for(&key, |_| get(cluster, &key).is_some());
    }

    /// Stops a reader at the message `last`, and asserts that each message through that one was counted once.
    #[track_caller]
    pub(super) fn has_counted(mut self, cluster: &Cluster, last: u64, texts: &[&str]) {
        self.wait_for_count(cluster, last);
        self.stop().exits(0, texts);
        assert_counted(cluster, last);
    }
}

#[track_caller]
pub(super) fn assert_counted(cluster: &Cluster, last: u64) {
    let (keys, mut resp) = (Vec::from_iter((1..=last + 1).map(|number| format!("count:{number}"))), cluster.connect(1));
    let counts = keys.chunks(1_000).flat_map(|keys| resp.pipeline(keys.iter().map(|key| vec!["GET", key.as_str()])));
    let wrong: Vec<u64> = (1..).zip(counts).filter(|(_, count)| *count != Reply::bulk("1")).map(|(n, _)| n).collect();
    assert!(wrong == [last + 1], "{} were not counted once, from {:?}", wrong.len(), wrong.first());
}

/// Reads most of [`COUNT`] messages, and returns the last reader. `end` stops or kills the broker.
pub(super) fn count_through_restarts(
    cluster: &Cluster,
    server: &mut Server,
    arguments: &str,
    end: fn(&mut Server),
) -> Ingest {
    let mut ingest = counting(cluster, arguments);
    for part in 1..=6 {
        ingest.wait_for_count(cluster, COUNT * part / 7);
        // Both restart first, then the broker, then ingest.
        let (ends_broker, ends_ingest) = (part % 3 != 0, part % 3 != 2);
        if ends_broker {
            end(server);
        }
        let running = if ends_ingest {
            ingest.signal(Signal::SIGKILL);
            let (_, output) = ingest.end();
            assert!(!output.lines().any(|line| line.starts_with("error:")), "{output}");
            None
        } else {
            Some(ingest)
        };
        if ends_broker {
            server.restart();
        }
        ingest = running.unwrap_or_else(|| counting(cluster, arguments));
    }
    ingest
}

/// Reads a feed under its default name, and then with one more command. `publish` sends the message with a number.
pub(super) fn assert_not_read_again(cluster: &Cluster, origin: &str, publish: impl Fn(u64)) {
    let start = |arguments: &str| {
        commands::start(&cluster.native(1), &format!("ingest {arguments}"), &["INCR count:{n}", "INCR t"])
    };
    let first = counting(cluster, origin);
    publish(1);
    first.has_counted(cluster, 1, &["errors: 0"]);
    let output = start(origin).exits(1, &["read with other templates"]);
    let source = output.split(' ').find(|word| word.starts_with("quorate-")).expect("the error names the source");
    let login = create_user(cluster, "ann");
    counting(cluster, &format!("{origin} {login}")).exits(1, &["another user has read this feed"]);
    let resumed = start(&format!("{origin} --source {source}"));
    publish(2);
    resumed.has_counted(cluster, 2, &["errors: 0"]);
    assert_eq!(get(cluster, "t"), Some(1));
}

#[test]
fn standard_input_is_counted_exactly_across_restarts() {
    let cluster = Cluster::start(&Shape::one());
    let start = || counting(&cluster, "- --source s --sequence @line");
    let lines = |count| (1..=count).map(|number| set("a", number)).collect::<String>();
    let mut first = start();
    first.write(lines(COUNT / 3));
    first.wait_for_count(&cluster, COUNT / 4);
    drop(first);
    start().input(lines(COUNT)).exits(0, &["errors: 0"]);
    assert_counted(&cluster, COUNT);
}
