//! The data that events need. The stage knows what the servers hold, and writes only what is missing.

use std::net::TcpStream;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use quorate::cli::resp_client::Reply;

use super::feed;
use super::servers::{Absent, Servers};
use crate::benchmarks::workloads::generator::{Batch, Generator, OK, Shape};
use crate::benchmarks::workloads::target::Target;
use crate::clients::resp::encode;
use crate::systems::nodes::VALUE;

/// Running servers, and what the events so far have left.
pub(super) struct Stage {
    /// Open until the window closes.
    pub(super) clients: Vec<TcpStream>,
    pub(super) servers: Servers,
    shrink: u32,
    pub(super) window_min: Duration,
    /// When the prepared event happens by itself.
    pub(super) due: Option<Instant>,
    /// Multiplies the time allowed for the preparation of such an event.
    pub(super) patience: u32,
    /// The value of `expired_keys` once it is over.
    pub(super) expired_count: u64,
    pub(super) absent: Option<Absent>,
    /// The names of the write-ahead logs that a checkpoint is to replace, and the keys that hold it off.
    pub(super) old_logs: Vec<String>,
    pub(super) ballast_len: u32,
    /// The numbers of keys, of members of the sorted set, of entries of the stream, and of those pending at the reader.
    pub(super) keys: u32,
    pub(super) members: u32,
    pub(super) entries: u32,
    pub(super) pending: u32,
    /// The entries that its group has read.
    delivered: u32,
}

impl Stage {
    pub(super) fn new(servers: Servers, shrink: u32, window_min: Duration) -> Self {
        Self {
            clients: Vec::new(),
            servers,
            shrink,
            window_min,
            due: None,
            patience: 1,
            expired_count: 0,
            absent: None,
            old_logs: Vec::new(),
            ballast_len: 0,
            keys: 0,
            members: 0,
            entries: 0,
            pending: 0,
            delivered: 0,
        }
    }

    /// Returns a size of an event, after `--shrink`.
    pub(super) fn size(&self, full: u32) -> u32 {
        full.div_ceil(self.shrink)
    }

    /// Waits until the servers have finished what the last requests began, and returns how long that took.
    pub(super) fn settle(&mut self) -> Result<Duration> {
        self.servers.settle(SETTLE_MAX / self.shrink)
    }

    pub(super) fn write_feed_keys(&mut self) -> Result<()> {
        self.repeat(&["SET", "feed:########", str::from_utf8(VALUE)?], OK, 0..feed::KEYS, PIPELINE)
    }

    pub(super) fn fill_keys(&mut self) -> Result<()> {
        self.keep_keys(KEYS)
    }

    /// Writes or removes keys until there are so many, before `--shrink`.
    pub(super) fn keep_keys(&mut self, full: u32) -> Result<()> {
        let count = self.size(full);
        self.load_keys(count, PIPELINE)?;
        self.unlink_keys(count)
    }

    /// Adds keys until there are `count`.
    pub(super) fn load_keys(&mut self, count: u32, pipeline: u32) -> Result<()> {
        self.repeat(&["SET", "key:########", SMALL_VALUE], OK, self.keys..count, pipeline)?;
        self.keys = self.keys.max(count);
        Ok(())
    }

    /// Removes keys until there are `count`.
    pub(super) fn unlink_keys(&mut self, count: u32) -> Result<()> {
        let len = self.size(UNLINK_LEN);
        while self.keys > count {
            let first = self.keys.saturating_sub(len).max(count);
            let mut request = Template::new(&["UNLINK"], &["key:########"], self.keys - first);
            self.exchange(request.numbered(first), &format!(":{}\r\n", self.keys - first))?;
            self.keys = first;
        }
        Ok(())
    }

