//! One client of the mixed pipelines, and the checks of its replies. It has no I/O, so the tests of simulated nodes use it too.
//!
//! Between its random requests it increments and reads a counter of its own. That shows a reply out of order, a write that is lost or
//! applied twice, and a write that overtakes a read.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::grammar::{Grammar, Request};
use super::{Reply, push_request};

#[derive(Debug)]
pub(super) struct Client {
    grammar: Grammar,
    rng: Rng,
    /// The hash tag that the current connection prefers, and how many pipelines it has sent.
    tag: &'static str,
    pipeline_count: u32,
    counter: Counter,
    tally: Tally,
}

impl Client {
    pub(super) fn new(seed: u64, index: u64, database: &str) -> Self {
        let mut rng = Rng::with_seed(seed << 8 | index);
        let counter = Counter { key: format!("{COUNTER_PREFIX}{index}"), last: 0, unknown_count: 0 };
        let mut grammar = grammar(rng.u64(..));
        grammar.set("database", database);
        Self { grammar, rng, tag: TAGS[0], pipeline_count: 0, counter, tally: Tally::default() }
    }

    pub(super) fn begin_connection(&mut self) {
        (self.tag, self.pipeline_count) = (TAGS[self.rng.usize(..TAGS.len())], 0);
    }

    /// Draws the next pipeline of the current connection.
    pub(super) fn next_pipeline(&mut self) -> Pipeline {
        let pipeline = match self.pipeline_count {
            0 => Pipeline { requests: self.grammar.draw("first", self.tag), is_last: false },
            1..=PIPELINES => Pipeline { requests: self.draw_steps(), is_last: false },
            _ => Pipeline::last(self.grammar.draw("last", self.tag)),
        };
        self.pipeline_count += 1;
        self.tally.flush_count +=
            pipeline.requests.iter().filter(|request| request[0].starts_with("FLUSH")).count() as u64;
        pipeline
    }

    /// Checks the replies to a pipeline, once it is answered or its connection has ended.
    pub(super) fn check(&mut self, pipeline: &Pipeline, replies: &[Reply]) {
        let is_complete = replies.get(pipeline.requests.len()..) == Some(&[Reply::bulk("end")]);
        assert!(pipeline.is_last || is_complete, "not one reply for each request: {pipeline:?} got {replies:?}");
        self.check_interrupted(pipeline, replies);
    }

    /// As [`Client::check`], but requests at the end may be unanswered, and may still take effect.
    pub(super) fn check_interrupted(&mut self, Pipeline { requests, is_last }: &Pipeline, replies: &[Reply]) {
        if *is_last {
            return replies.iter().for_each(|reply| assert_understood(requests, reply));
        }
        let unknown = Reply::Error("UNKNOWN".into());
        for (request, reply) in requests.iter().zip(replies.iter().chain(std::iter::repeat(&unknown))) {
            self.tally.record(request, reply);
            if *request == ["INCR", &self.counter.key] {
                self.tally.unknown_increments += u64::from(reply.is_error("UNKNOWN"));
                self.tally.reset_count += self.counter.record(reply);
            } else if *request == ["GET", &self.counter.key] {
                self.counter.check_read(reply);
            } else if !matches!(reply, Reply::Error(_)) && *reply != Reply::Word("QUEUED".into()) {
                self.learn(request, reply);
            }
        }
    }

    pub(super) fn into_tally(self) -> Tally {
        self.tally
    }

    fn draw_steps(&mut self) -> Vec<Request> {
        let mut requests = Vec::new();
        for _ in 0..self.rng.usize(1..=STEPS_MAX) {
            let tag = if self.rng.bool() { self.tag } else { TAGS[self.rng.usize(..TAGS.len())] };
            requests.extend(self.grammar.draw("step", tag));
            let on_counter: &[&str] = match self.rng.u8(..8) {
                0 => &["INCR"],
                1 => &["GET", "INCR"],
                _ => &[],
            };
            requests.extend(on_counter.iter().map(|&name| vec![name.to_owned(), self.counter.key.clone()]));
        }
        requests
    }

    /// Keeps what later requests refer to.
    fn learn(&mut self, request: &Request, reply: &Reply) {
        let field = |name| reply.field(name).map(Reply::text).unwrap_or_default();
        match (&*request[0], request.get(1).map(String::as_str)) {
            ("SCRIPT", Some("LOAD")) => self.grammar.set("digest", &reply.text()),
            ("REQUEST.SESSION", _) => self.grammar.set("session", &reply.text()),
            ("LEASE.GRANT", _) => self.grammar.set("token", &field("token")),
            ("FEED.READ", _) => self.grammar.set("cursor", &field("next")),
            ("VV.GET", Some(key)) if key.ends_with("}v") => self.grammar.set("context", &field("context")),
            ("PARTITION", Some("OF")) if request.len() == 4 => {
                let place: serde_json::Value = serde_json::from_str(&reply.text()).expect("it is JSON");
                let group = place["group"].as_u64().unwrap_or_else(|| panic!("no group in {place}"));
                self.grammar.set("group", &group.to_string());
                self.grammar.set("neighbor", &(group + 1).to_string());
            }
            _ => {}
        }
    }
}

