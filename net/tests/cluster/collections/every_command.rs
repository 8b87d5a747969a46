//! Every command that the node lists for collections and scripts works with each feature that concerns keys. `rules` crosses
//! the same examples with leases, `WATCH`, access rules and the memory limit.
//!
//! An example first runs plainly, which shows the keys that it changes. Each feature then gets a fresh copy of the fixture.

use std::collections::BTreeSet;
use std::fmt::Debug;

use super::examples::{self, FIXTURE, KEYS, SCRIPTS};
use super::*;
use crate::leases::field;

type Outcome = Result<(), String>;

/// An example, and the copy of the fixture on which it runs now.
struct Case<'a> {
    cluster: &'a Cluster,
    client: Resp,
    line: &'static str,
    reply: &'static str,
    tag: String,
    /// The contents of [`KEYS`] without and with the example's effect.
    before: Vec<String>,
    after: Vec<String>,
}

fn same<T: PartialEq + Debug>(got: T, expected: T) -> Outcome {
    if got == expected { Ok(()) } else { Err(format!("{got:?} instead of {expected:?}")) }
}

impl<'a> Case<'a> {
    fn new(cluster: &'a Cluster, node: u16, number: usize, (line, reply): (&'static str, &'static str)) -> Self {
        let mut client = cluster.connect(node);
        client.pipeline(SCRIPTS.iter().map(|script| vec!["SCRIPT", "LOAD", script]));
        let tag = format!("{{{number}}}");
        let mut case = Self { cluster, client, line, reply, tag, before: Vec::new(), after: Vec::new() };
        case.run(FIXTURE);
        case.before = case.contents();
        case.run(line);
        case.after = case.contents();
        case
    }

    /// Moves on to keys that were never used.
    fn retag(&mut self) {
        self.tag.insert(1, '+');
    }

    fn tagged(&self, text: &str) -> String {
        text.replace('@', &self.tag)
    }

    fn run(&mut self, script: &str) -> String {
        let script = self.tagged(script);
        run(&mut self.client, &script).replace(&self.tag, "@")
    }

    fn contents(&mut self) -> Vec<String> {
        let keys = KEYS.map(|key| self.tagged(key));
        contents(&mut self.client, &keys)
    }

