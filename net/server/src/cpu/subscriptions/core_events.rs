//! Serves the cluster's event stream to RESP clients, in pages or as pushes.
//!
//! Each node keeps the latest events, so reads are local. A subscriber receives each event once and in order, from the
//! index that it requested. It is notified of events that are no longer retained.
//!
//! # Bounds
//! A page has at most `COUNT_MAX` events. A connection is pushed events while the turn's budget lasts, and none
//! while it is congested.

use quorate_engine::control::balance;
use quorate_engine::control::journal::{Event, Journal, Recorded};
use quorate_engine::scheduler::Budget;
use quorate_resp::{Args, Encoder, Protocol};
use serde_json::Value;

use crate::cpu::connections::Connections;
use crate::cpu::connections::resp::Resp;
use crate::cpu::env::Env;
use crate::io::transport::{Close, ConnId};

/// A connection that is pushed events.
#[derive(Debug)]
struct Watcher {
    conn: ConnId,
    next: u64,
    filter: Filter,
}

/// Which events.
#[derive(Debug)]
enum Filter {
    All,
    /// Values that were stored under keys with this prefix.
    Keys(Vec<u8>),
}

/// What `CORE EVENTS` asks for.
struct Page {
    from: u64,
    count: usize,
    form: Form,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Maps,
    Json,
    Push,
}

const COUNT_DEFAULT: usize = 100;
const COUNT_MAX: usize = 4096;

/// The connections that are pushed events.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    all: Vec<Watcher>,
    has_events_left: bool,
}

impl Watchers {
    pub(crate) fn remove(&mut self, conn: ConnId, resp: &mut Resp) {
        if core::mem::take(&mut resp.is_watching_core) {
            self.all.retain(|watcher| watcher.conn != conn);
        }
    }

    /// Whether one of them has not been sent everything yet.
    pub(crate) fn has_events_left(&self) -> bool {
        self.has_events_left
    }

    /// `CORE EVENTS [FROM index] [COUNT count] [JSON | PUSH]`.
    pub(crate) fn serve_events(
        &mut self,
        env: &Env,
        (conns, conn): (&mut Connections, ConnId),
        args: Args<'_>,
    ) -> Result<(), String> {
        let page = page(args)?;
        if page.form == Form::Push {
            return self.watch(conns, Watcher { conn, next: page.from.max(1), filter: Filter::All });
        }
        let journal = env.shared.exchange.journal();
        let events: Vec<&Recorded> = journal.from(page.from).take(page.count).collect();
        conns.reply_now(conn, |out| {
            out.array(events.len());
            events.iter().for_each(|recorded| write(recorded, page.form, out));
        });
        Ok(())
    }

    /// `CORE.WATCH prefix [FROM index]`.
    pub(crate) fn serve_watch(
        &mut self,
        env: &Env,
        (conns, conn): (&mut Connections, ConnId),
        args: Args<'_>,
    ) -> Result<(), String> {
        let from = match args.len() {
            2 => env.shared.exchange.journal().next(),
            4 if args[2].eq_ignore_ascii_case(b"from") => number(&args[3])?,
            _ => return Err(SYNTAX.to_owned()),
        };
        self.watch(conns, Watcher { conn, next: from.max(1), filter: Filter::Keys(args[1].to_vec()) })
    }

    fn watch(&mut self, conns: &mut Connections, watcher: Watcher) -> Result<(), String> {
        let resp = conns.table.client(watcher.conn);
        if resp.protocol == Protocol::V2 {
            return Err(
                "ERR pushed events require RESP3; send HELLO 3 first, or poll with CORE EVENTS FROM index".into()
            );
        }
        self.remove(watcher.conn, resp);
        resp.is_watching_core = true;
        conns.reply_now(watcher.conn, |out| out.simple("OK"));
        self.all.push(watcher);
        self.has_events_left = true;
        Ok(())
    }

    /// Pushes events to all that want them, as far as a turn allows.
    pub(crate) fn push(&mut self, env: &Env, conns: &mut Connections, budget: &mut Budget) {
        self.has_events_left = false;
        for watcher in &mut self.all {
            let journal = env.shared.exchange.journal();
            watcher.push(conns, &journal, budget);
            self.has_events_left |= watcher.next < journal.next();
        }
    }
}