#[derive(Debug)]
pub(super) struct Pipeline {
    requests: Vec<Request>,
    is_last: bool,
}

impl Pipeline {
    /// Makes a pipeline that ends its connection. Its requests need not get one reply each.
    pub(super) fn last(requests: Vec<Request>) -> Self {
        Self { requests, is_last: true }
    }

    /// Returns the requests, followed by one that marks the end.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for request in &self.requests {
            push_request(&mut bytes, &request.iter().map(String::as_str).collect::<Vec<_>>());
        }
        push_request(&mut bytes, if self.is_last { &["QUIT"] } else { &["ECHO", "end"] });
        bytes
    }

    /// Whether the next pipeline can follow. After the last one, the caller reads until the connection ends.
    pub(super) fn is_answered(&self, replies: &[Reply]) -> bool {
        !self.is_last && replies.len() > self.requests.len()
    }
}

/// Returns a reply without its attributes, or `None` if it is a push message.
pub(super) fn without_push(reply: Reply) -> Option<Reply> {
    match reply {
        Reply::Push(_) => None,
        Reply::Attributed(_, reply) => without_push(*reply),
        reply => Some(reply),
    }
}

/// Returns the grammar with a first value for everything that a client learns from replies.
pub(super) fn grammar(seed: u64) -> Grammar {
    let mut grammar = Grammar::new(seed);
    let values =
        [("session", "1"), ("token", "1"), ("cursor", "$"), ("context", ""), ("group", "0"), ("neighbor", "1")];
    values.into_iter().for_each(|(name, value)| grammar.set(name, value));
    grammar.set("digest", &"0".repeat(40));
    grammar.set("database", "0");
    grammar
}

/// Fails if a template is no valid command, or has met a bug that the node reports.
fn assert_understood(request: &impl std::fmt::Debug, reply: &Reply) {
    if let Reply::Error(error) = reply {
        let signs = ["syntax error", "wrong number of arguments", "unknown command", "unknown subcommand", "DIVERGED"];
        assert!(!signs.iter().any(|sign| error.contains(sign)), "{request:?}: {error}");
    }
}

#[derive(Debug)]
struct Counter {
    key: String,
    last: i64,
    /// Increments that may still take effect.
    unknown_count: i64,
}

impl Counter {
    /// Checks that a read has seen no later increment. A flush may explain any lower value.
    fn check_read(&self, reply: &Reply) {
        if let Reply::Bulk(_) = reply {
            let value: i64 = reply.text().parse().expect("the counter is a number");
            assert!(value <= self.last + self.unknown_count, "{self:?} was read as {value}");
        }
    }

    /// Checks the reply to an increment. Returns 1 if only a flush explains it.
    fn record(&mut self, reply: &Reply) -> u64 {
        let Reply::Int(value) = *reply else {
            assert!(matches!(reply, Reply::Error(_)), "{self:?} got {reply:?}");
            self.unknown_count += i64::from(reply.is_error("UNKNOWN"));
            return 0;
        };
        let is_next = |last: i64| (1..=1 + self.unknown_count).contains(&(value - last));
        let is_reset = !is_next(self.last);
        assert!(!is_reset || is_next(0), "{self:?} got {value}");
        // An increment that is seen to have taken effect cannot do so again. A flush may hide more of them.
        self.unknown_count -= value - 1 - if is_reset { 0 } else { self.last };
        self.last = value;
        u64::from(is_reset)
    }
}

/// What became of the requests.
#[derive(Debug, Default)]
pub(super) struct Tally {
    success_count: u64,
    /// By code.
    errors: BTreeMap<String, u64>,
    flush_count: u64,
    /// How often the counter began again; of several clients, the most.
    reset_count: u64,
    unknown_increments: u64,
}

impl Tally {
    fn record(&mut self, request: &Request, reply: &Reply) {
        assert_understood(request, reply);
        match reply {
            Reply::Error(error) => *self.errors.entry(error.split(' ').take(1).collect()).or_default() += 1,
            _ => self.success_count += 1,
        }
    }

    pub(super) fn merge(mut self, other: Self) -> Self {
        other.errors.into_iter().for_each(|(code, count)| *self.errors.entry(code).or_default() += count);
        self.success_count += other.success_count;
        self.flush_count += other.flush_count;
        self.unknown_increments += other.unknown_increments;
        self.reset_count = self.reset_count.max(other.reset_count);
        self
    }

    pub(super) fn unknown_increments(&self) -> u64 {
        self.unknown_increments
    }

    pub(super) fn reset_count(&self) -> u64 {
        self.reset_count
    }

    pub(super) fn check(&self) {
        assert!(self.reset_count <= self.flush_count, "a counter went back without a flush");
        assert!(self.success_count > self.errors.values().sum(), "most requests failed");
    }
}

pub(super) const COUNTER_PREFIX: &str = "{a}count:";
const TAGS: [&str; 3] = ["a", "b", "c"];
/// On one connection.
const PIPELINES: u32 = 10;
const STEPS_MAX: usize = 24;
