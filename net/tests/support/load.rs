//! Background writes during a fault, and the check that no acknowledged write is lost.
//!
//! Each of [`KEYS`] keys gets increasing numbers. The window is smaller than that, so no key has two writes in flight.
//! A value read afterwards must lie between the last acknowledged write and the last one sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quorate::client::polling::Client;
use quorate::client::{ClientOptions, Outcome};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};

use super::daemons::{Cluster, until};
use super::resp::{Reply, Resp};

/// A running background writer.
#[derive(Debug)]
pub(crate) struct Load {
    acknowledged: Arc<AtomicU64>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<Written>>,
}

/// The outcome of a [`Load`].
#[derive(Debug)]
pub(crate) struct Written {
    keys: Vec<Progress>,
    /// How many were acknowledged.
    pub(crate) acknowledged: u64,
    /// Refusals and unknown outcomes.
    pub(crate) problems: Vec<String>,
    /// Bytes after the number in each value.
    filler: usize,
}

/// The last writes to one key; 0 for none.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// The number sent last.
    sent: u64,
    /// The one acknowledged last.
    acknowledged: u64,
    /// The log index of that write.
    index: u64,
}

impl Load {
    /// Starts to write values of `filler` bytes and a number through the nodes that `options` name.
    pub(crate) fn start(options: ClientOptions, filler: usize) -> Self {
        Self::spawn(options, filler, true)
    }

    /// Starts to write over one connection only, so that a follower forwards the writes.
    pub(crate) fn start_forwarded(options: ClientOptions) -> Self {
        Self::spawn(options, 0, false)
    }

    fn spawn(options: ClientOptions, filler: usize, is_direct: bool) -> Self {
        let acknowledged = Arc::new(AtomicU64::new(0));
        let is_over = Arc::new(AtomicBool::new(false));
        let (counter, flag) = (Arc::clone(&acknowledged), Arc::clone(&is_over));
        let options = ClientOptions { window: WINDOW, ..options };
        let thread = thread::spawn(move || {
            let mut client = Client::connect(options).expect("the node is up");
            client.set_direct_routing(is_direct);
            write(client, filler, &counter, &flag)
        });
        Self { acknowledged, is_over, thread: Some(thread) }
    }

    /// Waits until `count` more writes are acknowledged.
    pub(crate) fn advance(&self, count: u64) {
        let target = self.acknowledged.load(Ordering::Relaxed) + count;
        until(&format!("{target} acknowledged writes"), || {
            let is_running = self.thread.as_ref().is_some_and(|thread| !thread.is_finished());
            assert!(is_running, "the load has ended before {target} writes were acknowledged");
            (self.acknowledged.load(Ordering::Relaxed) >= target).then_some(())
        });
    }

    /// Stops writing, and waits for the writes in flight.
    pub(crate) fn stop(mut self) -> Written {
        self.is_over.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("it is stopped once");
        thread.join().expect("the load does not panic")
    }

    /// Stops, and asserts that no write failed and that `nodes` hold equal replicas with every acknowledged write.
    pub(crate) fn assert_undisturbed(self, cluster: &Cluster, nodes: &[u16]) {
        let written = self.stop();
        assert_eq!(written.problems, [""; 0]);
        nodes.iter().for_each(|node| written.assert_held(cluster, *node));
        cluster.assert_equal(nodes);
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

impl Written {
    /// Reads everything back through a node.
    pub(crate) fn assert_held(&self, cluster: &Cluster, node: u16) {
        let names: Vec<String> = (0..self.keys.len()).map(key).collect();
        let replies = cluster.log_in(node).pipeline(names.iter().map(|name| vec!["GET", name]));
        self.check(&replies, u64::MAX);
    }

    /// Checks a node's own replica, which has applied the only group's log through index `applied`.
    pub(crate) fn assert_applied(&self, resp: &mut Resp, applied: u64) {
        let names: Vec<String> = (0..self.keys.len()).map(key).collect();
        let replies = resp.pipeline(names.iter().map(|name| vec!["CACHE.PEEK", name]));
        self.check(&replies, applied);
    }

    /// Returns the last entry that was acknowledged.
    pub(crate) fn last_index(&self) -> u64 {
        self.keys.iter().map(|progress| progress.index).max().expect("there are keys")
    }

    fn check(&self, replies: &[Reply], applied: u64) {
        assert!(self.acknowledged > 0, "nothing was acknowledged");
        for ((index, progress), reply) in self.keys.iter().enumerate().zip(replies) {
            let name = key(index);
            let found = match reply {
                Reply::Nil => 0,
                Reply::Bulk(value) => {
                    let text = String::from_utf8_lossy(value);
                    assert_eq!(text.len() - digits(&text).len(), self.filler, "key {name}");
                    digits(&text).parse().expect("a number")
                }
                other => panic!("key {name}: {other:?}"),
            };
            assert!(
                progress.index > applied || found >= progress.acknowledged,
                "{name} is stale: {found}, {progress:?}"
            );
            assert!(found <= progress.sent, "{name}: {found} was never written: {progress:?}");
        }
    }
}

fn write(mut client: Client, filler: usize, acknowledged: &AtomicU64, is_over: &AtomicBool) -> Written {
    let mut written = Written { keys: vec![Progress::default(); KEYS], acknowledged: 0, problems: Vec::new(), filler };
    let mut in_flight = std::collections::HashMap::new();
    let padding = ".".repeat(filler);
    let mut number = 0;
    loop {
        let is_ending = is_over.load(Ordering::Relaxed) || number >= WRITES_MAX || written.problems.len() > WINDOW;
        while !is_ending && client.outstanding() < WINDOW {
            number += 1;
            let index = usize::try_from(number % KEYS as u64).expect("below the count");
            let (name, value) = (key(index), format!("{number}{padding}"));
            let command = Command { value: value.as_bytes(), ..Command::new(Op::Set, name.as_bytes()) };
            let ticket = client.submit(&command).expect("there is room");
            in_flight.insert(ticket.0, number);
            written.keys[index].sent = number;
        }
        let count = client.poll(|completion| {
            let number: u64 = in_flight.remove(&completion.ticket.0).expect("each ends once");
            match completion.outcome {
                Outcome::Done { token, answer: Answer::Ok } => {
                    let index = usize::try_from(number % KEYS as u64).expect("below the count");
                    let progress = &mut written.keys[index];
                    (progress.acknowledged, progress.index) = (number, token.index.0);
                    written.acknowledged += 1;
                }
                other => written.problems.push(format!("{other:?}")),
            }
        });
        acknowledged.store(written.acknowledged, Ordering::Relaxed);
        if is_ending && client.outstanding() == 0 {
            return written;
        }
        if count == 0 {
            client.wait(Duration::from_millis(10));
        }
    }
}

pub(crate) fn key(index: usize) -> String {
    format!("load:{index}")
}

fn digits(text: &str) -> &str {
    text.trim_end_matches('.')
}

pub(crate) const KEYS: usize = 1_000;
const WINDOW: usize = 64;
const WRITES_MAX: u64 = 5_000_000;
