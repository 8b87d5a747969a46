//! Every command that the node lists for collections and scripts works with each feature that concerns keys.
//!
//! An example first runs plainly, which shows the keys that it changes. Each feature then gets a fresh copy of the fixture.

use std::collections::BTreeSet;
use std::fmt::Debug;

use super::examples::{self, FIXTURE, KEYS, SCRIPTS};
use super::*;
use crate::leases::{field, granted};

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
        let mut watchers = Vec::new();
        for key in self.named() {
            let mut watcher = self.cluster.connect(3);
            watcher.ask(&["WATCH", &self.tagged(key)]);
            watchers.push((key, watcher));
        }
        self.succeeds("WATCH @text; MULTI; _; EXEC", "OK OK [_]")?;
        // The watch of a missing key may abort without a change.
        watchers.retain(|(key, _)| *key != "@new" || self.is_write());
        // As in Valkey, the bookkeeping of a stream ends no watch.
        let names = ["XACK", "XAUTOCLAIM", "XCLAIM", "XGROUP", "XREADGROUP", "XSETID"];
        let is_watched = !names.iter().any(|name| self.line.starts_with(name));
        watchers.iter_mut().try_for_each(|(key, watcher)| {
            let is_aborted = run(watcher, &self.tagged("MULTI; EXISTS @text; EXEC")) == "OK nil";
            same((*key, is_aborted), (*key, is_watched && self.changed().contains(key)))
        })
    }

    fn aborted_transaction(&mut self) -> Outcome {
        self.is_refused("WATCH @text; SET @text v; MULTI; _; EXEC", "OK OK OK nil")
    }

    fn fencing(&mut self) -> Outcome {
        let resource = self.tag.trim_matches(['{', '}']).to_owned();
        let token = granted(&self.cluster.connect(1).ask(&["LEASE.GRANT", &resource, "holder", "EX", "600"]));
        if !self.is_write() {
            return self.succeeds("_", "_");
        }
        self.is_refused("_", "-LEASEREQUIRED")?;
        self.is_refused(&format!("LEASE.USE {resource} 0-1; _"), "OK -FENCED")?;
        self.succeeds(&format!("LEASE.USE {resource} {token}; _"), "OK _")
    }

    fn request_id(&mut self) -> Outcome {
        match (self.is_write(), self.line.starts_with('B') && !self.line.starts_with("BIT")) {
            (false, _) => Ok(()),
            (true, true) => self.is_refused("REQUEST.RUN @ ID once DO _", "-ERR"),
            (true, false) => self.succeeds("REQUEST.RUN @ ID once DO _; REQUEST.RUN @ ID once DO _", "_ _"),
        }
    }

    fn permissions(&mut self) -> Outcome {
        let lacking = self.named().into_iter().map(|key| format!("without-{}", &key[1..]));
        for user in lacking.chain(self.is_write().then(|| "reader".to_owned())) {
            same(self.run(&format!("AUTH {user} pw; {}; AUTH all pw", self.line)).as_str(), "OK -NOPERM OK")?;
        }
        same(&self.contents(), &self.before)?;
        let user = if self.is_write() || self.line.starts_with("EVAL") { "all" } else { "reader" };
        self.succeeds(&format!("AUTH {user} pw; _"), "OK _")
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

    fn memory_limit(&mut self) -> Outcome {
        let may_grow = self.run(&format!("COMMAND INFO {}", name_of(self.line))).contains("denyoom");
        if self.line.contains("NEW") {
            return self.is_refused(&self.line.replace("NEW", &"v".repeat(5_000)), "-OOM");
        }
        // What stores little may still fit.
        if may_grow || ["RENAME", "SMOVE"].iter().any(|name| self.line.starts_with(name)) {
            let expected = if self.run(self.line) == "-OOM" { self.before.clone() } else { self.after.clone() };
            return same(self.contents(), expected);
        }
        self.succeeds("_", "_")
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

fn create_users(cluster: &Cluster) {
    let without = |key: &str| {
        let others = KEYS.iter().filter(|other| **other != key).map(|other| other.replace('@', "~*}"));
        format!("without-{} {}", &key[1..], others.collect::<Vec<_>>().join(" "))
    };
    for user in KEYS.map(without).into_iter().chain(["reader %R~*".to_owned(), "all ~*".to_owned()]) {
        check(&mut cluster.connect(2), &[(&format!("ACL SETUSER {user} on >pw +@all"), "OK")]);
    }
    until("the node knows the users", || (run(&mut cluster.connect(2), "AUTH all pw") == "OK").then_some(()));
}

#[test]
fn works_with_expiry_transactions_fencing_request_ids_permissions_tracking_and_change_feeds() {
    // The log of group 0 must have the changes of every example.
    let cluster = Cluster::start(&Shape::three().partitions(1));
    assert_all_have_examples(&mut cluster.connect(2));
    create_users(&cluster);
    let mut wrong = Vec::new();
    for (number, example) in examples::all().enumerate() {
        let mut case = Case::new(&cluster, 2, number, example);
        for (feature, check) in [
            ("plain", Case::plain as fn(&mut _) -> Outcome),
            ("deadlines", Case::keeps_deadlines),
            ("expiry", Case::treats_expired_keys_as_missing),
            ("transaction", Case::transaction),
            ("aborted transaction", Case::aborted_transaction),
            ("fencing", Case::fencing),
            ("request id", Case::request_id),
            ("tracking", Case::tracking),
            ("changes", Case::changes),
            ("permissions", Case::permissions),
        ] {
            case.retag();
            case.run(FIXTURE);
            wrong.extend(check(&mut case).err().map(|why| format!("{feature}: {}: {why}", case.line)));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
    cluster.assert_equal(&ALL);
}

#[test]
fn reads_and_removals_work_at_the_memory_limit_and_growth_is_refused() {
    let cluster = Cluster::start(&Shape::one().set_text("node", "memory_max", "2 MiB"));
    let mut cases: Vec<Case<'_>> =
        examples::all().enumerate().map(|(number, example)| Case::new(&cluster, 1, number, example)).collect();
    for case in &mut cases {
        case.retag();
        case.run(FIXTURE);
    }
    let (mut filler, mut count, mut wrong) = (cluster.connect(1), 0, Vec::new());
    for case in &mut cases {
        for value in ["v".repeat(10_000), "v".to_owned()] {
            while !filler.ask(&["SET", &format!("filler{count}"), &value]).is_error("OOM") {
                count += 1;
                assert!(count < 100_000, "memory is never full");
            }
        }
        wrong.extend(case.memory_limit().err().map(|why| format!("{}: {why:.300}", case.line)));
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}
