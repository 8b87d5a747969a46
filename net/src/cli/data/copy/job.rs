//! The course of a copy: which databases, the passes over their keys, retries, and the keys that went wrong.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use quorate_engine::machine::database::Database;

use super::fault::Fault;
use super::refusals::{self, Refusals};
use super::reply::{self, Bytes};
use super::server::{Request, Server};
use super::step::Step;
use super::transfer::{self, Findings, Route, Sides};
use super::watcher::Watcher;

pub(super) struct Job {
    sides: Sides,
    mode: Mode,
    routes: Vec<Route>,
    watcher: Option<Watcher>,
    /// What is wrong with each key, by database of the source and name.
    problems: BTreeMap<(i64, Bytes), String>,
    refusals: Refusals,
    baseline: Baseline,
    /// How many keys the last full pass wrote, unless changes were copied since.
    written: Option<u64>,
}

/// The target's counters when the last full pass began.
#[derive(Default)]
struct Baseline {
    generation: u64,
    evicted: u64,
    expired: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Writes only to databases that were empty.
    Fill,
    Replace,
    /// Writes nothing.
    Compare,
}

impl Job {
    /// Checks that the copy may start.
    pub(super) fn new(source: Server, target: Server, mode: Mode) -> Result<Self, Fault> {
        let mut job = Self {
            sides: Sides { source, target, streams: None, gone_count: 0 },
            mode,
            routes: Vec::new(),
            watcher: None,
            problems: BTreeMap::new(),
            refusals: Refusals::default(),
            baseline: Baseline::default(),
            written: None,
        };
        job.refresh()?;
        job.sides.source.pin();
        if job.retry(|sides| is_one_server(sides, mode))? {
            return Err(Fault::Usage("the source and the target are the same server; check both URLs".to_owned()));
        }
        if mode != Mode::Compare && job.sides.target.sink().has_rows() {
            eprintln!(
                "warning: the target has a sink, so a key that expires, or that --follow or --replace deletes, also \
                 deletes its row of a mirrored table"
            );
        }
        job.survey()?;
        job.check_other_databases()?;
        job.baseline = Baseline::of(&job.sides.target);
        if job.sides.source.is_replica() {
            eprintln!("warning: the source is a replica, so the copy lacks the writes that it has not received yet");
        }
        for server in [&job.sides.source, &job.sides.target] {
            if let Some(patterns) = refusals::patterns_of(server) {
                let side = server.address.side;
                eprintln!(
                    "warning: the {side} reads {patterns} through; such keys are not copied, deleted or compared"
                );
            }
        }
        Ok(job)
    }

    /// Starts to collect changes for [`Self::follow`].
    pub(super) fn watch(&mut self) {
        if self.sides.source.is_quorate() && self.sides.source.info("core_loss_gens").is_none() {
            eprintln!("warning: the source's release does not report lost data; stop the copy before any accept-loss");
        }
        self.watcher = Some(Watcher::start(&self.sides.source));
    }

    /// Makes the target equal to the source, and returns how many keys were copied.
    pub(super) fn copy_all(&mut self) -> Result<u64, Fault> {
        for _ in 0..ATTEMPTS_MAX {
            self.problems.clear();
            self.sides.streams = self.watcher.is_some().then(HashSet::new);
            self.sides.gone_count = 0;
            self.baseline = Baseline::of(&self.sides.target);
            self.pass(Step::Prune)?;
            let copied = self.pass(Step::Copy)?.saturating_sub(self.sides.gone_count);
            if !self.needs_new_pass()? {
                self.written = Some(copied);
                return Ok(copied);
            }
        }
        Err(unstable())
    }

