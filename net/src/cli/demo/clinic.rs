//! `quorate demo clinic`: five clinics share patient records with N = 5 and R = W = 3.
//!
//! Each prescription is written at one clinic and read at another, with zero, one and two nodes down. With three down, reads
//! and writes must be refused. After they return, every record is compared with a chart that the demo keeps itself. A last
//! round of prescriptions crosses a cut link.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_engine::slots::slot_of;

use super::desk::are_equal;
use super::{REPLY_TIMEOUT, ROUND_TRIP, on_nodes_under, say, seed_or_random, summarize};
use crate::cli::cluster::status::{ask_node, failure};
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{Conditions, LocalCluster, LocalOptions};
use crate::cli::resp_client::{AskError, Asker, Reply};
use crate::cli::terminal::{Tone, escaped, write_output};
use crate::cli::{Exit, Failure};
use crate::connectors::feed::Random;

const NODES: u16 = 5;
const DRUGS: [&str; 6] = ["insulin", "warfarin", "metformin", "lisinopril", "amoxicillin", "salbutamol"];
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// Requests in flight across all clinics. One at a time, the round trips would add up to minutes.
const BATCH_LEN: usize = 250;

/// Arguments of `quorate demo clinic`.
#[derive(Debug, Args)]
#[command(mut_arg("nodes", |nodes| nodes.default_value("5").hide(true)))]
pub(super) struct Arguments {
    /// Number of patients
    #[arg(long, value_name = "NUMBER", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    patients: u32,
    /// Random seed for the prescriptions [default: random, printed at start]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    #[command(flatten)]
    local: LocalArguments,
}

pub(super) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let options = LocalOptions { is_interrupted: stop_flag()?, ..arguments.local.options() };
    if options.nodes != NODES {
        return Err(Failure::new(Exit::Usage, anyhow::anyhow!("this demo runs {NODES} nodes; omit --nodes")));
    }
    let seed = seed_or_random(arguments.seed);
    let conditions = Conditions { is_steady: false, round_trip: Some(ROUND_TRIP), ..Conditions::default() };
    on_nodes_under(&options, conditions, |cluster| play(arguments.patients, seed, cluster, &options))
}

fn play(patients: u32, seed: u64, cluster: &mut LocalCluster, options: &LocalOptions) -> Result<Exit, Failure> {
    write_output(&format!(
        "Quorate demo: clinic\n\n{}\x20 input      {patients} patients; reproduce with --seed {seed}\n\x20 quorums    \
         N = 5, R = 3, W = 3\n\x20 links      {ROUND_TRIP:?} round trip between clinics\n\n",
        dev::node_lines(cluster)
    ))?;
    let mut ward = Ward::new(cluster, patients, seed)?;
    for down in 0..3 {
        if down > 0 {
            let node = ward.close_clinic();
            cluster.kill(node);
            say(Tone::Bad, &format!("killed node {node}"))?;
        }
        ward.prescribe(cluster, &format!("{down} down"))?;
    }

    // The third node is only paused, so that the quorum is back as soon as it resumes.
    let ((clinic, patient), paused) = (ward.new_patient()?, ward.close_clinic());
    cluster.pause(paused);
    say(Tone::Bad, &format!("paused node {paused}"))?;
    let attempts = ward.try_without_quorum(clinic, &patient);
    cluster.resume(paused);
    let mut refused = 0;
    for (request, reply) in attempts? {
        refused += usize::from(is_refusal(&reply));
        say(Tone::Faint, &format!("3 down: {request}: {}", escaped(&reply.text())))?;
    }

    for node in paused + 1..=NODES {
        cluster.start_again(node, options).map_err(dev::failure)?;
    }
    say(Tone::Good, "all five nodes are back")?;
    ward.audit(cluster)?;
    let were_equal = are_equal(cluster)?;

    // This comes last: a write that was held up by the cut and then repeated could overwrite a later prescription.
    cluster.cut(1, 2);
    say(Tone::Bad, "cut the link between nodes 1 and 2")?;
    ward.prescribe(cluster, "1 link cut")?;
    cluster.heal();
    say(Tone::Good, "the link is back")?;

    let (wrong, are_equal) = (ward.wrong, were_equal && are_equal(cluster)?);
    let is_passed = wrong == 0 && refused == 2 && are_equal;
    let reads = ward.reads;
    let summary = format!(
        "\n{reads} reads, {wrong} wrong; {refused} of 2 requests refused without a quorum; all nodes equal: {are_equal}"
    );
    summarize(
        &summary,
        is_passed,
        "every read matched the chart with two nodes down or a link cut, and three down was refused",
    )
}

