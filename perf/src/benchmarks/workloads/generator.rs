//! A closed-loop load generator: each client sends a pipeline, waits for all its replies, and sends the next.
//!
//! It shares the processors with the servers, so unlike [`crate::load`] it sleeps while it waits, and it times no single
//! request. Replies are compared with the expected bytes instead of being parsed.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::target::{Routes, TIMEOUT, Target};
use crate::clients::connection::Connection;
use crate::clients::resp::encode;

pub(crate) struct Generator<'a> {
    target: &'a Target,
    shape: Shape,
    routes: Routes,
    /// For each client in turn, one for each address.
    links: Vec<Link>,
    epoll: Epoll,
    /// The address of the last pipeline that was not routed.
    turn: usize,
}

impl<'a> Generator<'a> {
    pub(crate) fn connect(target: &'a Target, shape: Shape) -> Result<Self> {
        let routes = match shape.entry {
            Entry::FirstNode => Routes::to(&target.addresses()[..1]),
            Entry::EachNode => Routes::to(target.addresses()),
            Entry::Leader => target.routes()?,
        };
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let mut links = Vec::new();
        for (token, address) in (0..).zip((0..shape.clients).flat_map(|_| &routes.addresses)) {
            let connection = target.open(address)?;
            let interest = EpollEvent::new(EpollFlags::EPOLLIN, token);
            epoll.add(&connection, interest)?;
            links.push(Link { connection, interest, batch: Batch::default(), checked_bytes: 0 });
        }
        Ok(Self { target, shape, routes, links, epoll, turn: 0 })
    }

    /// Sends pipelines until the time is over or the requests end. Returns their count when all are answered.
    pub(crate) fn run(&mut self, requests: &mut impl Source, time: Duration) -> Result<u64> {
        self.exchange(requests, time).inspect_err(|_| self.drain())
    }

    fn exchange(&mut self, requests: &mut impl Source, time: Duration) -> Result<u64> {
        let (start, timeout) = (Instant::now(), EpollTimeout::try_from(TIMEOUT)?);
        let mut events = vec![EpollEvent::empty(); self.links.len()];
        let mut count = (0..self.shape.clients).map(|client| self.send(client, requests)).sum::<Result<u64>>()?;
        let width = self.routes.addresses.len();
        while self.links.iter().any(Link::is_waiting) {
            ensure!(!self.target.is_interrupted(), "interrupted");
            let ready = match self.epoll.wait(&mut events, timeout) {
                Ok(0) => bail!("no reply within {TIMEOUT:?}"),
                Err(Errno::EINTR) => continue,
                ready => ready?,
            };
            let has_time = start.elapsed() < time;
            for event in &events[..ready] {
                let index = usize::try_from(event.data())?;
                self.links[index].flush(&self.epoll)?;
                self.links[index].receive()?;
                let client = index / width;
                if has_time && !self.links[client * width..][..width].iter().any(Link::is_waiting) {
                    count += self.send(client.try_into()?, requests)?;
                }
            }
        }
        Ok(count)
    }

    /// Sends a client's next pipeline, and returns its length.
    fn send(&mut self, client: u32, requests: &mut impl Source) -> Result<u64> {
        let width = self.routes.addresses.len();
        let links = &mut self.links[client as usize * width..][..width];
        self.turn = (self.turn + 1) % width;
        let (turn, mut count) = (self.turn, 0);
        for _ in 0..self.shape.pipeline {
            let (links, by_slot) = (&mut *links, &self.routes.by_slot);
            let index = |slot: Option<usize>| slot.map_or(turn, |slot| usize::from(by_slot[slot]));
            if !requests.append_next(client, move |slot| &mut links[index(slot)].batch) {
                break;
            }
            count += 1;
        }
        links.iter_mut().try_for_each(|link| link.flush(&self.epoll))?;
        Ok(count)
    }

