//! Reads a topic filter of an MQTT 3.1.1 broker, with QoS 1 and a persistent session.
//!
//! # Position
//! A checkpoint keeps the id of the last packet, so that a hole also shows between two runs. Its sequence is a count of packets,
//! which only grows, above the 16 bits of that id. Packets are acknowledged in order, once the checkpoint covers them.
//!
//! The broker flags as redelivered whatever it had sent, applied or not. So the mark `run` is odd while a run may have written
//! above the checkpoint, and even after a clean end. The mark `session` numbers the sessions that were new at a start.
//!
//! # Threads
//! One thread drives the connection and blocks when the writer is behind. The writer never blocks on it: the request channel
//! has room for an acknowledgement of every packet id, and nothing waits while it holds the lock. A second connection, on its
//! own thread, reads the broker's version and drop counter. A third thread asks for a packet when the feed pauses.

mod drops;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rumqttc::Event::{Incoming, Outgoing};
use rumqttc::{
    Client, ConnectReturnCode, Connection, ConnectionError, MqttOptions, Packet, Publish, QoS, SubscribeReasonCode,
};

use super::checkpoint::{Checkpoint, Checkpoints};
use super::marks::{Mark, Marks};
use super::readers::{self, Past};
use super::rows::{Delivery, Mapper};
use super::{Event, Link, Position, Retained, Setup, spawn_reader};
use crate::connectors::feed::error::shown;
use crate::connectors::login::Login;
use drops::{COUNTER_TOPIC, Drops, Novelty, VERSION_TOPIC};

/// Connects and starts the threads. `host` may start with `USER:PASSWORD@`.
pub(super) fn open(mut setup: Setup<'_>, host: &str, port: u16, filter: &str) -> Result<Link, String> {
    let (name, mapper) = (setup.reader_name(filter), Mapper::new(setup.plan)?);
    let (login, host) = Login::split(host);
    let login = Login::or_environment(login, "MQTT");
    let options_for = |id: &str| {
        let mut options = MqttOptions::new(id, host, port);
        if let Some(Login { user, password }) = &login {
            options.set_credentials(user, password.as_deref().unwrap_or_default());
        }
        options
    };
    let feed = format!("{name}\n{host}:{port}");
    let (session_mark, run_mark) = (Mark::new(&feed, "session"), Mark::new(&feed, "run"));
    let stored = Checkpoint::new(&feed, None).load_sequence(&mut setup.marks)?.unwrap_or(0);
    let last_id = u16::try_from(stored % (1 << u16::BITS)).expect("it is a remainder");
    let (last_session, last_run) = (setup.marks.read(&session_mark)?, setup.marks.read(&run_mark)?);
    readers::register(&mut setup, &format!("mqtt\n{host}:{port}\n{filter}"), &name, Past::of(last_session.is_some()))?;
    let (run, mut drops) = (last_run.map_or(1, |last| (last + 1) | 1), Drops::after(last_id));
    drops.is_caught_up = last_run.is_some_and(|last| last % 2 == 0);
    drops.may_restart = drops.is_caught_up;
    let state = Mutex::new(State { count: stored >> u16::BITS, drops, ..State::default() });
    let mut options = options_for(&name);
    options.set_clean_session(false).set_manual_acks(true).set_max_packet_size(PACKET_BYTES_MAX, PACKET_BYTES_MAX);
    let (client, mut connection) = Client::new(options, REQUESTS_MAX);
    let session = Arc::new(Session { client, events: setup.events.clone(), state, identified: Condvar::new() });
    let mut reader = Reader {
        session: Arc::clone(&session),
        filter: filter.to_owned(),
        mapper,
        had_session: last_session.is_some(),
        seal: Some(Event::Seal(run_mark.slot(), run_mark.raise(run + 1))),
        retained: Retained::NewSession,
        is_subscribed: false,
        warns_of_retained: setup.plan.sequence.is_none(),
        is_unprotected: setup.plan.unprotected().is_some(),
    };
    if let Some(Incoming(packet)) = connection.iter().next().transpose().map_err(|error| describe(&error))? {
        reader.handle_packet(packet)?;
    }
    let number = last_session.unwrap_or(0) + u64::from(matches!(reader.retained, Retained::NewSession));
    setup.marks.raise(&session_mark, number)?;
    setup.marks.raise(&run_mark, run)?;
    session.state.lock().drops.may_overlap =
        record_filter(&mut setup.marks, (&feed, filter), (number, reader.retained))?;
    let (monitor, statistics) = Client::new(options_for(&format!("{name}-sys")), 8);
    let handle = Handle { session: Arc::clone(&session), monitor: monitor.clone() };
    let (watcher, filter) = (Arc::clone(&session), filter.to_owned());
    thread::spawn(move || watcher.watch_broker(&monitor, statistics));
    thread::spawn(move || session.probe_in_pauses(&filter));
    let (source, acknowledge) = (setup.source(), Box::new(move |sequence| handle.acknowledge(sequence)));
    let ended = spawn_reader(setup.events, move || reader.follow(connection));
    Ok(Link { source, acknowledge, checkpoints: Some(Checkpoints::new(feed)), ended: Some(ended) })
}

