//! The workload of [`COLLECTION_SEEDS`]: workers push, move and pop unique elements, append to a stream and run scripts, through
//! the [router](crate::testing::sim::routing) of any node. Some leave while they are blocked.
//!
//! They check that
//! - an element ends up stored or delivered, once. It may be lost only with a pop whose own node has stopped;
//! - the ids of a stream rise with the log, whatever the clocks say, and it counts each append once;
//! - a blocked `XREAD` from `$` gets only entries after those that were acknowledged before it was sent;
//! - a script with a request id runs once, no two see the same count, and none sees the writes of an aborted one.
//!
//! The judge compares digests meanwhile, which covers replicas that apply all this during a snapshot of several pages.

use core::ops::Range;
use std::collections::BTreeSet;

use fastrand::Rng;

use super::sketches::{self, Sketches};
use crate::base::ids::{LogIndex, NodeId};
use crate::group::Level;
use crate::machine::answer::typed::{Token, Tokens};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::Command;
use crate::machine::extension::Encoded;
use crate::shard::Chain;
use crate::testing::collections::{Counting, command, texts, with_id};
use crate::testing::sim::names::Names;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::routing::{Operation, Outcome};
use crate::testing::sim::{Event, Sim};
use crate::util::flat::FlatMap;

/// The seeds whose clients use collections, scripts and blocking pops, if there is a consistent core.
pub const COLLECTION_SEEDS: Range<u64> = 13_000_000..14_000_000;

pub(in crate::testing::sim) const SOMETIMES: [&str; 4] = [DELIVERED, READ, LEFT, REPEATED];
const DELIVERED: &str = "a blocking pop got an element";
const READ: &str = "a blocked XREAD got an entry";
const LEFT: &str = "a blocked client left";
const REPEATED: &str = "a script was sent again";

/// The number of the first worker among the router's clients.
pub(in crate::testing::sim) const FIRST_WORKER: usize = 100;
/// The first two share a slot, and a snapshot copies that slot's other keys between them.
const LISTS: [&str; 3] = ["{q}a", "{q}z", "{r}z"];

impl Plan {
    pub(in crate::testing::sim) fn add_workers(&mut self, rng: &mut Rng) {
        self.workers = rng.usize(2..=4);
        self.allow_bursts();
        self.make_room();
    }
}

#[derive(Debug)]
pub(in crate::testing::sim) struct Workers {
    rng: Rng,
    names: Names,
    workers: Vec<Worker>,
    next_number: u64,
    pushed: BTreeSet<String>,
    delivered: BTreeSet<String>,
    /// The processes at which a pop has got no element although it may have taken one; `None` if its outcome is unknown.
    doubtful_pops: Vec<Option<Process>>,
    ids: FlatMap<LogIndex, Vec<u64>>,
    /// The appends that were sent and not refused.
    append_count: usize,
    /// The request id of the script that has returned each count, and the reverse.
    counts: FlatMap<i64, u64>,
    scripts: FlatMap<u64, i64>,
    sketches: Option<Sketches>,
}

/// A node, and the nonce of its process.
type Process = (NodeId, u64);

#[derive(Debug, Default)]
struct Worker {
    process: Option<Process>,
    pending: FlatMap<u64, Pending>,
    last_script: Option<u64>,
}

#[derive(Debug)]
enum Pending {
    Push(String),
    Pop {
        leaves: bool,
    },
    Append,
    /// With the last id that had been acknowledged.
    Read(Vec<u64>),
    Count(u64),
    Sketch(sketches::Write),
    /// Its source may be missing.
    Share,
    Other,
    /// It was sent before an accepted loss.
    Void,
}

impl Workers {
    pub(in crate::testing::sim) fn new(count: usize, names: Names, rng: Rng) -> Self {
        let (pushed, delivered, doubtful_pops, ids, counts, scripts) = Default::default();
        let workers = (0..count).map(|_| Worker::default()).collect();
        Self {
            rng,
            names,
            workers,
            next_number: 0,
            pushed,
            delivered,
            doubtful_pops,
            ids,
            append_count: 0,
            counts,
            scripts,
            sketches: None,
        }
    }