    fn changed(&self) -> Vec<&'static str> {
        (0..KEYS.len()).filter(|at| self.before[*at] != self.after[*at]).map(|at| KEYS[at]).collect()
    }

    fn named(&self) -> Vec<&'static str> {
        self.line.split(' ').filter(|word| word.starts_with('@')).collect()
    }

    fn is_write(&self) -> bool {
        self.before != self.after
    }

    /// Runs `script` with the example in place of `_`; it must have the example's effect, and its reply within `frame`.
    fn succeeds(&mut self, script: &str, frame: &str) -> Outcome {
        let (got, expected) = (self.run(&script.replace('_', self.line)), frame.replace('_', self.reply));
        if !expected.split_once("...").is_some_and(|(start, _)| got.starts_with(start)) {
            same(got, expected)?;
        }
        same(&self.contents(), &self.after)
    }

    fn is_refused(&mut self, script: &str, replies: &str) -> Outcome {
        same(self.run(&script.replace('_', self.line)).as_str(), replies)?;
        same(&self.contents(), &self.before)
    }

    fn plain(&mut self) -> Outcome {
        self.succeeds("_", "_")?;
        let name = name_of(self.line);
        let info = self.run(&format!("COMMAND INFO {name}"));
        same(self.is_write(), info.contains("@write") || ["eval", "evalsha"].contains(&name.as_str()))
    }

    fn keeps_deadlines(&mut self) -> Outcome {
        self.run(&KEYS.map(|key| format!("EXPIRE {key} 1000")).join("; "));
        self.succeeds("_", "_")?;
        let inherits = self.line.starts_with("RENAME") || self.line.starts_with("COPY");
        let expected = KEYS.iter().zip(&self.after).map(|(key, held)| !held.is_empty() && (*key != "@new" || inherits));
        let expected: Vec<bool> = expected.collect();
        let lives = self.run(&KEYS.map(|key| format!("TTL {key}")).join("; "));
        same(lives.split(' ').map(|life| !life.starts_with('-')).collect(), expected)
    }

    fn treats_expired_keys_as_missing(&mut self) -> Outcome {
        self.run(&KEYS.map(|key| format!("PEXPIRE {key} 1")).join("; "));
        until("the last key expires", || (self.run("EXISTS @x") == "0").then_some(()));
        let expired = (self.run(self.line), self.contents());
        self.retag();
        same(expired, (self.run(self.line), self.contents()))
    }

    fn transaction(&mut self) -> Outcome {
        self.succeeds("WATCH @text; MULTI; _; EXEC", "OK OK [_]")
    }

    fn aborted_transaction(&mut self) -> Outcome {
        self.is_refused("WATCH @text; SET @text v; MULTI; _; EXEC", "OK OK OK nil")
    }

    fn request_id(&mut self) -> Outcome {
        match (self.is_write(), self.line.starts_with('B') && !self.line.starts_with("BIT")) {
            (false, _) => Ok(()),
            (true, true) => self.is_refused("REQUEST.RUN @ ID once DO _", "-ERR"),
            (true, false) => self.succeeds("REQUEST.RUN @ ID once DO _; REQUEST.RUN @ ID once DO _", "_ _"),
        }
    }

    /// A read is tracked, and a write invalidates.
    fn tracking(&mut self) -> Outcome {
        let mut tracker = self.cluster.connect(3);
        tracker.pipeline(SCRIPTS.iter().map(|script| vec!["SCRIPT", "LOAD", script]));
        run(&mut tracker, "HELLO 3; CLIENT TRACKING ON");
        let keys = if self.is_write() { self.changed() } else { self.named() };
        let (read, write) = if self.is_write() {
            (format!("EXISTS {}", keys.join(" ")), self.line.to_owned())
        } else {
            (self.line.to_owned(), format!("MSET {} v", keys.join(" v ")))
        };
        run(&mut tracker, &self.tagged(&format!("{read}; GET @end")));
        self.run(&format!("{write}; SET @end 1"));
        let mut invalidated = BTreeSet::new();
        while !invalidated.remove("@end") {
            let Reply::Push(message) = tracker.receive() else { return Err("no invalidation".to_owned()) };
            invalidated.extend(items(&message[1]).iter().map(|key| show(key).replace(&self.tag, "@")));
        }
        same(invalidated, keys.into_iter().map(str::to_owned).collect())
    }

    fn changes(&mut self) -> Outcome {
        let cursor = show(&items(&ask(&mut self.client, "FEED.READ $"))[1]);
        let next = (self.cluster.status(1).groups[0].commit + 1).to_string();
        self.succeeds("_", "_")?;
        let expected: BTreeSet<String> = self.changed().iter().map(|key| self.tagged(key)).collect();
        let feed = self.client.ask(&["FEED.READ", &cursor, "PREFIX", &self.tag]);
        let keys = items(&items(&feed)[3]).iter().map(|event| show(&field(event, "key")));
        same(&keys.collect(), &expected)?;
        let stream = self.cluster.connect(1).ask(&["XRANGE", &self.tagged("log:0:@"), &next, "+"]);
        same(items(&stream).iter().map(|entry| show(&field(&items(entry)[1], "key"))).collect(), expected)
    }
}

fn name_of(line: &str) -> String {
    let word_count = if line.starts_with("XGROUP") || line.starts_with("XINFO") { 2 } else { 1 };
    line.split(' ').take(word_count).collect::<Vec<_>>().join("|").to_lowercase()
}

fn assert_all_have_examples(client: &mut Resp) {
    let mut names: BTreeSet<String> = ["rename", "renamenx", "copy", "msetnx"].map(str::to_owned).into();
    for category in ["set", "sortedset", "list", "stream", "bitmap", "hyperloglog", "scripting"] {
        names.extend(items(&client.ask(&["COMMAND", "LIST", "FILTERBY", "ACLCAT", category])).iter().map(show));
    }
    // These name no key.
    names.retain(|name| {
        !["xgroup", "xinfo"].contains(&&**name) && !name.ends_with("|help") && !name.starts_with("script")
    });
    let covered: BTreeSet<String> = examples::all().map(|(line, _)| name_of(line)).collect();
    assert_eq!(names.symmetric_difference(&covered).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn works_with_expiry_transactions_request_ids_tracking_and_change_feeds() {
    // The log of group 0 must have the changes of every example.
    let cluster = Cluster::start(&Shape::three().partitions(1));
    assert_all_have_examples(&mut cluster.connect(2));
    let mut wrong = Vec::new();
    for (number, example) in examples::all().enumerate() {
        let mut case = Case::new(&cluster, 2, number, example);
        for (feature, check) in [
            ("plain", Case::plain as fn(&mut _) -> Outcome),
            ("deadlines", Case::keeps_deadlines),
            ("expiry", Case::treats_expired_keys_as_missing),
            ("transaction", Case::transaction),
            ("aborted transaction", Case::aborted_transaction),
            ("request id", Case::request_id),
            ("tracking", Case::tracking),
            ("changes", Case::changes),
        ] {
            case.retag();
            case.run(FIXTURE);
            wrong.extend(check(&mut case).err().map(|why| format!("{feature}: {}: {why}", case.line)));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
    cluster.assert_equal(&ALL);
}