/// The clinics that are open, and what their records must say.
struct Ward {
    /// A connection to each open clinic, in node order.
    clinics: Vec<Asker>,
    /// The last acknowledged prescription of each patient.
    chart: BTreeMap<String, String>,
    random: Random,
    reads: usize,
    wrong: usize,
}

impl Ward {
    fn new(cluster: &LocalCluster, patients: u32, seed: u64) -> Result<Self, Failure> {
        let chart = (1..=patients).map(|patient| (format!("patient:{patient}"), String::new())).collect();
        Ok(Self { clinics: connect(cluster)?, chart, random: Random::new(seed), reads: 0, wrong: 0 })
    }

    /// Stops using the last open clinic and returns its node.
    fn close_clinic(&mut self) -> u16 {
        let node = u16::try_from(self.clinics.len()).expect("five nodes");
        self.clinics.pop();
        node
    }

    /// Gives every patient a new prescription and reads it at the next clinic. Prints the wrong reads so far.
    fn prescribe(&mut self, cluster: &LocalCluster, situation: &str) -> Result<(), Failure> {
        let mut requests = Vec::new();
        for (patient, prescription) in &mut self.chart {
            let drug = DRUGS[usize::try_from(self.random.below(DRUGS.len() as u64)).expect("below six")];
            *prescription = format!("{drug} {} mg", 1 + self.random.below(500));
            requests.push(vec!["QUORUM.SET".to_owned(), patient.clone(), prescription.clone()]);
        }
        let replies = self.ask_all(cluster, 0, &requests)?;
        self.wrong += replies.iter().filter(|reply| reply.field("state").text() != "COMMITTED").count();
        self.check(cluster)?;
        let (records, wrong) = (self.chart.len(), self.wrong);
        let tone = if wrong == 0 { Tone::Good } else { Tone::Bad };
        say(tone, &format!("{situation}: {records} records written at one clinic and read at another, {wrong} wrong"))?;
        Ok(())
    }

    /// Tries to read and then to admit a new patient. The read makes the leader notice the silence,
    /// so the write is not even appended.
    fn try_without_quorum(&mut self, clinic: usize, patient: &str) -> Result<Vec<(String, Reply)>, Failure> {
        self.chart.insert(patient.to_owned(), String::new());
        let requests: [&[&str]; 2] = [&["QUORUM.GET", patient], &["QUORUM.SET", patient, "placebo"]];
        let attempt = |request: &[&str]| Ok((request.join(" "), ask(&mut self.clinics[clinic], request)?));
        requests.into_iter().map(attempt).collect()
    }

    /// Returns one of the first two clinics, and a patient without a record in a group that it leads. On a busy machine either may
    /// have lost its groups.
    fn new_patient(&mut self) -> Result<(usize, String), Failure> {
        for clinic in 0..2 {
            let report = ask_node(&mut self.clinics[clinic]).map_err(failure)?;
            let is_led_there = |patient: &String| {
                let mut led = report.groups.iter().filter(|group| group.leader == report.node);
                led.any(|group| (group.slots[0]..=group.slots[1]).contains(&slot_of(patient.as_bytes()).0))
            };
            let mut patients = (self.chart.len() + 1..).take(10_000).map(|number| format!("patient:{number}"));
            if let Some(patient) = patients.find(is_led_there) {
                return Ok((clinic, patient));
            }
        }
        Err(failed("nodes 1 and 2 lead no group; run the demo again"))
    }

