//! Crosses every row of the command table with leases, `WATCH`, access rules and the memory limit. A row needs an example or a
//! reason in `examples.rs`.
//!
//! An example first runs plainly, which shows the names that it changes. Each rule then gets a fresh copy of the fixture.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use super::examples::{self, is_listed};
use super::{DEFINITION, fill, send};
use crate::collections::contents;
use crate::collections::examples::SCRIPTS;
use crate::daemons::{Cluster, Shape, until};
use crate::leases::granted;
use crate::order_book::start_exchange;
use crate::redis_tools::items;
use crate::resp::{Reply, Resp};
use crate::transactions::{run, show};

type Outcome = Result<(), String>;

/// The reply to `COMMAND INFO` for each row, by name.
type Table = BTreeMap<String, Reply>;

#[test]
fn every_command_obeys_leases_watches_access_rules_and_the_memory_limit() {
    let shape = Shape::one().partitions(1).set_text("node", "memory_max", "16 MiB");
    let cluster = start_exchange(&shape.set("eviction", "keys", r#"["*}cached"]"#));
    let (admin, mut wrong) = (&mut cluster.connect(1), Vec::new());
    let table = read_table(admin);
    assert_all_are_covered(&table);
    admin.pipeline(SCRIPTS.iter().map(|script| vec!["SCRIPT", "LOAD", script]));
    create_users(&cluster);
    wrong.extend(commands_without_permission(&cluster, &table));
    wrong.extend(leaking_listings(&cluster));

    let mut cases: Vec<_> = examples::all().zip(0..).map(|(line, n)| Case::new(&cluster, &table, n, line)).collect();
    for case in &mut cases {
        for (rule, check) in [
            ("plain", Case::plain as fn(&mut _) -> Outcome),
            ("leases", Case::leases),
            ("watches", Case::watches),
            ("access", Case::access),
        ] {
            wrong.extend(check(case).err().map(|why| format!("{rule}: {}: {why:.400}", case.line)));
            case.renew();
        }
    }
    let mut filler_count = 0;
    for case in &mut cases {
        fill(admin, &mut filler_count);
        wrong.extend(case.memory_limit().err().map(|why| format!("memory: {}: {why:.400}", case.line)));
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
    examples::FLUSHES.iter().for_each(|flush| assert_flush_obeys(&cluster, flush, &mut filler_count));
}

/// An example, and the copy of the fixture on which it runs now.
struct Case<'a> {
    cluster: &'a Cluster,
    client: Resp,
    line: &'static str,
    row: String,
    flags: Vec<String>,
    resource: String,
    token: String,
    /// The names that the example changes.
    changed: Vec<&'static str>,
}

impl<'a> Case<'a> {
    fn new(cluster: &'a Cluster, table: &Table, number: usize, line: &'static str) -> Self {
        let (row, client, resource) = (row_of(table, line), cluster.connect(1), format!("r{number}"));
        let flags = flags_of(&table[&row]);
        let mut case = Self { cluster, client, line, row, flags, resource, token: String::new(), changed: Vec::new() };
        case.renew();
        case
    }

    /// Moves on to a new copy of the fixture, as far as the example names it.
    fn renew(&mut self) {
        self.resource.push('+');
        let names = self.names();
        for line in examples::fixture().filter(|line| names_in(line).any(|name| names.contains(&name))) {
            let reply = self.ask(line);
            assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
            if line.starts_with("LEASE.GRANT") {
                self.token = granted(&reply);
            }
        }
    }

    fn names(&self) -> Vec<&'static str> {
        names_in(self.line).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn is_write(&self) -> bool {
        self.flags.iter().any(|flag| flag == "write") || ["eval", "evalsha"].contains(&&*self.row)
    }

    fn ask(&mut self, line: &str) -> Reply {
        let words: Vec<_> = line.split(' ').map(|word| argument(word, &self.resource, &self.token)).collect();
        self.client.ask(&words.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Returns what is under each of the example's names.
    fn contents(&mut self) -> Vec<String> {
        let names = self.names();
        let read = |name: &str| {
            let records = examples::reads_of(name).iter().map(|read| lasting(&self.ask(&read.replace('_', name))));
            let (records, key) = (records.collect::<String>(), argument(name, &self.resource, ""));
            records + &contents(&mut self.client, &[key]).concat()
        };
        names.into_iter().map(read).collect()
    }

    /// Runs a request, and returns the code of its error, if any, and the names that it has changed.
    fn observe(&mut self, line: &str) -> (Option<String>, Vec<&'static str>) {
        let (before, reply) = (self.contents(), self.ask(line));
        self.outcome(&reply, &before)
    }

    fn outcome(&mut self, reply: &Reply, before: &[String]) -> (Option<String>, Vec<&'static str>) {
        let after = self.contents();
        let changed = self.names().into_iter().enumerate().filter(|(at, _)| before[*at] != after[*at]);
        (matches!(reply, Reply::Error(_)).then(|| show(reply)), changed.map(|(_, name)| name).collect())
    }

    fn succeeds(&mut self) -> Outcome {
        same(self.observe(self.line), (None, self.changed.clone()))
    }

    /// Runs the example after `setup`, and reads its names on a connection without that.
    fn observe_after(&mut self, setup: &str) -> (Option<String>, Vec<&'static str>) {
        let (before, mut other) = (self.contents(), self.cluster.connect(1));
        send(&mut other, setup);
        let own = std::mem::replace(&mut self.client, other);
        let reply = self.ask(self.line);
        self.client = own;
        self.outcome(&reply, &before)
    }

    fn plain(&mut self) -> Outcome {
        let error;
        (error, self.changed) = self.observe(self.line);
        same(error, None)?;
        same(self.changed.is_empty(), !self.is_write() || is_listed(examples::INVISIBLE, &self.row))
    }

    fn leases(&mut self) -> Outcome {
        if !self.names().contains(&"#") {
            self.token = granted(&self.ask("LEASE.GRANT # holder EX 600"));
        }
        if !self.is_write() || is_listed(examples::UNLEASED, &self.row) {
            return self.succeeds();
        }
        same(self.observe_after(&format!("LEASE.USE {} 0-1", self.resource)), refused("FENCED"))?;
        if is_listed(examples::OPTIONAL_TOKEN, &self.row) {
            return self.succeeds();
        }
        same(self.observe(self.line), refused("LEASEREQUIRED"))?;
        same(self.observe_after(&format!("LEASE.USE {} {}", self.resource, self.token)), (None, self.changed.clone()))
    }

    fn watches(&mut self) -> Outcome {
        let mut watchers = Vec::new();
        for name in self.names() {
            let mut watcher = self.cluster.connect(1);
            let reply = show(&watcher.ask(&["WATCH", &argument(name, &self.resource, "")]));
            same(reply.as_str(), if is_listed(examples::UNWATCHABLE, &self.row) { "-ERR" } else { "OK" })?;
            watchers.extend((reply == "OK").then_some((name, watcher)));
        }
        self.succeeds()?;
        watchers.iter_mut().try_for_each(|(name, watcher)| {
            let is_changed = self.changed.contains(name) && !is_listed(examples::UNWATCHED, &self.row);
            same((*name, run(watcher, "MULTI; EXEC").as_str()), (*name, if is_changed { "OK nil" } else { "OK []" }))
        })
    }

    fn access(&mut self) -> Outcome {
        if is_listed(examples::KEY_ONLY_ROUTES, &self.row) {
            return same(self.observe_after("AUTH outsider pw"), (None, Vec::new()));
        }
        let lacking = self.names().into_iter().map(|name| format!("without-{name}"));
        for user in lacking.chain(self.is_write().then(|| "reader".to_owned())) {
            same((&user, self.observe_after(&format!("AUTH {user} pw"))), (&user, refused("NOPERM")))?;
        }
        let user = if self.is_write() || self.row.starts_with("eval") { "writer" } else { "reader" };
        same(self.observe_after(&format!("AUTH {user} pw")), (None, self.changed.clone()))
    }

    fn memory_limit(&mut self) -> Outcome {
        let may_grow = self.flags.iter().any(|flag| flag == "denyoom") || is_listed(examples::MAY_GROW, &self.row);
        if self.line.contains("NEW") {
            same(self.observe(&self.line.replace("NEW", &"v".repeat(5_000))), refused("OOM"))?;
            return if may_grow { Ok(()) } else { Err("it lacks the flag denyoom".to_owned()) };
        }
        // The node has evicted its copies.
        self.changed.retain(|name| *name != "@cached");
        match self.observe(self.line) {
            // What stores little may still fit.
            outcome if may_grow && outcome == refused("OOM") => Ok(()),
            outcome => same(outcome, (None, self.changed.clone())),
        }
    }
}

fn same<T: PartialEq + Debug>(got: T, expected: T) -> Outcome {
    if got == expected { Ok(()) } else { Err(format!("{got:?} instead of {expected:?}")) }
}

/// The outcome of a request that has had no effect.
fn refused(code: &str) -> (Option<String>, Vec<&'static str>) {
    (Some(format!("-{code}")), Vec::new())
}

fn names_in(line: &'static str) -> impl Iterator<Item = &'static str> {
    line.split(' ').filter(|word| word.starts_with('@') || *word == "#")
}

/// Fills in a word of an example.
fn argument(word: &str, resource: &str, token: &str) -> String {
    match word {
        "#" => resource.to_owned(),
        "TOKEN" => token.to_owned(),
        "DEFINITION" => DEFINITION.to_owned(),
        "REDEFINITION" => DEFINITION.replace("go", "run"),
        "ORDER" => "BUY 1 100 1".to_owned(),
        _ => word.replace('@', &format!("{{{resource}}}")),
    }
}

/// Shows a reply without what changes by itself: durations, and the bytes of a dump.
fn lasting(reply: &Reply) -> String {
    match reply {
        Reply::Array(members) => {
            let is_duration = |at: usize| at > 0 && show(&members[at - 1]).ends_with("_us");
            (0..members.len()).filter(|at| !is_duration(*at)).map(|at| lasting(&members[at]) + " ").collect()
        }
        Reply::Bulk(bytes) if bytes.contains(&0) => "dump".to_owned(),
        other => show(other),
    }
}

/// Returns the rows that are no mere containers.
fn read_table(client: &mut Resp) -> Table {
    let names: Vec<String> = items(&client.ask(&["COMMAND", "LIST"])).iter().map(show).collect();
    let rows = names.iter().filter(|name| !names.iter().any(|other| other.starts_with(&format!("{name}|"))));
    rows.map(|name| (name.clone(), items(&client.ask(&["COMMAND", "INFO", name]))[0].clone())).collect()
}

fn flags_of(info: &Reply) -> Vec<String> {
    items(&items(info)[2]).iter().map(show).collect()
}

fn row_of(table: &Table, line: &str) -> String {
    let names = [2, 1].map(|count| line.split(' ').take(count).collect::<Vec<_>>().join("|").to_lowercase());
    names.into_iter().find(|name| table.contains_key(name)).unwrap_or_else(|| panic!("no row has {line}"))
}

fn assert_all_are_covered(table: &Table) {
    let lines = examples::all().chain(examples::LISTINGS).chain(examples::FLUSHES);
    let covered: BTreeSet<String> = lines.map(|line| row_of(table, line)).collect();
    let is_excused = |row: &str| row.ends_with("|help") || is_listed(examples::WITHOUT_EXAMPLE, row);
    let forgotten: Vec<_> = table.keys().filter(|row| !covered.contains(*row) && !is_excused(row)).collect();
    assert!(forgotten.is_empty(), "examples.rs has neither an example nor a reason for {forgotten:?}");
}

fn create_users(cluster: &Cluster) {
    let names: BTreeSet<&str> = examples::all().flat_map(names_in).collect();
    let without = |name: &&str| {
        let others = names.iter().filter(|other| *other != name).map(|it| it.replace('@', "~*}").replace('#', "~r*"));
        format!("without-{name} +@all {}", others.collect::<Vec<_>>().join(" "))
    };
    let fixed = ["reader +@all %R~*", "outsider +@all ~other*", "nobody -@all ~* &*", "writer +@all ~*"];
    for user in names.iter().map(without).chain(fixed.map(str::to_owned)) {
        send(&mut cluster.connect(1), &format!("ACL SETUSER {user} on >pw"));
    }
    until("the node knows the users", || (run(&mut cluster.connect(1), "AUTH writer pw") == "OK").then_some(()));
}

/// Returns the rows that do not refuse a user who may run no command.
fn commands_without_permission(cluster: &Cluster, table: &Table) -> Vec<String> {
    let mut client = cluster.connect(1);
    send(&mut client, "AUTH nobody pw");
    let rows = table.iter().filter(|(_, info)| !flags_of(info).iter().any(|flag| flag == "no_auth"));
    let replies = rows.map(|(row, info)| {
        let arity: usize = show(&items(info)[1]).trim_start_matches('-').parse().expect("a number");
        (row, client.ask(&row.split('|').chain(std::iter::repeat("0")).take(arity).collect::<Vec<_>>()))
    });
    replies.filter(|(_, reply)| !reply.is_error("NOPERM")).map(|it| format!("access: {it:?}")).collect()
}

/// Returns the listings that show a user the names of others, or that show nobody anything.
fn leaking_listings(cluster: &Cluster) -> Vec<String> {
    let (mut admin, mut outsider) = (cluster.connect(1), cluster.connect(1));
    for line in examples::fixture() {
        let words: Vec<_> = line.split(' ').map(|word| argument(word, "secret", "")).collect();
        admin.ask(&words.iter().map(String::as_str).collect::<Vec<_>>());
    }
    send(&mut outsider, "AUTH outsider pw");
    let mut shown = |line: &str| [&mut admin, &mut outsider].map(|client| run(client, line).contains("secret"));
    let outcomes = examples::LISTINGS.map(|line| (line, shown(line)));
    outcomes.iter().filter(|(_, shown)| *shown != [true, false]).map(|it| format!("listing: {it:?}")).collect()
}

fn assert_flush_obeys(cluster: &Cluster, flush: &str, filler_count: &mut usize) {
    let [mut admin, mut watcher] = [1, 1].map(|node| cluster.connect(node));
    assert_eq!(run(&mut admin, &format!("AUTH outsider pw; {flush}; AUTH writer pw")), "OK -NOPERM OK");
    assert_eq!(run(&mut admin, flush), "-LEASEREQUIRED", "the node is full, and has leased keys");
    send(&mut admin, &format!("SET free v; SET {flush} v; LEASE.GRANT {flush} holder EX 600"));
    send(&mut watcher, "WATCH free");
    fill(&mut admin, filler_count);
    assert_eq!(run(&mut admin, flush), "-LEASEREQUIRED");
    assert_eq!(run(&mut admin, &format!("EXISTS free; EXISTS {flush}")), "0 1");
    assert_eq!(run(&mut watcher, "MULTI; EXEC"), "OK nil");
}
