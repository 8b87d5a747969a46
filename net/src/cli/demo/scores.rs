//! `quorate demo scores`: every node serves live scores from its own memory, without stale reads.
//!
//! A feed publishes match events with coherent writes. Spectators read continuously at every node, including a cache
//! node. The cache node, and later another node, is paused and resumed. Finally, all reads are checked against the
//! recording and each other: none may return an older state than an earlier read did. Goals also update a
//! league table, which must match the results in the end. With a database, the nodes also serve an archive that exceeds their memory.

mod archive;
mod league;
mod readers;
mod recording;
mod serve;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use super::desk::{Desk, are_equal};
use super::{on_nodes_under, say, seed_or_random, summarize};
use crate::cli::data::replay_options::TextOptions;
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{Conditions, LocalCluster, LocalNode, LocalOptions};
use crate::cli::resp_client::{Asker, Reply};
use crate::cli::terminal::{Tone, write_output};
use crate::cli::{Exit, Failure};

use archive::Archive;
use league::Table;
use readers::{Seen, Stands};
use recording::{Recording, read_names};

/// Arguments of `quorate demo scores`.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// CSV file to play instead of generated matches, with the columns match_id, period, event_sec, team_id, event_name and
    /// tags of the public data set of Pappalardo et al. (2019)
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// CSV file with team names, with the columns team_id and name
    #[arg(long, value_name = "FILE", requires = "file")]
    teams: Option<PathBuf>,
    #[command(flatten)]
    text: TextOptions,
    /// Seed for the generated matches [default: random, printed]
    #[arg(long, value_name = "NUMBER", conflicts_with = "file")]
    seed: Option<u64>,
    /// Play the matches to a scoreboard page in your browser, instead of checking reads
    #[arg(long)]
    serve: bool,
    /// How long the matches last on the page
    #[arg(long, value_name = "NUMBER", default_value_t = 180, requires = "serve", value_parser = clap::value_parser!(u64).range(1..=7200))]
    seconds: u64,
    #[command(flatten)]
    local: LocalArguments,
}

/// Runs the demo.
///
/// # Errors
/// What is wrong with a file; see [`LocalError`](crate::cli::local_cluster::LocalError) for what may be in the way of the nodes.
pub(crate) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let is_interrupted = stop_flag()?;
    let (recording, title) = match &arguments.file {
        Some(path) => {
            let (dialect, usage) = (arguments.text.dialect(), |error| Failure::new(Exit::Usage, error));
            let names = arguments.teams.as_deref().map(|path| read_names(path, &dialect)).transpose().map_err(usage)?;
            (Recording::read(path, &names.unwrap_or_default(), &dialect).map_err(usage)?, path.display().to_string())
        }
        None => {
            let seed = seed_or_random(arguments.seed);
            (Recording::generate(seed), format!("generated; repeat with --seed {seed}"))
        }
    };
    let cache = vec!["match:*".to_owned()];
    let options = LocalOptions { is_interrupted, cache, has_debug_commands: true, ..arguments.local.options() };
    if dev::has_rows(&options)? {
        let text = "the database holds rows of another cluster; use an empty database, or run DROP SCHEMA quorate CASCADE in it";
        return Err(Failure::new(Exit::Conflict, anyhow::anyhow!(text)));
    }
    if arguments.serve {
        let options = LocalOptions { cache: Vec::new(), has_debug_commands: false, ..options };
        return serve::run(&recording, &options, Duration::from_secs(arguments.seconds));
    }
    let archive = options.database.is_some().then(|| Archive::for_cpus(options.cpus));
    let conditions = Conditions { read_through: archive.as_ref().map(Archive::settings), ..Conditions::default() };
    on_nodes_under(&options, conditions, |cluster| {
        let nodes = dev::node_lines(cluster);
        write_output(&format!(
            "Quorate demo: scores\n\n{nodes}\x20 input      {} matches, {} events: {title}\n\n",
            recording.matches.len(),
            recording.events.len(),
        ))?;
        play(&recording, cluster, &options, archive.as_ref())
    })
}