    pub(in crate::testing::sim) fn with_sketches(self, has_sketches: bool, chunk_bytes: usize) -> Self {
        Self { sketches: has_sketches.then(|| Sketches::new(chunk_bytes)), ..self }
    }

    /// Switches to new keys.
    pub(in crate::testing::sim) fn begin_era(&mut self, names: Names) {
        let mut workers = core::mem::take(&mut self.workers);
        for worker in &mut workers {
            worker.pending.values_mut().for_each(|pending| *pending = Pending::Void);
            worker.last_script = None;
        }
        let fresh = Self::new(0, names, self.rng.fork());
        let sketches = self.sketches.as_ref().map(Sketches::renewed);
        *self = Self { workers, sketches, next_number: self.next_number, ..fresh };
    }

    pub(in crate::testing::sim) fn is_idle(&self) -> bool {
        self.workers.iter().all(|worker| worker.pending.is_empty())
    }

    fn draw(&mut self, worker: usize, now: u64, may_block: bool) -> Operation {
        self.next_number += 1;
        let (Worker { pending, last_script, .. }, rng, number) =
            (&mut self.workers[worker], &mut self.rng, self.next_number);
        let (names, padding) = (self.names, "-".repeat(rng.usize(..120)));
        let (line, counter) = (|line: &str| named(names, line).as_bytes().to_vec(), names.key("{q}count"));
        let (mut later_parts, mut leaves_after_ns) = (Vec::new(), None);
        let sketched = self.sketches.as_mut().filter(|_| rng.u8(..4) == 0).map(|sketches| sketches.draw(rng));
        let (bytes, kind) = match rng.u8(..16) {
            _ if let Some((text, write)) = &sketched => (line(text), write.map_or(Pending::Other, Pending::Sketch)),
            _ if number.is_multiple_of(8) => (line(&draw_shared(rng)), Pending::Share),
            0..4 => {
                let element = format!("{number}{padding}");
                (line(&format!("rpush {} {element}", LISTS[rng.usize(..3)])), Pending::Push(element))
            }
            4 | 5 => {
                let from = rng.usize(..2);
                (line(&format!("lmove {} {} left right", LISTS[from], LISTS[1 - from])), Pending::Other)
            }
            6 | 7 => {
                // The clocks of successive leaders differ. Without a time, the shard stamps it, as for a real client.
                let time = Some(rng.u64(1..50 * MS)).filter(|skew| skew % 2 == 1).map_or(0, |skew| now + skew);
                let (add, mut bytes) = (named(names, &format!("xadd {{q}}s maxlen ~ 40 * f v{padding}")), Vec::new());
                Command { time: time.cast_signed(), ..add.command() }.encode_into(&mut bytes);
                self.append_count += 1;
                (bytes, Pending::Append)
            }
            8 => (line(&format!("zadd {{q}}m {} {}{padding}", rng.u8(..9), rng.u8(..9))), Pending::Other),
            9 => (
                line(["zpopmin {q}m", "zremrangebyscore {q}m 3 3", "zrangestore {q}n {q}m 0 20"][rng.usize(..3)]),
                Pending::Other,
            ),
            10 => ([Counting::Abort, Counting::Read][rng.usize(..2)].of(&counter).as_bytes().to_vec(), Pending::Other),
            12.. if may_block && number.is_multiple_of(5) => {
                let read = line(&format!("xread block {} streams {{q}}s $", rng.u8(1..30)));
                (read, Pending::Read(self.ids.values().last().cloned().unwrap_or_default()))
            }
            12.. if may_block => {
                let timeout = f64::from(rng.u8(1..30)) / 1000.0;
                later_parts.push(line(&format!("blpop {} {timeout}", LISTS[2])));
                leaves_after_ns = (rng.u8(..4) == 0).then(|| rng.u64(..5 * MS));
                (
                    line(&format!("blpop {} {} {timeout}", LISTS[0], LISTS[1])),
                    Pending::Pop { leaves: leaves_after_ns.is_some() },
                )
            }
            _ => {
                let id = *last_script.insert(last_script.filter(|_| rng.u8(..3) == 0).unwrap_or(number));
                (with_id(&Counting::Add.of(&counter), &id.to_string()), Pending::Count(id))
            }
        };
        pending.insert(number, kind);
        let (client, level) = (FIRST_WORKER + worker, Level::Commit);
        Operation {
            client,
            sequence: number,
            bytes,
            level,
            chain: Chain::NONE,
            is_tracked: false,
            is_ordered: false,
            later_parts,
            leaves_after_ns,
        }
    }

