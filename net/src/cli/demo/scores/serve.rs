//! `quorate demo scores --serve`: plays the matches to a scoreboard page, which reads the nodes' feed.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use quorate_server::web::{self, Service};

use super::league::{self, Table};
use super::recording::Recording;
use crate::cli::demo::desk::Desk;
use crate::cli::demo::on_started;
use crate::cli::local_cluster::{LocalCluster, LocalNode, LocalOptions};
use crate::cli::resp_client::Reply;
use crate::cli::terminal::{Paint, Stream, Tone, write_output};
use crate::cli::{Exit, Failure, dev};

const PAGE: &str = include_str!("board.html");
const USUAL_PORT: u16 = 8000;
/// Beyond this, only goals and final whistles are written, until the matches are on time again.
const LAG_MAX: Duration = Duration::from_millis(500);
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// Plays the recording within `duration`, and serves the page until it is interrupted.
pub(super) fn run(recording: &Recording, options: &LocalOptions, duration: Duration) -> Result<Exit, Failure> {
    let failed = |error| Failure::new(Exit::Failed, anyhow!("cannot serve the page: {error}"));
    let listener = listen().map_err(failed)?;
    let port = listener.local_addr().map_err(failed)?.port();
    let origins = ["127.0.0.1", "localhost"].map(|host| format!("http://{host}:{port}"));
    on_started(LocalCluster::start(&LocalOptions { http_origins: origins.to_vec(), ..options.clone() }), |cluster| {
        let feeds: Vec<String> = cluster.nodes().iter().filter_map(LocalNode::feed_url).collect();
        let page = PAGE.replace("{feeds}", &feeds.join(" "));
        let _page = Service::page(listener, page).map_err(failed)?;
        let (nodes, url) = (dev::node_lines(cluster), Paint::of(Stream::Output).text(Tone::Good, &origins[0]));
        write_output(&format!("Quorate demo: scores\n\n{nodes}\nOpen {url} to watch. Press Ctrl-C to stop.\n"))?;
        if cluster.nodes().len() >= 3 {
            write_output(&format!("To see the page fail over: kill -9 {}\n", cluster.nodes()[0].pid()))?;
        }
        let played = play(recording, Desk::of(cluster), duration);
        if options.is_interrupted.load(Ordering::Relaxed) {
            return Ok(Exit::Done);
        }
        played?;
        let scores: String = recording.matches.iter().map(|played| format!("  {}\n", played.score())).collect();
        let table = Table::expected(recording).lines();
        write_output(&format!("\n{scores}\n{table}\nFull time. The page stays up until you press Ctrl-C.\n"))?;
        while !options.is_interrupted.load(Ordering::Relaxed) {
            thread::sleep(LOOK_INTERVAL);
        }
        Ok(Exit::Done)
    })
}

fn listen() -> std::io::Result<TcpListener> {
    web::listen((Ipv4Addr::LOCALHOST, USUAL_PORT).into()).or_else(|_| web::listen((Ipv4Addr::LOCALHOST, 0).into()))
}

/// Writes totals and not increments, so that a retry is harmless.
fn play(recording: &Recording, mut desk: Desk, duration: Duration) -> Result<(), Failure> {
    let mut write = |command: &str, key: &str, rest: &[&str]| match desk.ask(&[&[command, key], rest].concat())? {
        Reply::Int(_) => Ok(()),
        reply => Err(Failure::new(Exit::Failed, anyhow!("unexpected reply to {command}: {reply:?}"))),
    };
    for played in &recording.matches {
        write("HSET", &played.key, &["home", &played.sides[0], "away", &played.sides[1]])?;
    }
    let (began, mut totals) = (Instant::now(), BTreeMap::<&str, i64>::new());
    for (number, event) in recording.events.iter().enumerate() {
        let due = duration.mul_f64(number as f64 / recording.events.len() as f64);
        thread::sleep(due.saturating_sub(began.elapsed()));
        let mut pairs = Vec::new();
        for (team, by) in league::changes(recording, event) {
            let total = totals.entry(team).or_default();
            *total += by;
            pairs.extend([total.to_string(), team.to_owned()]);
        }
        if !pairs.is_empty() {
            write("ZADD", league::KEY, &pairs.iter().map(String::as_str).collect::<Vec<_>>())?;
        }
        let (played, count) = (&recording.matches[event.of], event.text + 1);
        let is_last = count == played.texts.len();
        if began.elapsed() > due + LAG_MAX && !event.is_goal && !is_last {
            continue;
        }
        let minute = if is_last { "FT".to_owned() } else { event.minute.to_string() };
        let ([home, away], count) = (event.goals.map(|goals| goals.to_string()), count.to_string());
        let fields = ["minute", &minute, "events", &count, "home_goals", &home, "away_goals", &away];
        write("HSET", &played.key, if event.is_goal { &fields } else { &fields[..4] })?;
    }
    Ok(())
}
