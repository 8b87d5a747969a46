//! Reads a topic filter of an MQTT 3.1.1 broker, with QoS 1 and a persistent session.
//!
//! # Threads
//! One thread drives the connection and blocks when the writer is behind. The writer never blocks on it: the request channel
//! has room for an acknowledgement of every packet id, and nothing waits while it holds the lock. A second connection, on its
//! own thread, watches the broker's drop counter.

mod drops;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rumqttc::Event::{Incoming, Outgoing};
use rumqttc::{
    Client, ConnectReturnCode, Connection, ConnectionError, MqttOptions, Packet, Publish, QoS, SubscribeReasonCode,
};

use super::marks::Mark;
use super::rows::{Delivery, Mapper};
use super::{Event, Link, Position, Retained, Setup, spawn_reader};
use crate::connectors::feed::error::shown;
use crate::connectors::login::Login;
use drops::{COUNTER_TOPIC, Drops};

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
    let mark = Mark::new(&format!("{name}\n{host}:{port}"), "session");
    let had_session = setup.marks.has_reached(&mark, 0)?;
    let mut options = options_for(&name);
    options.set_clean_session(false).set_manual_acks(true).set_max_packet_size(PACKET_BYTES_MAX, PACKET_BYTES_MAX);
    let (client, mut connection) = Client::new(options, REQUESTS_MAX);
    let session = Arc::new(Session { client, events: setup.events.clone(), state: Mutex::default() });
    let mut reader = Reader {
        session: Arc::clone(&session),
        filter: filter.to_owned(),
        mapper,
        receipt: 0,
        had_session,
        retained: Retained::NewSession,
        is_subscribed: false,
        warns_of_retained: setup.plan.sequence.is_none(),
        warns_of_redelivery: setup.plan.unprotected().is_some(),
    };
    if let Some(Incoming(packet)) = connection.iter().next().transpose().map_err(|error| describe(&error))? {
        reader.handle_packet(packet)?;
    }
    setup.marks.raise(&mark, 0)?;
    let (monitor, counters) = Client::new(options_for(&format!("{name}-sys")), 2);
    monitor.try_subscribe(COUNTER_TOPIC, QoS::AtMostOnce).map_err(|error| error.to_string())?;
    let handle = Handle { session: Arc::clone(&session), monitor };
    thread::spawn(move || session.watch_drops(counters));
    let (source, acknowledge) = (setup.source(), Box::new(move |receipt| handle.acknowledge(receipt)));
    let ended = spawn_reader(setup.events, move || reader.follow(connection));
    Ok(Link { source, acknowledge, checkpoints: None, ended: Some(ended) })
}

/// What the threads share.
struct Session {
    client: Client,
    events: SyncSender<Event>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Packet ids of the current connection, by receipt.
    unacknowledged: HashMap<u64, u16>,
    drops: Drops,
    is_closed: bool,
}

impl Session {
    fn send(&self, event: Event) {
        // If the writer is gone, its handle disconnects.
        let _ = self.events.send(event);
    }

    /// Ends at the first error, because many brokers forbid this topic or a second connection.
    fn watch_drops(&self, mut connection: Connection) {
        for event in connection.iter().map_while(Result::ok) {
            let Incoming(Packet::Publish(publish)) = event else { continue };
            let Ok(count) = String::from_utf8_lossy(&publish.payload).parse() else { continue };
            if !self.state.lock().drops.record_counter(count) {
                continue;
            }
            self.send(Event::Warning(format!(
                "the MQTT broker has dropped {count} messages from full queues since it started, over all its clients"
            )));
            // The newest messages are the ones dropped, so only a later packet shows the hole. Request one, the retained
            // counter, once the backlog is drained.
            loop {
                thread::sleep(RETRY_AFTER);
                let state = self.state.lock();
                if state.unacknowledged.is_empty() || state.is_closed {
                    break;
                }
            }
            let _ = self.client.try_subscribe(COUNTER_TOPIC, QoS::AtLeastOnce);
            let _ = self.client.try_unsubscribe(COUNTER_TOPIC);
        }
    }
}

/// The writer's end. Dropping it disconnects, after the queued acknowledgements.
struct Handle {
    session: Arc<Session>,
    monitor: Client,
}

impl Handle {
    fn acknowledge(&self, receipt: u64) {
        // The lock keeps this from slipping onto a later connection, where the id may belong to another message.
        let mut state = self.session.state.lock();
        if let Some(pkid) = state.unacknowledged.remove(&receipt) {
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
    receipt: u64,
    /// Whether the broker should know this client.
    had_session: bool,
    retained: Retained,
    is_subscribed: bool,
    /// Whether the warning about unnumbered retained copies is still due.
    warns_of_retained: bool,
    warns_of_redelivery: bool,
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
        state.unacknowledged.clear();
        state.drops.record_disconnect();
        connection.eventloop.clean();
        Ok(())
    }

    fn handle_packet(&mut self, packet: Packet) -> Result<(), String> {
        match packet {
            Packet::ConnAck(answer) => {
                self.session.send(Event::Connected);
                if std::mem::replace(&mut self.had_session, true) && !answer.session_present {
                    let why = "the MQTT broker lost this reader's session, and with it any messages published while it was \
                               disconnected; enable persistence on the broker";
                    self.session.send(Event::Gap { why: why.to_owned(), position: None });
                }
                self.retained = if answer.session_present { Retained::ResumedSession } else { Retained::NewSession };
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
            Packet::Publish(publish) => self.handle_publish(&publish),
            _ => {}
        }
        Ok(())
    }

    fn handle_publish(&mut self, publish: &Publish) {
        let lost = self.session.state.lock().drops.record_packet(publish);
        if lost > 0 {
            let why = format!("lost {lost} messages: the MQTT broker's queue was full; raise its max_queued_messages");
            self.session.send(Event::Gap { why, position: None });
        }
        let label = format!("topic {}", shown(&publish.topic));
        let is_wanted = matches(&publish.topic, &self.filter);
        if !is_wanted && publish.topic == COUNTER_TOPIC {
            let _ = self.session.client.try_ack(publish);
            return;
        }
        self.receipt += 1;
        if publish.qos != QoS::AtMostOnce {
            self.session.state.lock().unacknowledged.insert(self.receipt, publish.pkid);
        }
        let (position, retained) =
            (Position { sequence: self.receipt, time_ns: 0, partition: None }, publish.retain.then_some(self.retained));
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
        if publish.dup && !publish.retain && self.warns_of_redelivery {
            let text = format!("{label}: redelivered, and so possibly applied twice; --sequence prevents that");
            self.session.send(Event::Warning(text));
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