    /// Copies changes until `is_stopped` is set, and then all that were made before.
    pub(super) fn follow(&mut self, is_stopped: &AtomicBool) -> Result<(), Fault> {
        let bar = progress("Following", None);
        loop {
            // Relaxed: it guards no other memory.
            let is_last = is_stopped.load(Ordering::Relaxed);
            if is_last {
                bar.suspend(|| eprintln!("Copying the last changes. Another Ctrl-C abandons them."));
                if self.sides.source.is_quorate() {
                    thread::sleep(INVALIDATION_WAIT);
                }
                self.survey()?;
            }
            let mut changed = self.watcher.as_mut().and_then(|watcher| watcher.take(&self.sides.source));
            // A key may have changed in a database that was empty.
            self.survey()?;
            if is_last {
                // Deliveries and acknowledgements of consumer groups are not reported.
                changed = changed.zip(self.sides.streams.take()).map(|(keys, streams)| &keys | &streams);
            }
            let mut pause = ROUND_PAUSE;
            let changed: Option<Vec<Bytes>> = changed.map(Vec::from_iter);
            if let Some(keys) = &changed {
                for route in self.routes.clone() {
                    // The last pass reports read-through keys.
                    let is_left_out = self.sides.read_through(route);
                    let keys: Vec<Bytes> = keys.iter().filter(move |key| !is_left_out(key)).cloned().collect();
                    self.apply(Step::Copy, route, &keys)?;
                }
                self.written = None;
                bar.inc(keys.len() as u64);
            }
            if changed.is_none() || self.needs_new_pass()? {
                pause = PASS_PAUSE;
                bar.inc(self.copy_all()?);
            }
            if is_last {
                self.watcher = None;
                return Ok(());
            }
            thread::sleep(pause);
        }
    }

    /// Records the keys that differ, and returns how many are equal.
    pub(super) fn verify(&mut self) -> Result<u64, Fault> {
        self.warn_of_evictions();
        self.pass(Step::FindExtra)?;
        self.pass(Step::Compare)
    }

    /// Checks that the target still has the keys. It looks for each only if the counts leave a doubt.
    pub(super) fn check_presence(&mut self) -> Result<(), Fault> {
        let (expected, size) = (self.written.or_else(|| self.count(Step::Copy)), self.count(Step::Prune));
        self.refresh()?;
        let has_evicted = self.warn_of_evictions();
        let target = &self.sides.target;
        // The source's own count already lacks the keys that have expired.
        let expired = self.written.map_or(0, |_| target.total("expired_keys").saturating_sub(self.baseline.expired));
        let is_full = size.zip(expected).is_some_and(|(size, expected)| size.saturating_add(expired) >= expected);
        let is_certain = is_full && !has_evicted && refusals::patterns_of(target).is_none();
        if !is_certain && self.problems.is_empty() {
            self.pass(Step::FindMissing)?;
        }
        Ok(())
    }

    /// Fails if the target may lack data although every key that was tried has arrived.
    pub(super) fn conclude(&mut self) -> Result<(), Fault> {
        self.refresh()?;
        if self.sides.target.generation() != self.baseline.generation {
            return Err(Fault::Fatal(
                "the target has restarted or failed over while it was checked; run --verify-only".to_owned(),
            ));
        }
        self.sides.source.check_replicas()?;
        self.sides.target.check_replicas()?;
        self.refusals.reason(&self.sides).map_or(Ok(()), |reason| Err(Fault::Fatal(reason)))
    }

    /// Names the keys that went wrong on standard error, and returns their number.
    pub(super) fn report_problems(&self) -> usize {
        for ((database, key), problem) in &self.problems {
            eprintln!("key \"{}\" of database {database}: {problem}", key.escape_ascii());
        }
        self.refusals.report();
        self.problems.len()
    }

    /// Returns whether the target has evicted keys.
    fn warn_of_evictions(&self) -> bool {
        let count = self.sides.target.total("evicted_keys").saturating_sub(self.baseline.evicted);
        if count > 0 {
            eprintln!("warning: the target has evicted {count} keys during the copy; give it more memory");
        }
        count > 0
    }

    /// Returns whether the target may have lost writes since the last full pass began.
    fn needs_new_pass(&mut self) -> Result<bool, Fault> {
        self.retry(|sides| sides.target.refresh())?;
        let is_needed = self.sides.target.generation() != self.baseline.generation;
        if is_needed {
            eprintln!("warning: the target has restarted or failed over; copying all keys again");
        }
        Ok(is_needed)
    }

