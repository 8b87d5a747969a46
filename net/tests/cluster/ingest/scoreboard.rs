//! The whole way: recorded matches go through NATS into five nodes and on to a page in Chromium, while a leader and the ingester
//! are killed. Every event increments a counter, so a lost or repeated record shows on the page.
//!
//! The events are from Pappalardo et al., "A public data set of spatio-temporal match events in soccer competitions", Scientific
//! Data 6, 236 (2019), CC BY 4.0. They are read from `QUORATE_DATA`, or `shared/data` beside the repository.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::thread;

use async_nats::jetstream::{self, stream};
use quorate_engine::slots::slot_of;
use serde_json::json;

use super::processes::{Ingest, Server};
use crate::browsers::chromium::Browser;
use crate::daemons::{Cluster, Shape, quorate, until};
use crate::resp::Reply;

const PAGE: &str = include_str!("../../../src/cli/demo/scores/board.html");
const MARKUP: &str = "<img src=x onerror=\"document.title='ran'\"></span>\n\ndata: {\"event\":\"reset\"}\n<b>&amp;</b>";

/// The test sends every goal, and one in this many other events.
const SAMPLE_EVERY: usize = 6;

type Row = HashMap<String, String>;

struct Match {
    sides: [String; 2],
    /// The official result, which the events do not contain.
    score: String,
    event_count: usize,
}

#[test]
fn recorded_matches_reach_a_browser_while_a_leader_and_the_ingester_are_killed() {
    let Some((matches, messages)) = recording() else { return };
    let config = |port| format!("listen: 127.0.0.1:{port}\njetstream {{ store_dir: store }}\n");
    let Some(nats) = Server::configured("nats-server", config) else { return };
    let site = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", site.local_addr().unwrap());
    let mut cluster =
        Cluster::start(&Shape::five().set("http", "anonymous", true).set("http", "origins", format!("['{origin}']")));
    let feeds: Vec<String> = (1..=5).map(|id| format!("http://{}/feed", cluster.http(id))).collect();
    serve(site, PAGE.replace("{feeds}", &feeds.join(" ")));
    for (id, Match { sides: [home, away], .. }) in &matches {
        let created = cluster.connect(2).ask(&["HSET", &format!("match:{id}"), "home", home, "away", away]);
        assert_eq!(created, Reply::Int(2));
    }
    let Some(mut browser) = Browser::open(&origin) else { return };
    until("the page shows the matches", || (browser.scores().len() == matches.len()).then_some(()));
    assert_eq!(browser.texts("#status"), [format!("Live from {}", cluster.http(1))]);
    let slots: Vec<u16> = matches.keys().map(|id| slot_of(format!("match:{id}").as_bytes()).0).collect();
    let has_match = |[first, last]: [u16; 2]| slots.iter().any(|slot| (first..=last).contains(slot));
    let leads_match = cluster.status(1).groups.iter().any(|group| group.leader == 1 && has_match(group.slots));
    assert!(leads_match, "the page's node leads one of the matches");

    let (url, nodes) = (format!("nats://127.0.0.1:{}/SCORES", nats.port), [cluster.native(2), cluster.native(3)]);
    let template = ["--command", "HINCRBY match:{id} {counter} {by}", "--connect", &nodes.join(",")];
    let start_ingest = || Ingest::spawn(quorate().args(["ingest", &url]).args(template));
    let [first, second, third] = [0, 1, 2].map(|part| messages.chunks(messages.len().div_ceil(3)).nth(part).unwrap());
    publish(&nats, first);
    let ingest = start_ingest();
    wait_for_events(&mut browser, 100);
    cluster.node_mut(1).kill();
    publish(&nats, second);
    wait_for_events(&mut browser, first.len());
    drop(ingest);
    publish(&nats, third);
    let ingest = start_ingest();

    wait_for_events(&mut browser, matches.values().map(|played| played.event_count).sum());
    ingest.stop().exits(0, &["errors: 0"]);
    cluster.connect(2).ask(&["HSET", "match:0", "home", MARKUP, "away", "x"]);
    until("the page shows the markup", || (browser.texts(".name").first()? == MARKUP).then_some(()));
    assert_eq!(
        browser.evaluate("[document.title, document.querySelectorAll('img, b').length]"),
        json!(["Live scores", 0])
    );
    let counts: Vec<String> = matches.values().map(|played| format!("{} events", played.event_count)).collect();
    assert_eq!(browser.texts(".events")[1..], counts);
    let scores = matches.values().map(|Match { sides: [home, away], score, .. }| format!("{home} {score} {away}"));
    assert_eq!(browser.scores()[1..], scores.collect::<Vec<_>>());
}

