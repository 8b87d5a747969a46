//! The console: a read-only page about the whole cluster, and the JSON that it polls.
//!
//! The control thread supplies the data, so a console costs the CPUs nothing. However many browsers poll, it is asked at most
//! once in `FRESH_FOR`.

mod overview;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use quorate_engine::control::journal::Recorded;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::context::Shared;
use crate::context::facts::Facts;
use crate::cpu::flat_event;
use crate::report::happenings::{Happenings, Line};
use crate::web::connection::{Response, content, plain};
use overview::Overview;

const FRESH_FOR: Duration = Duration::from_millis(500);
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
const FAILOVERS_MAX: usize = 64;

/// The page may load its own files and nothing else, and no script may parse text as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// The path, media type and text of each file.
const FILES: [(&str, &str, &str); 4] = [
    ("/", "text/html; charset=utf-8", include_str!("console/index.html")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("console/style.css")),
    ("/console/page.js", "text/javascript; charset=utf-8", include_str!("console/page.js")),
    ("/console/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
];

/// Returns the console's file at `path`.
pub(super) fn file(path: &str) -> Option<Response> {
    let (_, media_type, text) = FILES.into_iter().find(|(known, ..)| *known == path)?;
    Some(respond(media_type, text.to_owned()))
}

pub(super) async fn poll(console: &Mutex<Console>) -> Response {
    match console.lock().await.overview().await {
        Some(json) => respond("application/json", json),
        None => plain(StatusCode::SERVICE_UNAVAILABLE, "the control thread does not answer; retry"),
    }
}

fn respond(media_type: &'static str, body: String) -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    let mut response = content(media_type, body);
    for (name, value) in headers {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

pub(super) struct Console {
    facts: Arc<Facts>,
    shared: Arc<Shared>,
    failovers: Failovers,
    /// The last overview as JSON, and when it was made.
    latest: Option<(Instant, String)>,
}

impl Console {
    pub(super) fn new(facts: Arc<Facts>, shared: Arc<Shared>) -> Self {
        Self { facts, shared, failovers: Failovers::default(), latest: None }
    }

    async fn overview(&mut self) -> Option<String> {
        self.latest.take_if(|(at, _)| at.elapsed() >= FRESH_FOR);
        if self.latest.is_none() {
            let survey = timeout(ANSWER_TIME_MAX, self.shared.exchange.request_survey()).await.ok()?.ok()?;
            self.failovers.update(&self.shared);
            let overview = Overview::new(&self.facts, &self.shared, &survey);
            let page = Page { overview, failovers: &self.failovers.lines };
            self.latest = Some((Instant::now(), crate::json::to_string(&page)));
        }
        self.latest.as_ref().map(|(_, json)| json.clone())
    }
}

#[derive(Serialize)]
struct Page<'a> {
    #[serde(flatten)]
    overview: Overview<'a>,
    failovers: &'a VecDeque<Failover>,
}

/// The failures and recoveries among the cluster's events.
#[derive(Default)]
struct Failovers {
    happenings: Happenings,
    next_event: u64,
    /// Newest first.
    lines: VecDeque<Failover>,
}

#[derive(Serialize)]
struct Failover {
    at_ms: u64,
    kind: &'static str,
    text: String,
}

impl Failovers {
    fn update(&mut self, shared: &Shared) {
        // Copied, because the CPUs take this lock too.
        let events: Vec<Recorded> = shared.exchange.journal().from(self.next_event.max(1)).cloned().collect();
        for event in events {
            self.next_event = event.index + 1;
            let (kind, text) = match self.happenings.take_failure(&flat_event(&event)) {
                Some(Line::Trouble(text)) => ("failure", text),
                Some(Line::TakenOver { text, .. }) => ("failover", text),
                Some(Line::Whole(text)) => ("recovery", text),
                None => continue,
            };
            self.lines.push_front(Failover { at_ms: event.at_ms, kind, text });
            self.lines.truncate(FAILOVERS_MAX);
        }
    }
}