    pub(super) fn fill_sorted_set(&mut self) -> Result<()> {
        let (count, len) = (self.size(ELEMENTS), self.size(ZADD_LEN));
        while self.members < count {
            let len = len.min(count - self.members);
            let mut request = Template::new(&["ZADD", SORTED_SET], &["1########", "member:########"], len);
            self.exchange(request.numbered(self.members), &format!(":{len}\r\n"))?;
            self.members += len;
        }
        Ok(())
    }

    pub(super) fn fill_stream(&mut self) -> Result<()> {
        let count = self.size(ELEMENTS);
        self.repeat(&["XADD", STREAM, "1-1########", "px", "101.25"], "$?\r\n1-?\r\n", self.entries..count, PIPELINE)?;
        self.entries = count;
        Ok(())
    }

    /// Has a consumer read half of the stream without acknowledging it.
    pub(super) fn fill_pending(&mut self) -> Result<()> {
        self.fill_stream()?;
        if self.delivered == 0 {
            self.servers.ask(&format!("XGROUP CREATE {STREAM} group 0"))?;
        }
        let count = self.size(ELEMENTS / 2);
        let head = format!("*1\r\n*2\r\n${}\r\n{STREAM}\r\n", STREAM.len());
        self.read_entries(self.delivered..self.delivered + count - self.pending, &head, |_, len| {
            format!("XREADGROUP GROUP group reader COUNT {len} STREAMS {STREAM} >")
        })?;
        (self.delivered, self.pending) = (self.delivered + count - self.pending, count);
        Ok(())
    }

    /// Reads entries a page at a time. `line` returns the request for a first entry and a count, and `head` begins each reply.
    pub(super) fn read_entries(
        &self,
        entries: Range<u32>,
        head: &str,
        line: impl Fn(u32, u32) -> String,
    ) -> Result<()> {
        const ENTRY: &[u8] = b"*2\r\n$11\r\n1-1########\r\n*2\r\n$2\r\npx\r\n$6\r\n101.25\r\n";
        let mut pages = entries.clone().step_by(PAGE_LEN as usize);
        self.send(1, |batch| {
            let Some(first) = pages.next() else { return false };
            let len = PAGE_LEN.min(entries.end - first);
            batch.requests.extend(encode(&line(first, len).split(' ').collect::<Vec<_>>()));
            batch
                .replies
                .extend_from_slice(Template::of(format!("{head}*{len}\r\n").into(), ENTRY, len).numbered(first));
            true
        })
    }

    /// Writes keys with one deadline, which a sample puts soon after the last of them.
    pub(super) fn write_expiring(&mut self) -> Result<()> {
        const SAMPLE_DIVISOR: u32 = 10;
        let (count, began) = (self.size(EXPIRING_KEYS), Instant::now());
        let set = |option, time| ["SET", "expiring:########", SMALL_VALUE, option, time];
        self.repeat(&set("PX", "3600000"), OK, 0..count / SAMPLE_DIVISOR, PIPELINE)?;
        let left = self.patience * (began.elapsed() * SAMPLE_DIVISOR * 3 / 2 + Duration::from_millis(250));
        let deadline_ms = (SystemTime::UNIX_EPOCH.elapsed()? + left).as_millis().to_string();
        self.due = Some(Instant::now() + left);
        self.repeat(&set("PXAT", &deadline_ms), OK, 0..count, PIPELINE)?;
        self.expired_count = self.servers.info("stats", "expired_keys")? + u64::from(count);
        Ok(())
    }

    /// Sends a request for each number, whose digits replace the `#`s, and checks the replies.
    pub(super) fn repeat(&self, words: &[&str], reply: &str, mut numbers: Range<u32>, pipeline: u32) -> Result<()> {
        let mut request = Template::new(&[], words, 1);
        self.send(pipeline, |batch| {
            let Some(number) = numbers.next() else { return false };
            batch.requests.extend_from_slice(request.numbered(number));
            batch.replies.extend_from_slice(reply.as_bytes());
            true
        })
    }