    /// Reads every record once more, across all five clinics.
    fn audit(&mut self, cluster: &LocalCluster) -> Result<(), Failure> {
        self.clinics = connect(cluster)?;
        self.check(cluster)
    }

    /// Reads each record at the clinic after the one that writes it.
    fn check(&mut self, cluster: &LocalCluster) -> Result<(), Failure> {
        let requests: Vec<_> =
            self.chart.keys().map(|patient| vec!["QUORUM.GET".to_owned(), patient.clone()]).collect();
        let replies = self.ask_all(cluster, 1, &requests)?;
        for (reply, expected) in replies.iter().zip(self.chart.values()) {
            self.reads += 1;
            self.wrong += usize::from(reply.field("value").text() != *expected || reply.field("acks").text() != "3");
        }
        Ok(())
    }

    /// Pipelines requests to the clinics in turn, beginning with turn `first`, and repeats those that fail.
    fn ask_all(
        &mut self,
        cluster: &LocalCluster,
        first: usize,
        requests: &[Vec<String>],
    ) -> Result<Vec<Reply>, Failure> {
        let (count, mut replies) = (self.clinics.len(), Vec::new());
        for batch in requests.chunks(BATCH_LEN) {
            if cluster.is_interrupted().load(Ordering::Relaxed) {
                return Err(failed("interrupted"));
            }
            let start = first + replies.len();
            for (turn, request) in (start..).zip(batch) {
                self.clinics[turn % count].push(&request.iter().map(String::as_bytes).collect::<Vec<_>>());
            }
            let received = (start..start + batch.len()).map(|turn| self.clinics[turn % count].receive());
            let received = received.collect::<Result<Vec<_>, _>>().map_err(failure)?;
            for ((turn, request), reply) in (start..).zip(batch).zip(received) {
                let request: Vec<&str> = request.iter().map(String::as_str).collect();
                replies.push(if matches!(reply, Reply::Error(_)) {
                    self.insist(cluster, turn, &request)?
                } else {
                    reply
                });
            }
        }
        Ok(replies)
    }

    /// Repeats a request at one clinic while a failover is in progress.
    fn insist(&mut self, cluster: &LocalCluster, turn: usize, request: &[&str]) -> Result<Reply, Failure> {
        let (clinic, deadline) = (turn % self.clinics.len(), Instant::now() + RECOVERY_TIMEOUT);
        loop {
            let error = match ask(&mut self.clinics[clinic], request)? {
                _ if cluster.is_interrupted().load(Ordering::Relaxed) => String::from("interrupted"),
                Reply::Error(error) if Instant::now() > deadline => error,
                Reply::Error(_) => {
                    std::thread::sleep(RETRY_AFTER);
                    continue;
                }
                reply => return Ok(reply),
            };
            return Err(failed(&error));
        }
    }
}

/// Connects to every node, waiting for those that are starting.
fn connect(cluster: &LocalCluster) -> Result<Vec<Asker>, Failure> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let connect = |address: String| loop {
        match Asker::connect(&address, None, REPLY_TIMEOUT) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(RETRY_AFTER),
            connected => return connected.map_err(failure),
        }
    };
    cluster.nodes().iter().map(|node| connect(node.resp_address())).collect()
}

fn failed(why: &str) -> Failure {
    Failure::new(Exit::Failed, anyhow::anyhow!("{}", escaped(why)))
}

fn ask(clinic: &mut Asker, request: &[&str]) -> Result<Reply, Failure> {
    match clinic.ask(&request.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()) {
        Err(AskError::Refused { text, .. }) => Ok(Reply::Error(text)),
        reply => reply.map_err(failure),
    }
}

/// Whether the reply says that the request had no effect for lack of replicas.
fn is_refusal(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if text.starts_with("NOQUORUM") || text.starts_with("UNAVAILABLE"))
}