    /// Judges an outcome, and returns which of [`SOMETIMES`] has happened.
    pub(in crate::testing::sim) fn receive(
        &mut self,
        client: usize,
        sequence: u64,
        outcome: &Outcome,
    ) -> Option<&'static str> {
        let worker = &mut self.workers[client - FIRST_WORKER];
        let pending = worker.pending.remove(&sequence).expect("an outcome has a request");
        let Outcome::Done(at, answer) = outcome else {
            let is_doubtful = matches!(pending, Pending::Pop { .. }) && !outcome.response().is_refusal();
            self.doubtful_pops.extend(is_doubtful.then_some(None));
            self.append_count -= usize::from(matches!(pending, Pending::Append) && outcome.response().is_refusal());
            return None;
        };
        match (pending, Answer::read(answer).map(|(answer, _)| answer)) {
            (Pending::Void | Pending::Share, _) => {}
            (Pending::Push(element), Some(Answer::Int(_))) => _ = self.pushed.insert(element),
            (Pending::Pop { .. }, _) if let Some(element) = texts(answer).pop() => {
                assert!(self.delivered.insert(element), "{:?} is delivered twice", texts(answer));
                return Some(DELIVERED);
            }
            (Pending::Pop { leaves }, Some(Answer::Array { .. })) => {
                self.doubtful_pops.extend(leaves.then_some(worker.process));
                return leaves.then_some(LEFT);
            }
            (Pending::Append, Some(Answer::Bulk(_))) => {
                self.ids.insert(at.id.index, halves_of(&texts(answer)[0]));
            }
            (Pending::Read(last), Some(answered)) if !matches!(answered, Answer::Error(_)) => {
                // The name of the stream comes first, and each entry has its id and one field.
                let ids: Vec<_> = texts(answer).iter().skip(1).step_by(3).map(|id| halves_of(id)).collect();
                assert!([&last].into_iter().chain(&ids).is_sorted_by(|a, b| a < b), "{ids:?} is read after {last:?}");
                return ids.first().map(|_| READ);
            }
            (Pending::Count(id), Some(Answer::Int(count @ ..1_000_000))) => {
                assert_eq!(*self.counts.entry(count).or_insert(id), id, "two scripts have counted to {count}");
                let before = self.scripts.insert(id, count);
                assert!(before.is_none_or(|before| before == count), "script {id} has run twice");
                return before.map(|_| REPEATED);
            }
            (Pending::Sketch(write), Some(Answer::Int(reply))) => {
                self.sketches.as_mut().expect("it has drawn the write").record(write, reply);
                return Some(sketches::WRITTEN);
            }
            (Pending::Other, Some(answer)) if !matches!(answer, Answer::Error(text) if text != b"ERR aborted") => {}
            (pending, answer) => panic!("{pending:?} was answered {answer:?}"),
        }
        None
    }
}

fn halves_of(id: &str) -> Vec<u64> {
    id.split('-').filter_map(|half| half.parse().ok()).collect()
}

/// Draws a write to sorted sets that, with both their members, are large enough to be renamed and copied by sharing pages.
fn draw_shared(rng: &mut Rng) -> String {
    let [from, to] = [(); 2].map(|()| ["{q}b", "{q}p", "{q}y"][rng.usize(..3)]);
    match rng.u8(..5) {
        0 | 1 => format!("zadd {to} {} {}{}", rng.u8(..), rng.u8(..2), "-".repeat(2100)),
        2 => format!("rename {from} {to}"),
        _ => format!("copy {from} {to} replace"),
    }
}

/// Encodes a command whose keys are the arguments with a hash tag.
fn named(names: Names, line: &str) -> Encoded {
    let words = line.split(' ').map(|word| if word.starts_with('{') { names.key(word) } else { word.to_owned() });
    command(&words.collect::<Vec<_>>().join(" "))
}