    fn refresh(&mut self) -> Result<(), Fault> {
        self.retry(|sides| sides.source.refresh().and_then(|()| sides.target.refresh()))
    }

    /// Refreshes the source, and adds the databases that it has begun to use.
    fn survey(&mut self) -> Result<(), Fault> {
        self.retry(|sides| sides.source.refresh())?;
        let (from, to) = (self.sides.source.address.database, self.sides.target.address.database);
        let mut used = from.map_or_else(|| self.sides.source.used_databases(), |from| vec![from]);
        if used.is_empty() && self.routes.is_empty() {
            used.push(0);
        }
        for database in used {
            let route = Route { from: database, to: to.unwrap_or(if from.is_some() { 0 } else { database }) };
            if !self.routes.contains(&route) {
                self.admit(route)?;
                self.routes.push(route);
            }
        }
        Ok(())
    }

    fn admit(&mut self, route: Route) -> Result<(), Fault> {
        let Route { from, to } = route;
        let choose = format!("choose one database in the source's URL, as in redis://HOST:PORT/{from}");
        if !self.retry(|sides| sides.source.has_database(from))? {
            return Err(Fault::Usage(format!("the source has no database {from}; remove it from the URL")));
        }
        if !self.retry(|sides| sides.target.has_database(to))? {
            let target = &self.sides.target;
            let remedy = if target.address.database.is_some() { "remove it from the URL" } else { &choose };
            let is_base_port = target.is_quorate() && !target.is_standalone_quorate();
            let other = if is_base_port { ", or copy to listen.standalone, which has sixteen" } else { "" };
            return Err(Fault::Usage(format!("the target has no database {to}; {remedy}{other}")));
        }
        if self.routes.iter().any(|known| known.to == to) {
            return Err(Fault::Usage(format!("the source has several databases and the target's URL one; {choose}")));
        }
        if self.mode == Mode::Compare || !self.has_keys(Step::Prune, route)? {
            return Ok(());
        }
        if !self.has_keys(Step::Copy, route)? {
            return Err(Fault::Fatal(format!(
                "database {from} of the source is empty and database {to} of the target is not; check the order of the URLs{}",
                self.flush_advice()
            )));
        }
        if self.mode == Mode::Fill {
            return Err(Fault::Fatal(format!(
                "database {to} of the target is not empty; --replace overwrites it and deletes the keys that the source \
                 lacks, also after an interrupted copy"
            )));
        }
        Ok(())
    }

    /// Refuses a copy of a whole server that would leave a database of the target neither replaced nor compared.
    fn check_other_databases(&mut self) -> Result<(), Fault> {
        let Sides { source, target, .. } = &self.sides;
        let is_whole = source.address.database.is_none() && target.address.database.is_none();
        for database in target.used_databases() {
            let is_left = is_whole && self.routes.iter().all(|route| route.to != database);
            if is_left && self.has_keys(Step::Prune, Route { from: database, to: database })? {
                return Err(Fault::Fatal(format!(
                    "database {database} has keys only in the target; name a database in both URLs{}",
                    self.flush_advice()
                )));
            }
        }
        Ok(())
    }