impl Watcher {
    fn push(&mut self, conns: &mut Connections, journal: &Journal, budget: &mut Budget) {
        let Self { conn, next, filter } = self;
        if *next >= journal.next() || conns.is_congested(*conn) {
            return;
        }
        let Ok(buffer) = conns.outbox.buffer(*conn) else { return conns.outbox.close(*conn, Close::Now) };
        let out = &mut Encoder::new(buffer.as_vec(), Protocol::V3);
        if *next < journal.first() {
            out.push(3);
            out.text("core-gap");
            out.count(*next);
            out.count(journal.first() - 1);
        }
        for recorded in journal.from(*next) {
            *next = recorded.index + 1;
            match (&*filter, &recorded.event) {
                (Filter::All, _) => {
                    out.push(2);
                    out.text("core-event");
                    write(recorded, Form::Maps, out);
                }
                (Filter::Keys(prefix), Event::Stored { key, version })
                    if key.as_bytes().starts_with(prefix) && balance::describe(&recorded.event).is_none() =>
                {
                    out.push(4);
                    out.text("core-watch");
                    out.text(key);
                    out.count(*version);
                    out.count(recorded.index);
                }
                (Filter::Keys(_), _) => {}
            }
            if !budget.spend(1) {
                break;
            }
        }
    }
}

/// Parses the arguments of `CORE EVENTS`.
fn page(args: Args<'_>) -> Result<Page, String> {
    let mut page = Page { from: 1, count: COUNT_DEFAULT, form: Form::Maps };
    let mut words = args.iter().skip(2);
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(SYNTAX.to_owned()).and_then(number);
        if word.eq_ignore_ascii_case(b"from") {
            page.from = value()?;
        } else if word.eq_ignore_ascii_case(b"count") {
            page.count = usize::try_from(value()?).unwrap_or(COUNT_MAX).min(COUNT_MAX);
        } else if word.eq_ignore_ascii_case(b"json") && page.form == Form::Maps {
            page.form = Form::Json;
        } else if word.eq_ignore_ascii_case(b"push") && page.form == Form::Maps {
            page.form = Form::Push;
        } else {
            return Err(SYNTAX.to_owned());
        }
    }
    Ok(page)
}

pub(crate) const SYNTAX: &str = "ERR syntax error";

pub(crate) fn number(text: &[u8]) -> Result<u64, String> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or("ERR value is not an integer or out of range".to_owned())
}

/// Writes an event: a map, or its JSON.
fn write(recorded: &Recorded, form: Form, out: &mut Encoder<'_, Vec<u8>>) {
    let value = flat(recorded);
    match form {
        Form::Json => out.text(&value.to_string()),
        Form::Maps | Form::Push => write_value(&value, out),
    }
}

/// Returns an event as one flat object, with incarnations as strings.
pub(crate) fn flat(recorded: &Recorded) -> Value {
    let mut all = serde_json::json!({ "index": recorded.index, "at_ms": recorded.at_ms });
    let event = balance::describe(&recorded.event).unwrap_or_else(|| serde_json::json!(recorded.event));
    if let (Value::Object(all), Value::Object(event)) = (&mut all, event) {
        all.extend(event.into_iter().map(|(name, value)| (name, named(value))));
    }
    all
}

/// Formats incarnations as `node.incarnation`.
fn named(value: Value) -> Value {
    match value {
        Value::Object(fields) => match (fields.get("node"), fields.get("incarnation")) {
            (Some(node), Some(incarnation)) => Value::String(format!("{node}.{incarnation}")),
            _ => Value::Object(fields.into_iter().map(|(name, value)| (name, named(value))).collect()),
        },
        Value::Array(items) => Value::Array(items.into_iter().map(named).collect()),
        other => other,
    }
}

pub(crate) fn write_value(value: &Value, out: &mut Encoder<'_, Vec<u8>>) {
    match value {
        Value::Null => out.null(),
        Value::Bool(is_so) => out.count(u64::from(*is_so)),
        Value::Number(number) => out.count(number.as_u64().unwrap_or_default()),
        Value::String(text) => out.text(text),
        Value::Array(items) => {
            out.array(items.len());
            items.iter().for_each(|item| write_value(item, out));
        }
        Value::Object(fields) => {
            out.map(fields.len());
            for (name, value) in fields {
                out.text(name);
                write_value(value, out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::{GroupId, Incarnation, NodeId, ReplicaId};

    use super::*;

    #[test]
    fn an_event_is_one_object_with_incarnations_by_their_names() {
        let replica = |node| ReplicaId { node: NodeId(node), incarnation: Incarnation(7) };
        let event = Event::LossAccepted { group: GroupId(3), loss_gen: 1, missing: vec![replica(1), replica(2)] };
        let value = flat(&Recorded { index: 9, at_ms: 5, event });
        let expected = serde_json::json!({
            "index": 9, "at_ms": 5, "event": "loss_accepted", "group": 3, "loss_gen": 1, "missing": ["1.7", "2.7"],
        });
        assert_eq!(value, expected);
    }
}
