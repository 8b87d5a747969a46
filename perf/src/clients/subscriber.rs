//! A driver whose writes complete when a subscriber receives their keyspace notifications.
//!
//! One thread holds both connections, so both times come from one clock, wherever the nodes are.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;

use super::connection::Connection;
use super::resp::{Reply, RespDriver, call_on, parse_last_two};
use crate::load::{Admission, Completion, Driver, DriverError, Outcome, RequestId};

pub(crate) struct SubscriberDriver {
    writer: RespDriver,
    subscriber: Connection,
    /// The writes without a notification, by the number of their key. Notifications are in order only per key.
    waiting: BTreeSet<(u64, RequestId)>,
    replies: Vec<Completion>,
}

impl SubscriberDriver {
    /// Subscribes to the keys of `writer`, which begin with `prefix`.
    pub(crate) fn new(writer: RespDriver, mut subscriber: Connection, prefix: &str, timeout: Duration) -> Result<Self> {
        call_on(&mut subscriber, &["PSUBSCRIBE", &format!("__keyspace@0__:{prefix}*")], timeout)?;
        Ok(Self { writer, subscriber, waiting: BTreeSet::new(), replies: Vec::new() })
    }
}

impl Driver for SubscriberDriver {
    fn try_send(&mut self, request: RequestId) -> Result<Admission, DriverError> {
        let admission = self.writer.try_send(request)?;
        if admission == Admission::Accepted {
            self.waiting.insert((self.writer.key_number(request), request));
        }
        Ok(admission)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> Result<(), DriverError> {
        self.writer.poll(&mut self.replies)?;
        for reply in self.replies.drain(..).filter(|reply| reply.outcome == Outcome::Refused) {
            if self.waiting.remove(&(self.writer.key_number(reply.request), reply.request)) {
                completions.push(reply);
            }
        }
        self.subscriber.fill()?;
        while let Some((message, len)) = parse_last_two(self.subscriber.received())? {
            if let [Reply::Bulk(channel), Reply::Bulk(b"set")] = message
                && let Some(key) = key_number(channel)
                && let Some(&(_, request)) = self.waiting.range((key, RequestId(0))..=(key, RequestId(u64::MAX))).next()
            {
                self.waiting.remove(&(key, request));
                completions.push(Completion { request, outcome: Outcome::Done });
            }
            self.subscriber.consume(len);
        }
        Ok(())
    }

    fn first_refusal(&self) -> Option<&str> {
        self.writer.first_refusal()
    }
}

fn key_number(channel: &[u8]) -> Option<u64> {
    str::from_utf8(channel).ok()?.rsplit_once(':')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::connection::Listener;
    use crate::clients::resp::{CALL_WITHIN, encode};

    #[test]
    fn a_notification_completes_the_oldest_write_of_its_key_and_a_reply_does_not() {
        let listener = Listener::bind(&"127.0.0.1:0".parse().unwrap()).unwrap();
        let pair = || (Connection::connect(&listener.address().unwrap()).unwrap(), listener.accept().unwrap());
        let ((writer, mut replies), (subscriber, mut messages)) = (pair(), pair());
        messages.send(b"*3\r\n$10\r\npsubscribe\r\n$1\r\n*\r\n:1\r\n").unwrap();
        let writer = RespDriver::over(writer, "p:", b"value").with_keys(2);
        let mut driver = SubscriberDriver::new(writer, subscriber, "p:", CALL_WITHIN).unwrap();
        for id in 0..4 {
            assert_eq!(driver.try_send(RequestId(id)).unwrap(), Admission::Accepted);
        }
        let mut poll = |count: usize| {
            let mut completions = Vec::new();
            while completions.len() < count {
                driver.poll(&mut completions).unwrap();
            }
            completions.iter().map(|completion| (completion.request.0, completion.outcome)).collect::<Vec<_>>()
        };
        replies.send(b"+OK\r\n-OOM full\r\n+OK\r\n+OK\r\n").unwrap();
        assert_eq!(poll(1), [(1, Outcome::Refused)]);
        for (key, event) in [(0, "evicted"), (1, "set"), (1, "set"), (0, "set"), (0, "set")] {
            messages.send(&encode(&["pmessage", "*", &format!("__keyspace@0__:p:key:{key:012}"), event])).unwrap();
        }
        assert_eq!(poll(3), [3, 0, 2].map(|id| (id, Outcome::Done)));
    }
}
