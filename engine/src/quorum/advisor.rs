//! Compares the possible write quorums by measured latency and by the failures they tolerate.
//!
//! # Bounds
//! The latest [`ROUNDS_MAX`] rounds, of which those of the last [`WINDOW`] count.

use core::time::Duration;
use std::collections::VecDeque;

use super::meter::Round;
use super::reply::{Fields, number, write_number};
use crate::base::time::Instant;
use crate::machine::answer::{Answer, AnswerSink};

const ROUNDS_MAX: usize = 4096;
const WINDOW: Duration = Duration::from_secs(60);

/// The rounds that the leaders of one node have timed.
#[derive(Clone, Debug)]
pub struct Advisor {
    rounds: VecDeque<Round>,
}

impl Default for Advisor {
    fn default() -> Self {
        Self { rounds: VecDeque::with_capacity(ROUNDS_MAX) }
    }
}

impl Advisor {
    /// Adds a round from [`Engine::take_round`](crate::engine::Engine::take_round). Does not allocate.
    pub fn record(&mut self, round: Round) {
        if self.rounds.len() == ROUNDS_MAX {
            self.rounds.pop_front();
        }
        self.rounds.push_back(round);
    }

    /// Returns one row for each W from 1 to `replicas`.
    #[must_use]
    pub fn advise(&self, replicas: usize, now: Instant) -> Vec<Advice> {
        let latencies: Vec<_> = (1..=replicas).map(|members| self.latency(members, now)).collect();
        let advice = |write_quorum: usize| {
            let read_quorum = replicas - write_quorum + 1;
            Advice {
                read_quorum,
                write_quorum,
                read: latencies[read_quorum.max(write_quorum) - 1],
                write: latencies[write_quorum - 1],
                survives: write_quorum - 1,
                available: (write_quorum - 1).min(replicas - write_quorum),
            }
        };
        (1..=replicas).map(advice).collect()
    }

    fn latency(&self, members: usize, now: Instant) -> Option<Percentiles> {
        let recent = self.rounds.iter().filter(|round| now.since(round.sent()) <= WINDOW);
        let mut micros: Vec<u32> = recent.filter_map(|round| round.micros(members)).collect();
        let mut percentile = |percent: usize| {
            let rank = (micros.len() * percent).div_ceil(100).checked_sub(1)?;
            Some(Duration::from_micros((*micros.select_nth_unstable(rank).1).into()))
        };
        Some(Percentiles { p50: percentile(50)?, p99: percentile(99)? })
    }
}

/// One choice of W, with the smallest R that intersects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Advice {
    /// R, which is N − W + 1.
    pub read_quorum: usize,
    /// W.
    pub write_quorum: usize,
    /// How long a leader would wait to confirm a read; `None` without samples.
    pub read: Option<Percentiles>,
    /// How long a leader would wait to commit a write; `None` without samples.
    pub write: Option<Percentiles>,
    /// How many nodes can be lost without losing a committed write.
    pub survives: usize,
    /// How many nodes, whichever they are, can be lost while writes continue.
    pub available: usize,
}

/// A summary of measured latencies, in whole microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Percentiles {
    /// The median.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
}

const READ_FIELDS: [&str; 2] = ["read_p50_us", "read_p99_us"];
const WRITE_FIELDS: [&str; 2] = ["write_p50_us", "write_p99_us"];

impl Advice {
    /// Encodes the reply.
    pub fn write_all(rows: &[Self], out: &mut AnswerSink<'_>) {
        out.array(rows.len());
        for row in rows {
            out.map(8);
            write_number(out, "r", row.read_quorum);
            write_number(out, "w", row.write_quorum);
            write_latency(out, READ_FIELDS, row.read);
            write_latency(out, WRITE_FIELDS, row.write);
            write_number(out, "survives", row.survives);
            write_number(out, "available", row.available);
        }
    }

    /// Decodes an answer; `None` if it is not this reply.
    #[must_use]
    pub fn parse_all(answer: &[u8]) -> Option<Vec<Self>> {
        let mut fields = Fields(answer);
        let Answer::Array { count, .. } = fields.next()? else { return None };
        let row = |_| {
            fields.map()?;
            Some(Self {
                read_quorum: fields.number("r")?,
                write_quorum: fields.number("w")?,
                read: parse_latency(&mut fields, READ_FIELDS),
                write: parse_latency(&mut fields, WRITE_FIELDS),
                survives: fields.number("survives")?,
                available: fields.number("available")?,
            })
        };
        (0..count).map(row).collect()
    }
}

fn write_latency(out: &mut AnswerSink<'_>, names: [&str; 2], latency: Option<Percentiles>) {
    for (name, value) in names.into_iter().zip([latency.map(|it| it.p50), latency.map(|it| it.p99)]) {
        match value {
            Some(value) => write_number(out, name, value.as_micros()),
            None => {
                out.bulk(name.as_bytes());
                out.nil();
            }
        }
    }
}

fn parse_latency(fields: &mut Fields<'_>, names: [&str; 2]) -> Option<Percentiles> {
    let [p50, p99] = names.map(|name| fields.field(name).and_then(number).map(Duration::from_micros));
    Some(Percentiles { p50: p50?, p99: p99? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_ranks_the_acknowledgements_of_the_last_minute() {
        let mut advisor = Advisor::default();
        for micros in 1..=100 {
            // The third member never answers.
            let mut round = Round::new(Instant(0));
            round.record(2, Instant(micros * 1000));
            advisor.record(round);
        }
        let rows = advisor.advise(3, Instant(0).saturating_add(WINDOW));
        let second = Some(Percentiles { p50: Duration::from_micros(50), p99: Duration::from_micros(99) });
        let own = Some(Percentiles { p50: Duration::ZERO, p99: Duration::ZERO });
        let seen: Vec<_> = rows.iter().map(|row| (row.read, row.write, row.survives, row.available)).collect();
        assert_eq!(seen, [(None, own, 0, 0), (second, second, 1, 1), (None, None, 2, 0)]);

        let mut answer = Vec::new();
        Advice::write_all(&rows, &mut AnswerSink::into(&mut answer));
        assert_eq!(Advice::parse_all(&answer), Some(rows));
        assert_eq!(advisor.advise(3, Instant(1).saturating_add(WINDOW))[1].write, None);
    }
}