/// Records that the session of this number subscribes to a filter, and returns whether it may have another one too.
fn record_filter(
    marks: &mut Marks<'_>,
    (feed, filter): (&str, &str),
    (number, session): (u64, Retained),
) -> Result<bool, String> {
    let (known, mixed) = (Mark::new(&format!("{feed}\n{filter}"), "filter"), Mark::new(feed, "mixed"));
    if matches!(session, Retained::ResumedSession) && !marks.has_reached(&known, number)? {
        marks.raise(&mixed, number)?;
    }
    marks.raise(&known, number)?;
    marks.has_reached(&mixed, number)
}

/// What the threads share.
struct Session {
    client: Client,
    events: SyncSender<Event>,
    state: Mutex<State>,
    /// Signals [`State::is_identified`].
    identified: Condvar,
}

#[derive(Default)]
struct State {
    /// Packet ids of the current connection, by the sequence of their position.
    unacknowledged: HashMap<u64, u16>,
    /// The upper part of the latest position.
    count: u64,
    drops: Drops,
    /// Messages with an id since the last probe.
    unprobed: u64,
    is_probe_due: bool,
    /// A pause that the broker has yet to confirm: its count, and the topic to probe.
    pause: Option<(u64, &'static str)>,
    /// Whether the broker has told its version, or the wait for that is over.
    is_identified: bool,
    connections: u64,
    is_connected: bool,
    is_closed: bool,
}

impl State {
    /// Returns a new position, with an even count.
    fn advance(&mut self) -> Position {
        self.count = (self.count | 1) + 1;
        self.position()
    }

    /// Returns the position of a QoS 0 message. The broker sends any number of them, so those in a row share one.
    fn stay(&mut self) -> Position {
        self.count |= 1;
        self.position()
    }

    fn position(&self) -> Position {
        Position { sequence: self.count << u16::BITS | u64::from(self.drops.last_id()), time_ns: 0, partition: None }
    }
}

impl Session {
    fn send(&self, event: Event) {
        // If the writer is gone, its handle disconnects.
        let _ = self.events.send(event);
    }

    fn report_losses(&self) {
        let take_loss = || self.state.lock().drops.take_loss();
        std::iter::from_fn(take_loss).for_each(|why| self.send(Event::Gap { why, position: None }));
        let warning = self.state.lock().drops.take_warning();
        warning.into_iter().for_each(|text| self.send(Event::Warning(text.to_owned())));
    }