fn play(
    recording: &Recording,
    cluster: &LocalCluster,
    options: &LocalOptions,
    archive: Option<&Archive>,
) -> Result<Exit, Failure> {
    let stands = Stands::new(recording);
    let addresses: Vec<String> = cluster.nodes().iter().map(|node| node.resp_address()).collect();
    let (published, seen) = thread::scope(|scope| {
        let spectators: Vec<_> = addresses.iter().map(|address| scope.spawn(|| stands.watch(address))).collect();
        let published = publish(recording, cluster, options);
        stands.end();
        let seen: Vec<Seen> = spectators.into_iter().map(|spectator| spectator.join().unwrap_or_default()).collect();
        (published, seen)
    });
    let Some(longest) = published? else { return Ok(Exit::Failed) };
    if let Some(archive) = archive
        && !archive.serve(cluster)?
    {
        return summarize("", false, "");
    }
    judge(recording, (cluster, options), &seen, longest)
}

/// Publishes everything in its order; returns how long it had to wait at most, or nothing if it was interrupted.
fn publish(recording: &Recording, cluster: &LocalCluster, options: &LocalOptions) -> Result<Option<Duration>, Failure> {
    let mut desk = Desk::with_short_timeout(cluster);
    let (holders, caches): (Vec<&LocalNode>, Vec<&LocalNode>) =
        cluster.nodes().iter().partition(|node| !node.is_cache());
    // What happens to whom, and at which tenth of what is published; two tenths later it is over.
    let late = holders.last().filter(|_| holders.len() >= 3).map(|node| (*node, 7, Fault::Paused));
    let of_caches = [(1, Fault::Paused), (4, Fault::Isolated)].into_iter();
    let of_caches = of_caches.flat_map(|(at, fault)| caches.iter().map(move |node| (*node, at, fault)));
    let faults: Vec<(&LocalNode, usize, Fault)> = of_caches.chain(late).collect();
    let tenth = |number: usize| recording.events.len() * number / 10;
    let mut longest = Duration::ZERO;
    for (number, event) in recording.events.iter().enumerate() {
        if options.is_interrupted.load(Ordering::Relaxed) {
            cluster.nodes().iter().for_each(|node| cluster.resume(node.id()));
            return Ok(None);
        }
        for (node, from, fault) in &faults {
            let id = node.id();
            if number == tenth(*from) {
                let text = match fault {
                    Fault::Paused => {
                        cluster.pause(id);
                        "is paused"
                    }
                    Fault::Isolated => {
                        set_deaf(node, options, true)?;
                        "is cut off from the other nodes"
                    }
                };
                say(Tone::Bad, &format!("node {id} {text}; the feed continues"))?;
            }
            if number == tenth(*from + 2) {
                match fault {
                    Fault::Paused => cluster.resume(id),
                    Fault::Isolated => set_deaf(node, options, false)?,
                }
                say(Tone::Note, &format!("node {id} is back, with outdated data in memory"))?;
            }
        }
        let played = &recording.matches[event.of];
        let (text, asked) = (&played.texts[event.text], Instant::now());
        let reply = desk.ask(&["SET", &played.key, text, "ACK", "COHERENT"])?;
        longest = longest.max(asked.elapsed());
        if reply != Reply::Word("OK".to_owned()) {
            let error = anyhow::anyhow!("event {number}: unexpected reply {reply:?}");
            return Err(Failure::new(Exit::Failed, error));
        }
        league::update(&mut desk, recording, number)?;
        if event.is_goal {
            let score = text.rsplit(' ').next().unwrap_or_default();
            let minute = text.split(' ').nth(1).unwrap_or_default();
            let [one, other] = &played.sides;
            say(Tone::Faint, &format!("{minute:>4}  {one} {score} {other}"))?;
        }
    }
    Ok(Some(longest))
}