    /// Sends encoded requests, and checks the replies.
    pub(super) fn exchange(&self, requests: &[u8], replies: &str) -> Result<()> {
        let mut once = Some(Batch { requests: requests.to_vec(), replies: replies.into() });
        self.send(1, |batch| once.take().map(|once| *batch = once).is_some())
    }

    fn send(&self, pipeline: u32, mut requests: impl FnMut(&mut Batch) -> bool) -> Result<()> {
        let target = Target::local(&[self.servers.address()]);
        Generator::connect(&target, Shape::unrouted(1, pipeline))?.run(&mut requests, Duration::MAX).map(drop)
    }

    /// Sends a request whose reply must be a number.
    pub(super) fn expect(&mut self, line: &str, number: u32) -> Result<()> {
        let reply = self.servers.ask(line)?;
        ensure!(reply == Reply::Int(number.into()), "{line} has returned {reply:?} instead of {number}");
        Ok(())
    }
}

/// An encoded request or reply in which each run of eight `#`s stands for a number.
pub(super) struct Template {
    bytes: Vec<u8>,
    /// Where each run ends, and what it adds to the number of the request.
    runs: Vec<(usize, u32)>,
}

impl Template {
    /// `group` follows `head` `count` times, with rising numbers.
    pub(super) fn new(head: &[&str], group: &[&str], count: u32) -> Self {
        let body = |words: &[&str]| encode(words).split_off(format!("*{}\r\n", words.len()).len());
        let mut bytes = format!("*{}\r\n", head.len() + group.len() * count as usize).into_bytes();
        bytes.extend(body(head));
        Self::of(bytes, &body(group), count)
    }

    /// The same for encoded parts.
    fn of(mut bytes: Vec<u8>, group: &[u8], count: u32) -> Self {
        let mut runs = Vec::new();
        let ends: Vec<usize> = (1..group.len()).filter(|end| group[end - 1] == b'#' && group[*end] != b'#').collect();
        for offset in 0..count {
            runs.extend(ends.iter().map(|end| (bytes.len() + end, offset)));
            bytes.extend_from_slice(group);
        }
        Self { bytes, runs }
    }

    pub(super) fn numbered(&mut self, first: u32) -> &[u8] {
        for &(end, offset) in &self.runs {
            let mut number = first + offset;
            for digit in self.bytes[end - DIGITS..end].iter_mut().rev() {
                *digit = b'0' + (number % 10) as u8;
                number /= 10;
            }
        }
        &self.bytes
    }
}

pub(super) fn items(reply: &Reply) -> Result<&[Reply]> {
    let Reply::Array(items) = reply else { bail!("expected a list, received {reply:?}") };
    Ok(items)
}

pub(super) fn item(reply: &Reply, index: usize) -> Result<&Reply> {
    items(reply)?.get(index).context("a list is too short")
}

/// The hash tag of the keys of scripts and transactions.
pub(super) const TAG: &str = "{event}";
pub(super) const SORTED_SET: &str = "sorted-set";
pub(super) const STREAM: &str = "stream";
pub(super) const SMALL_VALUE: &str = "0123456789abcdef";
pub(super) const KEYS: u32 = 1_000_000;
pub(super) const LOADED_KEYS: u32 = 1_500_000;
pub(super) const UNLINKED_KEYS: u32 = 20 * UNLINK_LEN;
const UNLINK_LEN: u32 = 10_000;
const EXPIRING_KEYS: u32 = 500_000;
const ELEMENTS: u32 = 1_000_000;
const PAGE_LEN: u32 = 1_000;
const ZADD_LEN: u32 = 10_000;
/// Requests in flight during a preparation.
const PIPELINE: u32 = 4_096;
const SETTLE_MAX: Duration = Duration::from_secs(30);
const DIGITS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_numbers_each_group_of_words() {
        let expected = encode(&["ZADD", "z", "100000099", "m:00000099", "100000100", "m:00000100"]);
        assert_eq!(Template::new(&["ZADD", "z"], &["1########", "m:########"], 2).numbered(99), expected);
    }
}