    /// Reads the broker's version and drop counter. Many brokers forbid these topics or a second connection, so an attempt
    /// that has read nothing is repeated only when the main connection is.
    fn watch_broker(&self, monitor: &Client, mut connection: Connection) {
        loop {
            let (connections, mut has_read) = (self.state.lock().connections, false);
            for event in connection.iter().map_while(Result::ok) {
                match event {
                    Incoming(Packet::ConnAck(_)) => {
                        for topic in [VERSION_TOPIC, COUNTER_TOPIC] {
                            // The channel has room, and a failure is reported as an unknown broker.
                            let _ = monitor.try_subscribe(topic, QoS::AtMostOnce);
                        }
                    }
                    Incoming(Packet::Publish(publish)) => {
                        has_read = true;
                        self.handle_statistic(&publish);
                    }
                    _ => {}
                }
            }
            loop {
                thread::sleep(RETRY_AFTER);
                let state = self.state.lock();
                if state.is_closed {
                    return;
                } else if state.is_connected && (has_read || state.connections != connections) {
                    break;
                }
            }
        }
    }

    fn handle_statistic(&self, publish: &Publish) {
        if publish.topic == VERSION_TOPIC {
            let mut state = self.state.lock();
            (state.drops.is_mosquitto, state.is_identified) = (publish.payload.starts_with(b"mosquitto"), true);
            self.identified.notify_one();
        } else if let Ok(count) = String::from_utf8_lossy(&publish.payload).parse()
            && self.state.lock().drops.record_counter(count)
        {
            self.state.lock().is_probe_due = true;
            self.send(Event::Warning(format!(
                "the MQTT broker has dropped {count} messages from full queues since it started, over all its clients"
            )));
        }
        self.report_losses();
    }

    /// The newest messages are the ones dropped, so only a later packet shows the hole. This requests one, a retained statistic, if
    /// the broker's answer confirms the pause. It must not wait in a queue: a restart of the broker discards it, which leaves a hole.
    fn probe_if_paused(&self) {
        let mut state = self.state.lock();
        if let Some((count, topic)) = state.pause.take()
            && count == state.count
        {
            (state.is_probe_due, state.unprobed) = (false, 0);
            let _ = (self.client.try_subscribe(topic, QoS::AtLeastOnce), self.client.try_unsubscribe(topic));
        }
    }

    /// Looks for a pause of the feed after its queue may have been full. Silence may also be a slow broker, so this sends a request
    /// without effect, whose answer follows whatever is queued.
    fn probe_in_pauses(&self, filter: &str) {
        let mut previous = None;
        for check in 1_u64.. {
            thread::sleep(CHECK_INTERVAL);
            let mut state = self.state.lock();
            if state.is_closed {
                return;
            }
            let is_paused = previous.replace(state.count) == Some(state.count) && state.unacknowledged.is_empty();
            if let Some(topic) = state.drops.probe_topic().filter(|topic| !matches(topic, filter))
                && is_paused
                && state.is_connected
                && state.pause.is_none()
                && (state.is_probe_due || state.unprobed >= UNPROBED_MAX)
            {
                state.pause = self.client.try_unsubscribe(topic).is_ok().then_some((state.count, topic));
            }
            let is_unknown = check == UNKNOWN_AFTER_CHECKS && !state.drops.is_mosquitto;
            drop(state);
            if is_unknown {
                self.send(Event::Warning(format!(
                    "messages that the MQTT broker drops may go unnoticed; detecting that needs Mosquitto, and the right to \
                     read {VERSION_TOPIC}"
                )));
            }
        }
    }
}

/// The writer's end. Dropping it disconnects, after the queued acknowledgements.
struct Handle {
    session: Arc<Session>,
    monitor: Client,
}

impl Handle {
    fn acknowledge(&self, sequence: u64) {
        // The lock keeps this from slipping onto a later connection, where the id may belong to another message.
        let mut state = self.session.state.lock();
        if let Some(pkid) = state.unacknowledged.remove(&sequence) {
            // It fails only if the reader has ended, and then the broker redelivers.
            let _ = self.session.client.try_ack(&Publish { pkid, ..Publish::new("", QoS::AtLeastOnce, "") });
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.session.state.lock().is_closed = true;
        let _ = (self.session.client.try_disconnect(), self.monitor.try_disconnect());
    }
}

struct Reader {
    session: Arc<Session>,
    filter: String,
    mapper: Mapper,
    /// Whether the broker should know this client.
    had_session: bool,
    /// Sent once the writer has every message that an earlier run may have written.
    seal: Option<Event>,
    retained: Retained,
    is_subscribed: bool,
    /// Whether the warning about unnumbered retained copies is still due.
    warns_of_retained: bool,
    /// Whether a message that is passed on twice takes effect twice.
    is_unprotected: bool,
}

impl Reader {
    fn follow(mut self, mut connection: Connection) -> Result<(), String> {
        while let Ok(event) = connection.recv() {
            match event {
                Ok(Incoming(packet)) => self.handle_packet(packet)?,
                Ok(Outgoing(_)) => {}
                Err(_) if self.session.state.lock().is_closed => break,
                Err(error @ ConnectionError::ConnectionRefused(code))
                    if code != ConnectReturnCode::ServiceUnavailable =>
                {
                    return Err(describe(&error));
                }
                Err(error) => {
                    self.forget_connection(&mut connection)?;
                    self.session.send(Event::Outage(describe(&error)));
                    thread::sleep(RETRY_AFTER);
                }
            }
        }
        Ok(())
    }