    /// Waits for the writes in flight, which could otherwise recreate keys after their removal. A server answers all
    /// earlier requests before `QUIT` closes the connection.
    fn drain(&mut self) {
        let start = Instant::now();
        for Link { connection, .. } in &mut self.links {
            connection.queue(&encode(&["QUIT"]));
            while start.elapsed() < TIMEOUT && connection.flush().and_then(|()| connection.fill()).is_ok() {
                connection.consume(connection.received().len());
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
}

/// How the load is offered.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) clients: u32,
    pub(crate) pipeline: u32,
    pub(crate) entry: Entry,
}

/// Where a client's requests enter the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    FirstNode,
    /// Pipelines go to the nodes in turn, so that even a single client loads them evenly.
    EachNode,
    /// Each pipeline is split among the leaders of its slots.
    Leader,
}

impl Shape {
    pub(crate) const fn unrouted(clients: u32, pipeline: u32) -> Self {
        Self { clients, pipeline, entry: Entry::FirstNode }
    }
}

/// A sequence of requests.
pub(crate) trait Source {
    /// Appends a client's next request to the batch for its slot, or for `None` if it is not routed. Returns false at
    /// the end.
    fn append_next<'b>(&mut self, client: u32, batch_for: impl FnOnce(Option<usize>) -> &'b mut Batch) -> bool;
}

impl<F: FnMut(&mut Batch) -> bool> Source for F {
    fn append_next<'b>(&mut self, _client: u32, batch_for: impl FnOnce(Option<usize>) -> &'b mut Batch) -> bool {
        self(batch_for(None))
    }
}

/// Encoded requests, and the replies that they must get. A `?` in a reply stands for any number.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) requests: Vec<u8>,
    pub(crate) replies: Vec<u8>,
}

/// A connection and its part of a pipeline.
struct Link {
    connection: Connection,
    interest: EpollEvent,
    batch: Batch,
    /// How much of the batch's replies has arrived.
    checked_bytes: usize,
}

impl Link {
    fn is_waiting(&self) -> bool {
        !self.batch.replies.is_empty()
    }

    fn flush(&mut self, epoll: &Epoll) -> Result<()> {
        if self.batch.requests.is_empty() && self.connection.queued_bytes() == 0 {
            return Ok(());
        }
        self.connection.send(&self.batch.requests)?;
        self.batch.requests.clear();
        let mut flags = EpollFlags::EPOLLIN;
        flags.set(EpollFlags::EPOLLOUT, self.connection.queued_bytes() > 0);
        if flags != self.interest.events() {
            self.interest = EpollEvent::new(flags, self.interest.data());
            epoll.modify(&self.connection, &mut self.interest)?;
        }
        Ok(())
    }

    fn receive(&mut self) -> Result<()> {
        self.connection.fill()?;
        let (expected, received) = (&self.batch.replies[self.checked_bytes..], self.connection.received());
        let Some((expected_len, received_len)) = match_start(expected, received) else {
            let [expected, received] = [expected, received].map(|bytes| bytes.split_inclusive(|&byte| byte == b'\n'));
            let mut lines = expected.chain([&b""[..]]).zip(received);
            let (expected, received) =
                lines.find(|(expected, received)| match_start(expected, received).is_none()).unwrap_or_default();
            let [expected, received] = [expected, received].map(|line| line.trim_ascii_end().escape_ascii());
            bail!("wrong reply: expected \"{expected}\", received \"{received}\"");
        };
        self.connection.consume(received_len);
        self.checked_bytes += expected_len;
        if self.checked_bytes == self.batch.replies.len() {
            self.batch.replies.clear();
            self.checked_bytes = 0;
        }
        Ok(())
    }
}

/// Returns how many bytes of each match, or `None` if they differ. A number that may be incomplete is left for later.
fn match_start(expected: &[u8], received: &[u8]) -> Option<(usize, usize)> {
    if expected.starts_with(received) {
        return Some((received.len(), received.len()));
    }
    let (mut expected_len, mut received_len) = (0, 0);
    while let rest @ [byte, ..] = &received[received_len..] {
        received_len += match expected.get(expected_len)? {
            b'?' if byte.is_ascii_digit() => match rest.iter().position(|byte| !byte.is_ascii_digit()) {
                Some(digit_count) => digit_count,
                None => break,
            },
            same if same == byte => 1,
            _ => return None,
        };
        expected_len += 1;
    }
    Some((expected_len, received_len))
}

pub(crate) const OK: &str = "+OK\r\n";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_mark_matches_one_whole_number() {
        let matched = |received: &str| match_start(b":?\r\n+OK\r\n", received.as_bytes());
        assert_eq!(matched(":123\r\n+OK\r\n"), Some((9, 11)));
        assert_eq!(matched(":12"), Some((1, 1)));
        for wrong in [":\r\n", ":-1\r\n", "-ERR", ":1\r\n+NO", ":1\r\n+OK\r\n+"] {
            assert_eq!(matched(wrong), None, "{wrong}");
        }
    }
}