    /// Returns a further remedy, unless it could delete rows.
    fn flush_advice(&self) -> &'static str {
        if self.sides.target.sink().has_rows() { "" } else { ", or empty that database of the target with FLUSHDB" }
    }

    /// Returns whether the step would visit any key.
    fn has_keys(&mut self, step: Step, route: Route) -> Result<bool, Fault> {
        let mut is_found = false;
        let scanned = self.scan(step, route, |_, _| {
            is_found = true;
            // Ends the scan.
            Err(Fault::Fatal(String::new()))
        });
        if is_found { Ok(true) } else { scanned.map(|()| false) }
    }

    /// Applies a step to every key, and returns how many had no problem.
    fn pass(&mut self, step: Step) -> Result<u64, Fault> {
        for _ in 0..ATTEMPTS_MAX {
            let generation = step.scanned(&mut self.sides).generation();
            self.refusals = Refusals::default();
            let (bar, mut done) = (progress(step.title(), self.count(step)), 0);
            for route in self.routes.clone() {
                self.scan(step, route, |job, keys| {
                    done += job.apply(step, route, keys)?;
                    bar.inc(keys.len() as u64);
                    Ok(())
                })?;
            }
            self.retry(|sides| step.scanned(sides).refresh())?;
            // Otherwise the scan may have missed keys.
            if step.scanned(&mut self.sides).generation() == generation {
                return Ok(done);
            }
        }
        Err(unstable())
    }

    /// Returns how many keys a pass will visit, if the server says.
    fn count(&mut self, step: Step) -> Option<u64> {
        let (server, mut total) = (step.scanned(&mut self.sides), 0);
        for route in &self.routes {
            for size in server.ask_all(step.database(*route), &redis::cmd("DBSIZE")).ok()? {
                total += u64::try_from(reply::integer(&size.ok()?).ok()?).ok()?;
            }
        }
        Some(total)
    }

    /// Passes the keys of one database to `visit`, at least one at a time. Leaves out the read-through ones.
    fn scan(
        &mut self,
        step: Step,
        route: Route,
        mut visit: impl FnMut(&mut Self, &[Bytes]) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let node_count = step.scanned(&mut self.sides).hosts().len();
        for node in 0..node_count {
            let mut next = Some(b"0".to_vec());
            while let Some(cursor) = next {
                let mut command = redis::cmd("SCAN");
                command.arg(cursor).arg("COUNT").arg(4 * BATCH_LEN);
                let page = self.retry(|sides| step.scanned(sides).ask(node, step.database(route), &command))?;
                let keys;
                (next, keys) = reply::page(page)?;
                let is_left_out = self.sides.read_through(route);
                let (refused, keys): (Vec<Bytes>, Vec<Bytes>) = keys.into_iter().partition(move |key| is_left_out(key));
                for key in refused.iter().filter(|_| step.scans_source()) {
                    self.refusals.record(route.from, key);
                }
                if !keys.is_empty() {
                    visit(self, &keys)?;
                }
            }
        }
        Ok(())
    }

    /// Applies a step to keys, and returns how many had no problem.
    fn apply(&mut self, step: Step, route: Route, keys: &[Bytes]) -> Result<u64, Fault> {
        let mut done = 0;
        for batch in keys.chunks(BATCH_LEN) {
            let findings = match step.run(&mut self.sides, route, batch) {
                Err(Fault::Disconnected(_) | Fault::Transient(_)) => {
                    batch.iter().map(|key| self.apply_alone(step, route, key)).collect::<Result<Findings, _>>()?
                }
                other => other?,
            };
            for (key, finding) in batch.iter().zip(findings) {
                done += u64::from(finding.is_none());
                if step == Step::Copy && !self.problems.is_empty() {
                    self.problems.remove(&(route.from, key.clone()));
                }
                if let Some(problem) = finding {
                    self.problems.entry((route.from, key.clone())).or_insert(problem);
                }
            }
            if self.problems.len() > PROBLEMS_MAX {
                return Err(Fault::Fatal(format!("gave up after {PROBLEMS_MAX} keys that differ or cannot be copied")));
            }
            if let Some(watcher) = &mut self.watcher {
                watcher.poll();
            }
        }
        Ok(done)
    }

    /// Retries one key of a batch that failed.
    fn apply_alone(&mut self, step: Step, route: Route, key: &Bytes) -> Result<Option<String>, Fault> {
        let mut drops = 0;
        self.retry(|sides| match step.run(sides, route, std::slice::from_ref(key)) {
            // A server may close the connection of a client that exceeds a limit. If it serves the key otherwise, that is the cause.
            Err(Fault::Disconnected(reason)) => {
                let name = std::slice::from_ref(key);
                transfer::missing(&mut sides.source, route.from, name)?;
                transfer::missing(&mut sides.target, route.to, name)?;
                drops += 1;
                if drops < ATTEMPTS_MAX {
                    return Err(Fault::Disconnected(reason));
                }
                if step == Step::Copy {
                    transfer::discard(&mut sides.target, route.to, key)?;
                }
                Ok(Some(format!("{reason}; raise the server's size limits, or split or delete the key")))
            }
            other => other.map(|mut findings| findings.pop().flatten()),
        })
    }

    /// Repeats an idempotent action through a failover.
    fn retry<T>(&mut self, mut action: impl FnMut(&mut Sides) -> Result<T, Fault>) -> Result<T, Fault> {
        let mut first_failure = None;
        loop {
            match action(&mut self.sides) {
                Err(Fault::Disconnected(_) | Fault::Transient(_))
                    if first_failure.get_or_insert_with(Instant::now).elapsed() < RETRY_TIME =>
                {
                    thread::sleep(ROUND_PAUSE);
                    for server in [&mut self.sides.source, &mut self.sides.target] {
                        // After another fault, the next attempt fails too.
                        if let Err(fault @ Fault::Fatal(_)) = server.refresh() {
                            return Err(fault);
                        }
                    }
                }
                result => return result,
            }
        }
    }
}