impl Sim {
    /// Has a worker send its next burst, or connect to another node if its own has stopped.
    pub(in crate::testing::sim) fn work(&mut self, index: usize) {
        let up = |id: NodeId| self.nodes[&id].engine().map(|_| (id, self.nodes[&id].nonce));
        let Workers { workers, rng, doubtful_pops, .. } = &mut self.workers;
        let (worker, pause, len) = (&mut workers[index], rng.u64(..4 * MS), rng.usize(1..=4));
        match worker.process.filter(|process| up(process.0) == Some(*process)) {
            Some((node, _)) if worker.pending.is_empty() && !self.is_healed => {
                let operations = (1..=len).map(|nth| self.workers.draw(index, self.now, nth == len)).collect();
                self.deliver(node, Inbound::Operations(operations));
            }
            Some(_) => {}
            None => {
                let lost = core::mem::take(&mut worker.pending).into_values();
                doubtful_pops.extend(lost.filter(|pending| matches!(pending, Pending::Pop { .. })).map(|_| None));
                worker.process = up(NodeId(rng.u16(1..=self.plan.nodes)));
            }
        }
        if !self.is_healed || !self.workers.is_idle() {
            self.schedule(self.now + pause, Event::Worker(index));
        }
    }

    /// Whether all requests have ended, so that every element popped for a departed client is back.
    pub(in crate::testing::sim) fn are_workers_settled(&self) -> bool {
        let mut shards = self.nodes.values().flat_map(|node| &node.shard);
        self.plan.workers == 0 || (self.workers.is_idle() && shards.all(|shard| shard.in_flight_len() == 0))
    }

    pub(in crate::testing::sim) fn check_workers(&self) {
        let Workers { pushed, delivered, doubtful_pops, ids, .. } = &self.workers;
        assert!(ids.values().is_sorted_by(|one, next| one < next), "a stream's id has gone back: {ids:?}");
        if self.plan.workers > 0 {
            self.check_appends();
        }
        let mut found = delivered.clone();
        for key in LISTS.into_iter().filter(|_| self.plan.workers > 0).map(|name| self.workers.names.key(name)) {
            for element in texts(&self.peek_at_leader(&key, &command(&format!("lrange {key} 0 -1")))) {
                assert!(found.insert(element.clone()), "{element} is stored, and also delivered or stored elsewhere");
            }
        }
        let may_lose =
            |process: &&Option<Process>| process.is_none_or(|(node, nonce)| self.nodes[&node].nonce != nonce);
        let (lost, excused) =
            (pushed.difference(&found).collect::<Vec<_>>(), doubtful_pops.iter().filter(may_lose).count());
        assert!(lost.len() <= excused, "{lost:?} are lost, and only {excused} pops are in doubt");
        if let Some(sketches) = self.workers.sketches.as_ref().filter(|_| self.plan.workers > 0) {
            let names = self.workers.names;
            sketches.check(|line| match Answer::read(&self.peek_at_leader(&names.key("{q}"), &named(names, line))) {
                Some((Answer::Int(number), _)) => number,
                other => panic!("{line} was answered {other:?}"),
            });
        }
    }

    /// The stream is trimmed, so only its count of added entries shows a lost or repeated append.
    fn check_appends(&self) {
        let (key, answered, sent) = (self.workers.names.key("{q}s"), self.workers.ids.len(), self.workers.append_count);
        let info = self.peek_at_leader(&key, &command(&format!("xinfo|stream {key}")));
        let name = Token::Plain(Answer::Bulk(b"entries-added"));
        let field = Tokens::of(&info).into_iter().flatten().skip_while(|token| *token != name).nth(1);
        let added = if let Some(Token::Plain(Answer::Int(added))) = field { added } else { 0 };
        assert!(
            usize::try_from(added).is_ok_and(|added| (answered..=sent).contains(&added)),
            "a stream has had {added} appends, but {answered} were answered and at most {sent} have run"
        );
    }

    /// Runs a read at the leader of the key's slot.
    pub(super) fn peek_at_leader(&self, key: &str, read: &Encoded) -> Vec<u8> {
        let (group, mut answer) = (self.owner_of(key.as_bytes()), Vec::new());
        let engine = self.nodes[&self.leader_of(group)].engine().expect("all nodes are up");
        engine.peek(group, &read.command(), &mut AnswerSink::into(&mut answer));
        answer
    }
}