    /// Takes the last packets of a broken connection and discards its acknowledgements.
    fn forget_connection(&mut self, connection: &mut Connection) -> Result<(), String> {
        while let Some(event) = connection.eventloop.state.events.pop_front() {
            if let Incoming(packet) = event {
                self.handle_packet(packet)?;
            }
        }
        let mut state = self.session.state.lock();
        // Attempts to reconnect end here too.
        if state.is_connected {
            state.drops.may_restart = state.unacknowledged.is_empty();
        }
        state.unacknowledged.clear();
        state.drops.record_disconnect();
        (state.is_connected, state.pause) = (false, None);
        connection.eventloop.clean();
        Ok(())
    }

    fn handle_packet(&mut self, packet: Packet) -> Result<(), String> {
        match packet {
            Packet::ConnAck(answer) => {
                self.retained = if answer.session_present { Retained::ResumedSession } else { Retained::NewSession };
                self.on_connected();
                // A session of an earlier run may have another filter, so each run subscribes at least once.
                self.is_subscribed &= answer.session_present;
                if !self.is_subscribed {
                    let subscribed = self.session.client.try_subscribe(&self.filter, QoS::AtLeastOnce);
                    subscribed.map_err(|_| "invalid MQTT topic filter")?;
                }
            }
            Packet::SubAck(answer) if !self.is_subscribed => {
                self.is_subscribed = true;
                if answer.return_codes.contains(&SubscribeReasonCode::Failure) {
                    return Err(
                        "the MQTT broker refused the subscription; check its access rules for this topic".into()
                    );
                }
                if answer.return_codes.contains(&SubscribeReasonCode::Success(QoS::AtMostOnce)) {
                    let text = "the MQTT broker granted only QoS 0, so it will not queue or redeliver messages";
                    self.session.send(Event::Warning(text.to_owned()));
                }
            }
            Packet::UnsubAck(_) => self.session.probe_if_paused(),
            Packet::Publish(publish) => self.handle_publish(&publish),
            _ => {}
        }
        if let Some(seal) = self.seal.take_if(|_| self.session.state.lock().drops.is_caught_up) {
            self.session.send(seal);
        }
        Ok(())
    }

    fn on_connected(&mut self) {
        self.session.send(Event::Connected);
        let is_new = matches!(self.retained, Retained::NewSession);
        let mut state = self.session.state.lock();
        (state.connections, state.is_connected, state.is_probe_due) = (state.connections + 1, true, !is_new);
        if is_new {
            state.drops.record_new_session();
        }
        let position = state.advance();
        drop(state);
        if std::mem::replace(&mut self.had_session, true) && is_new {
            let why = "the MQTT broker lost this reader's session, and with it any messages published while it was \
                       disconnected; enable persistence on the broker";
            self.session.send(Event::Gap { why: why.to_owned(), position: None });
        }
        self.session.send(Event::Vacant(position));
    }