impl Baseline {
    fn of(target: &Server) -> Self {
        Self {
            generation: target.generation(),
            evicted: target.total("evicted_keys"),
            expired: target.total("expired_keys"),
        }
    }
}

/// Returns whether both URLs lead to the same data: to one process, one cluster, or a primary and its replica.
fn is_one_server(sides: &mut Sides, mode: Mode) -> Result<bool, Fault> {
    let Sides { source, target, .. } = sides;
    let is_shared = |name: &str| source.info(name).is_some() && source.info(name) == target.info(name);
    let is_replicated = !source.is_quorate() && is_shared("master_replid") && source.is_replica();
    if source.address.host == target.address.host || (is_shared("run_id") && is_shared("process_id")) || is_replicated {
        return Ok(true);
    }
    if mode == Mode::Compare {
        return Ok(false);
    }
    // Proxies and the nodes of a cluster have names of their own, but show each other's writes.
    let probe = format!("quorate-copy-probe:{:x}", RandomState::new().hash_one(std::process::id()));
    // A base port shows the keys of the standalone listener under their stored names.
    let name_at = |server: &Server, other: &Server| {
        let is_prefixed = server.is_quorate() && !server.is_standalone_quorate() && other.is_standalone_quorate();
        [if is_prefixed { Database::default().prefix() } else { &b""[..] }, probe.as_bytes()].concat()
    };
    let (written, read) = (name_at(target, source), name_at(source, target));
    if target.sink().reads_through(target.prefix(0), &written) {
        // The probe would become a row.
        return Ok(is_shared("quorate_cluster") && source.sink() == target.sink());
    }
    target.call(0, Request::new("SET", &written).arg("").arg("PX").arg("60000"))?;
    let found = source.call(0, Request::new("EXISTS", &read));
    target.call(0, Request::new("UNLINK", &written))?;
    Ok(reply::integer(&found?)? > 0)
}

fn unstable() -> Fault {
    Fault::Fatal("a server keeps restarting or moving slots; wait until it is stable".to_owned())
}

fn progress(title: &'static str, total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (ProgressBar::new(total), "{msg} {wide_bar} {human_pos}/{human_len} keys, {eta} left"),
        None => (ProgressBar::new_spinner(), "{msg} {spinner} {human_pos} keys"),
    };
    let style = ProgressStyle::with_template(template).expect("a valid template");
    bar.with_style(style).with_message(title).with_finish(ProgressFinish::AndClear)
}

/// Keys that share their round trips.
const BATCH_LEN: usize = 256;
const PROBLEMS_MAX: usize = 10_000;
/// Of a pass that meets a change of topology, and of a key that breaks the connection.
const ATTEMPTS_MAX: u32 = 5;
/// Longer than a failover of Redis Cluster takes by default.
const RETRY_TIME: Duration = Duration::from_secs(60);
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// Spares a source that has no tracking.
const PASS_PAUSE: Duration = Duration::from_secs(1);
/// Quorate acknowledges a write before it invalidates. A change that takes longer is found by the comparison.
const INVALIDATION_WAIT: Duration = Duration::from_secs(4);
