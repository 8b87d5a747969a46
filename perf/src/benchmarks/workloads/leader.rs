//! The loads that measure the busiest server's processor time, which limits a cluster that has a machine per node.

use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;

use super::generator::{Batch, Generator, OK, Shape, Source};
use super::target::Target;
use crate::clients::resp::encode;

/// The name of the section.
pub(super) const LEADER: &str = "leader";

pub(super) const LOADS: &[Load] = &[
    load("leader-set", SET, (8, 64)),
    load("leader-get", &["GET", "key:########"], (8, 64)),
    load("leader-incr", INCR, (8, 64)),
    load("leader-set-50x1", SET, (50, 1)),
    load("leader-lpush-50x1", &["LPUSH", "list", VALUE], (50, 1)),
    load("leader-eval-50x1", &["EVAL", "return redis.call('incr', KEYS[1])", "1", "counter:########"], (50, 1)),
];

const SET: &[&str] = &["SET", "key:########", VALUE];
const INCR: &[&str] = &["INCR", "counter:########"];
const VALUE: &str = "vvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvv";

pub(super) struct Load {
    pub(super) name: &'static str,
    /// The `#`s stand for the digits of a key's number.
    words: &'static [&'static str],
    pub(super) shape: Shape,
}

impl Load {
    pub(super) fn label(&self) -> String {
        format!("{}, {} × {}", self.words[0], self.shape.clients, self.shape.pipeline)
    }

    /// Returns endless requests for random keys.
    pub(super) fn requests(&self, key_count: u32, seed: u64) -> impl Source {
        let mut random = Rng::with_seed(seed);
        requests(self.words, std::iter::repeat_with(move || random.u32(..key_count)))
    }
}

/// Creates the strings and counters of all loads.
pub(super) fn preload(target: &Target, key_count: u32) -> Result<()> {
    let mut generator = Generator::connect(target, Shape::unrouted(8, 64))?;
    [SET, INCR].iter().try_for_each(|words| generator.run(&mut requests(words, 0..key_count), Duration::MAX).map(drop))
}

fn requests(words: &'static [&'static str], mut numbers: impl Iterator<Item = u32>) -> impl Source {
    let mut request = encode(words);
    let digits: Vec<usize> = (0..request.len()).rev().filter(|&at| request[at] == b'#').collect();
    let reply = match words[0] {
        "SET" => OK.to_owned(),
        "GET" => format!("${}\r\n{VALUE}\r\n", VALUE.len()),
        _ => ":?\r\n".to_owned(),
    };
    move |batch: &mut Batch| {
        let Some(mut number) = numbers.next() else { return false };
        for &at in &digits {
            request[at] = b'0' + (number % 10) as u8;
            number /= 10;
        }
        batch.requests.extend(&request);
        batch.replies.extend(reply.as_bytes());
        true
    }
}

const fn load(name: &'static str, words: &'static [&'static str], (clients, pipeline): (u32, u32)) -> Load {
    Load { name, words, shape: Shape::unrouted(clients, pipeline) }
}