    fn record_packet(&self, publish: &Publish) -> (Position, Novelty) {
        let mut state = self.session.state.lock();
        if publish.qos == QoS::AtMostOnce {
            return (state.stay(), Novelty::New);
        }
        if publish.dup && self.is_unprotected {
            // Redeliveries can arrive before the version, which decides what their ids mean.
            self.session.identified.wait_while_for(&mut state, |state| !state.is_identified, VERSION_WAIT);
            state.is_identified = true;
        }
        let (novelty, position) = (state.drops.record_packet(publish), state.advance());
        state.unacknowledged.insert(position.sequence, publish.pkid);
        state.unprobed += 1;
        (position, novelty)
    }

    fn handle_publish(&mut self, publish: &Publish) {
        let (position, novelty) = self.record_packet(publish);
        self.session.report_losses();
        let (label, retained) = (format!("topic {}", shown(&publish.topic)), publish.retain.then_some(self.retained));
        let is_wanted = matches(&publish.topic, &self.filter);
        let is_probe = !is_wanted && [VERSION_TOPIC, COUNTER_TOPIC].contains(&publish.topic.as_str());
        if is_probe || (self.is_unprotected && novelty == Novelty::Repeated) {
            return self.session.send(Event::Vacant(position));
        }
        if !is_wanted {
            let why = format!(
                "{label}: discarded, because it matches only an earlier subscription; use one --source per filter"
            );
            return self.session.send(Event::Malformed { why, position });
        }
        if matches!(retained, Some(Retained::ResumedSession)) && std::mem::take(&mut self.warns_of_retained) {
            let text = "retained messages may be outdated, so they only create missing keys and fields; --sequence applies newer ones";
            self.session.send(Event::Warning(text.to_owned()));
        }
        if self.is_unprotected && novelty == Novelty::Unknown && !publish.retain {
            let why = format!("{label}: redelivered, and so possibly applied twice; --sequence prevents that");
            self.session.send(Event::Gap { why, position: None });
        }
        let delivery = Delivery { label, number: None, position, retained };
        self.session.send(self.mapper.map_record(Some(publish.topic.as_bytes()), &publish.payload, delivery));
    }
}

fn matches(topic: &str, filter: &str) -> bool {
    let shared = filter.strip_prefix("$share/").and_then(|rest| Some(rest.split_once('/')?.1));
    let filter = shared.or(filter.strip_prefix("$queue/")).unwrap_or(filter);
    // The library's matcher rejects every `$` topic and panics on a multi-byte first character, hence the added level.
    (filter.starts_with('$') || !topic.starts_with('$'))
        && rumqttc::matches(&format!("/{topic}"), &format!("/{filter}"))
}

fn describe(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ConnectionRefused(
            ConnectReturnCode::NotAuthorized | ConnectReturnCode::BadUserNamePassword,
        ) => "the MQTT broker refused the login; check the URL, or MQTT_USER and MQTT_PASSWORD".to_owned(),
        _ => format!("no connection to the MQTT broker: {error}"),
    }
}

/// The protocol's maximum. A packet above the limit could never be acknowledged, and would block all later ones.
const PACKET_BYTES_MAX: usize = 256 << 20;
/// More than there are packet ids.
const REQUESTS_MAX: usize = 1 << 17;
const RETRY_AFTER: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const VERSION_WAIT: Duration = Duration::from_secs(3);
/// A broker that has not named itself by then is reported as unknown.
const UNKNOWN_AFTER_CHECKS: u64 = 15;
/// Mosquitto's default for messages in flight. Fewer cannot have filled the queue of a connected client.
const UNPROBED_MAX: u64 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_matched_as_the_broker_does() {
        for (topic, filter) in [("a", "a/#"), ("über/x", "+/x"), ("a/b", "$share/group/a/+"), ("$aws/x", "$aws/#")] {
            assert!(matches(topic, filter), "{topic} {filter}");
        }
        for (topic, filter) in [("test/1", "prod/#"), ("a/b/c", "a/+"), (COUNTER_TOPIC, "#")] {
            assert!(!matches(topic, filter), "{topic} {filter}");
        }
    }
}