fn wait_for_events(browser: &mut Browser, count: usize) {
    let number = |text: &String| text.trim_end_matches(" events").parse::<usize>().unwrap();
    let mut shown = 0;
    // The deadline is for each step, because a busy machine may need longer for all of them.
    while shown < count {
        shown = until(&format!("the page shows more than {shown} of {count} events"), || {
            thread::sleep(std::time::Duration::from_millis(100));
            Some(browser.texts(".events").iter().map(number).sum::<usize>()).filter(|sum| *sum > shown)
        });
    }
}

/// Returns the matches by id, and the messages in match time.
fn recording() -> Option<(BTreeMap<String, Match>, Vec<String>)> {
    let folder = crate::needs::recording("football_wyscout")?;
    let read = |name: &str| -> Vec<Row> {
        csv::Reader::from_path(folder.join(name)).unwrap().deserialize().map(Result::unwrap).collect()
    };
    let teams: Row = read("teams.csv").iter().map(|row| (row["team_id"].clone(), row["name"].clone())).collect();
    let mut matches = BTreeMap::new();
    for row in read("matches.csv") {
        let sides = <[&str; 2]>::from(row["label"].split_once(" - ").unwrap()).map(str::to_owned);
        matches.insert(
            row["match_id"].clone(),
            Match { sides, score: row["score_label"].replace('-', ":"), event_count: 0 },
        );
    }
    let mut rows = [read("epl_final_day_2018_05_13_events.csv"), read("worldcup_final_2018_events.csv")].concat();
    rows.sort_by_cached_key(|row| (row["period"].clone(), row["event_sec"].parse::<f64>().unwrap().to_bits()));
    let mut messages = Vec::new();
    for (number, row) in rows.into_iter().enumerate() {
        let played = matches.get_mut(&row["match_id"]).unwrap();
        let has_tag = |wanted| row["tags"].split(';').any(|tag| tag == wanted);
        let is_own_goal = has_tag("102");
        let is_goal = is_own_goal || has_tag("101") && ["Shot", "Free Kick"].contains(&row["event_name"].as_str());
        if !is_goal && number % SAMPLE_EVERY != 0 {
            continue;
        }
        let side = if (teams[&row["team_id"]] == played.sides[0]) == is_own_goal { "away_goals" } else { "home_goals" };
        let counters = is_goal.then_some(side).into_iter().chain(["events"]);
        messages
            .extend(counters.map(|counter| json!({"id": row["match_id"], "counter": counter, "by": 1}).to_string()));
        played.event_count += 1;
    }
    Some((matches, messages))
}

fn publish(nats: &Server, messages: &[String]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let context = jetstream::new(async_nats::connect(format!("127.0.0.1:{}", nats.port)).await.unwrap());
        context.get_or_create_stream(stream::Config { name: "SCORES".into(), ..Default::default() }).await.unwrap();
        for batch in messages.chunks(500) {
            let mut acks = Vec::new();
            for message in batch {
                acks.push(context.publish("SCORES", message.clone().into()).await.unwrap());
            }
            for ack in acks {
                ack.await.unwrap();
            }
        }
    });
}

/// Answers the first few requests with `page`.
fn serve(site: TcpListener, page: String) {
    thread::spawn(move || {
        for mut stream in site.incoming().flatten().take(8) {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nConnection: close\r\n\r\n{page}");
        }
    });
}