/// What happens to a node.
#[derive(Clone, Copy)]
enum Fault {
    Paused,
    Isolated,
}

/// Makes a node drop the messages of its peers, or receive them again.
fn set_deaf(node: &LocalNode, options: &LocalOptions, is_deaf: bool) -> Result<(), Failure> {
    let word: &[u8] = if is_deaf { b"yes" } else { b"no" };
    for cpu in 0..options.cpus {
        let asked = Asker::connect(&node.resp_address_of(cpu.into()), None, Duration::from_secs(5))
            .and_then(|mut asker| asker.ask(&[b"DEBUG", b"DEAF", word]));
        asked.map_err(|error| Failure::new(Exit::Failed, anyhow::anyhow!("node {}: {error}", node.id())))?;
    }
    Ok(())
}

fn judge(
    recording: &Recording,
    (cluster, options): (&LocalCluster, &LocalOptions),
    seen: &[Seen],
    longest: Duration,
) -> Result<Exit, Failure> {
    let mut text = String::from("\n");
    for played in &recording.matches {
        text.push_str(&format!("  {}\n", played.score()));
    }
    let table = Table::read(&mut Desk::of(cluster))?;
    let is_table_right = table == Table::expected(recording);
    let summary = if is_table_right { "each counted once" } else { "the table does not match the results" };
    text.push_str(&format!("\n{}\n  league table: every update was sent twice; {summary}\n", table.lines()));
    let mut is_passed = are_equal(cluster)? && is_table_right;
    for (node, Seen { reads, stale, wrong, has_finals }) in cluster.nodes().iter().zip(seen) {
        let own = reads_by_itself(&node.resp_address());
        let finals = if *has_finals { "final scores correct" } else { "final scores incorrect" };
        text.push_str(&format!(
            "  {} {}: {reads} reads, {own} served locally as a follower; {stale} stale, {wrong} wrong, {finals}\n",
            if node.is_cache() { "cache" } else { "node" },
            node.id(),
        ));
        is_passed &= *reads > 0 && (stale, wrong, has_finals) == (&0, &0, &true);
    }
    if let Some(database) = &options.database {
        let is_there = has_finals(recording, database)?;
        let summary = if is_there { "final scores correct" } else { "final scores missing" };
        text.push_str(&format!("  database: {summary}\n"));
        is_passed &= is_there;
    }
    let (count, longest) = (recording.events.len(), longest.as_millis());
    let summary = format!("{text}\n{count} events written with ACK COHERENT; the slowest took {longest} ms");
    summarize(&summary, is_passed, "no read on any node returned a stale score")
}

/// Whether the last text of each match is in the database, once it has had some time to follow.
fn has_finals(recording: &Recording, database: &str) -> Result<bool, Failure> {
    let keys: Vec<&str> = recording.matches.iter().map(|played| played.key.as_str()).collect();
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let found = quorate_server::sink::values(database, &keys);
        let found = found.map_err(|why| Failure::new(Exit::Failed, anyhow::anyhow!("the database: {why}")))?;
        let mut finals = recording.matches.iter().map(|played| (&played.key, played.texts.last()));
        if finals.all(|(key, last)| found.get(key) == last) {
            return Ok(true);
        }
        if Instant::now() >= deadline {
            return Ok(false);
        }
        thread::sleep(Duration::from_millis(50));
    }
}

/// Returns how many reads a node has answered for groups that others lead; 0 if it does not say.
fn reads_by_itself(address: &str) -> u64 {
    let info =
        Asker::connect(address, None, Duration::from_secs(5)).and_then(|mut asker| asker.ask(&[b"INFO", b"coherence"]));
    let Ok(Reply::Bulk(info)) = info else { return 0 };
    let info = String::from_utf8_lossy(&info);
    let count = info.lines().find_map(|line| line.strip_prefix("coherence_follower_reads:"));
    count.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}
