//! The options of a stream: their defaults, bounds and encoding.

use core::time::Duration;

use super::command::{InvalidEvent, configure, retire};
use super::ledger::push_numbers;
use super::{ID_BYTES_MAX, SOURCES_MAX, TIMESTAMP_MAX};
use crate::base::time::nanos;
use crate::machine::command::{count_items, items, push_item};
use crate::machine::extension::Encoded;
use crate::machine::keys::precopy::split_item;
use crate::machine::table::numbers;

pub(super) const MS: u64 = 1_000_000;
const IDLE_NS_DEFAULT: u64 = 100 * MS;
const DURATION_NS_MAX: u64 = 366 * 86_400_000 * MS;
const MEMORY_BYTES: core::ops::RangeInclusive<u64> = 4096..=64 << 20;
/// Encodes an option that is not given.
const UNSET: u64 = u64::MAX;

/// What happens to an event whose timestamp is below the watermark when it arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LatePolicy {
    /// It is refused with `TOOLATE`.
    Reject,
    /// It is released at once, with the reason `late`.
    Apply,
    /// It goes to the side list.
    Side,
}

/// What happens to an event whose dependency has not come within `hold`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissingPolicy {
    /// It goes to the side list.
    Side,
    /// It is released, with the reason `missing(id)`.
    Apply,
}

const LATE_POLICIES: [LatePolicy; 3] = [LatePolicy::Reject, LatePolicy::Apply, LatePolicy::Side];
const MISSING_POLICIES: [MissingPolicy; 2] = [MissingPolicy::Side, MissingPolicy::Apply];

/// Changes to the options of a stream. `None` keeps the current value, or the default of a new stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamOptions {
    /// The producers, each with a mark of its own. It must name all that are not retired. Default: none.
    pub sources: Option<Vec<Vec<u8>>>,
    /// Sources to remove, with their marks and sequence numbers, before `sources` takes effect. None of their events may
    /// be held.
    pub retire: Vec<Vec<u8>>,
    /// How far the events of one source may be out of order. Needs `sources`. Default: 0.
    pub lag: Option<Duration>,
    /// How long a silent source holds the watermark back. Default: `lag`, but at least 100 ms.
    pub idle: Option<Duration>,
    /// How long a missing sequence number is awaited. Default: 100 ms.
    pub gap: Option<Duration>,
    /// How long a dependency is awaited. Default: 2 s.
    pub hold: Option<Duration>,
    /// How far a timestamp may be ahead of the leader's wall clock. Default: 5 s.
    pub ahead: Option<Duration>,
    /// The greatest timestamp accepted; 0, the default, for no such limit.
    pub until: Option<u64>,
    /// The memory limit in bytes, from 4 KiB to the default of 64 MiB.
    pub memory: Option<u64>,
    /// Default: [`LatePolicy::Reject`].
    pub late: Option<LatePolicy>,
    /// Default: [`MissingPolicy::Side`].
    pub missing: Option<MissingPolicy>,
}

impl StreamOptions {
    /// Builds the command that creates or changes a stream. It answers `OK`.
    ///
    /// # Errors
    /// An option is out of range.
    pub fn build(&self, stream: &[u8]) -> Result<Encoded, InvalidEvent> {
        self.check()?;
        let mut arguments = Vec::new();
        push_numbers(&mut arguments, &self.numbers().map(|number| number.unwrap_or(UNSET)));
        self.sources.iter().flatten().for_each(|source| push_item(&mut arguments, source));
        if self.retire.is_empty() {
            return configure(stream, &arguments);
        }
        let mut retiring = Vec::new();
        push_item(&mut retiring, &arguments);
        self.retire.iter().for_each(|source| push_item(&mut retiring, source));
        retire(stream, &retiring)
    }

    fn numbers(&self) -> [Option<u64>; 9] {
        let [lag, idle, gap, hold, ahead] =
            [self.lag, self.idle, self.gap, self.hold, self.ahead].map(|of| of.map(nanos));
        let (late, missing) = (self.late.map(|late| late as u64), self.missing.map(|missing| missing as u64));
        [lag, idle, gap, hold, ahead, self.until, self.memory, late, missing]
    }

    fn check(&self) -> Result<(), InvalidEvent> {
        let [lag, idle, gap, hold, ahead, ..] = self.numbers();
        let sources = self.sources.as_deref().unwrap_or_default();
        if [lag, idle, gap, hold, ahead].into_iter().flatten().any(|ns| ns > DURATION_NS_MAX) {
            Err(InvalidEvent("a duration must be at most 366 days"))
        } else if [idle, gap, hold].into_iter().flatten().any(|ns| ns < MS) {
            Err(InvalidEvent("IDLE, GAP and HOLD must be at least 1 ms"))
        } else if self.until.is_some_and(|until| until > TIMESTAMP_MAX) {
            Err(InvalidEvent::TIMESTAMP)
        } else if self.memory.is_some_and(|memory| !MEMORY_BYTES.contains(&memory)) {
            Err(InvalidEvent("MEMORY must be 4096 to 67108864 bytes"))
        } else if !are_names(sources) {
            Err(InvalidEvent("SOURCES must be at most 64 distinct names of 1 to 128 bytes, without commas"))
        } else if !are_names(&self.retire) {
            Err(InvalidEvent("RETIRE must be at most 64 distinct names of 1 to 128 bytes, without commas"))
        } else {
            Ok(())
        }
    }

    /// Reads untrusted arguments.
    pub(super) fn decode(arguments: &[u8]) -> Option<Self> {
        fn policy<P: Copy>(all: &[P], number: Option<u64>) -> Option<Option<P>> {
            number.map_or(Some(None), |number| all.get(usize::try_from(number).ok()?).copied().map(Some))
        }
        let (numbers, names) = numbers::<9>(arguments)?;
        let [lag, idle, gap, hold, ahead, until, memory, late, missing] = numbers.map(|n| (n != UNSET).then_some(n));
        let [lag, idle, gap, hold, ahead] = [lag, idle, gap, hold, ahead].map(|ns| ns.map(Duration::from_nanos));
        let count = count_items(names).filter(|count| *count <= SOURCES_MAX)?;
        let sources = (count > 0).then(|| items(names).map(<[u8]>::to_vec).collect());
        let (late, missing) = (policy(&LATE_POLICIES, late)?, policy(&MISSING_POLICIES, missing)?);
        let options = Self { sources, retire: Vec::new(), lag, idle, gap, hold, ahead, until, memory, late, missing };
        options.check().is_ok().then_some(options)
    }

    /// Reads untrusted arguments that name sources to retire.
    pub(super) fn decode_retiring(arguments: &[u8]) -> Option<Self> {
        let (others, names) = split_item(arguments)?;
        count_items(names).filter(|count| (1..=SOURCES_MAX).contains(count))?;
        let retire: Vec<_> = items(names).map(<[u8]>::to_vec).collect();
        are_names(&retire).then_some(Self { retire, ..Self::decode(others)? })
    }
}

fn are_names(names: &[Vec<u8>]) -> bool {
    let is_name = |name: &Vec<u8>| (1..=ID_BYTES_MAX).contains(&name.len()) && !name.contains(&b',');
    let is_repeated = |(index, name)| names[..index].contains(name);
    names.len() <= SOURCES_MAX && names.iter().all(is_name) && !names.iter().enumerate().any(is_repeated)
}

/// The options in effect. Durations are nanoseconds.
#[derive(Clone, Debug)]
pub(super) struct Options {
    /// By index. A retired source leaves an empty name, whose place the next new source takes.
    pub(super) sources: Vec<Vec<u8>>,
    pub(super) lag: u64,
    pub(super) idle: u64,
    pub(super) gap: u64,
    pub(super) hold: u64,
    pub(super) ahead: u64,
    pub(super) until: u64,
    pub(super) memory: usize,
    pub(super) late: LatePolicy,
    pub(super) missing: MissingPolicy,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            sources: Vec::new(),
            lag: 0,
            idle: IDLE_NS_DEFAULT,
            gap: 100 * MS,
            hold: 2000 * MS,
            ahead: 5000 * MS,
            until: 0,
            memory: 64 << 20,
            late: LatePolicy::Reject,
            missing: MissingPolicy::Side,
        }
    }
}

impl Options {
    /// Returns these options with `changes`. Known sources keep their index. `Err` names a source that is neither kept nor retired.
    pub(super) fn with(&self, changes: StreamOptions) -> Result<Self, &[u8]> {
        let mut sources = self.sources.clone();
        sources.iter_mut().filter(|source| changes.retire.contains(source)).for_each(Vec::clear);
        if let Some(wanted) = changes.sources {
            let is_named = |source| wanted.contains(source) || changes.retire.contains(source);
            if let Some(removed) = self.declared().find(|source| !is_named(*source)) {
                return Err(removed);
            }
            for name in wanted {
                if sources.contains(&name) {
                    continue;
                }
                match sources.iter_mut().find(|source| source.is_empty()) {
                    Some(vacant) => *vacant = name,
                    None => sources.push(name),
                }
            }
        }
        Ok(Self {
            sources,
            lag: changes.lag.map_or(self.lag, nanos),
            idle: changes.idle.map_or(self.idle, nanos),
            gap: changes.gap.map_or(self.gap, nanos),
            hold: changes.hold.map_or(self.hold, nanos),
            ahead: changes.ahead.map_or(self.ahead, nanos),
            until: changes.until.unwrap_or(self.until),
            memory: changes.memory.and_then(|memory| usize::try_from(memory).ok()).unwrap_or(self.memory),
            late: changes.late.unwrap_or(self.late),
            missing: changes.missing.unwrap_or(self.missing),
        })
    }

    /// Iterates over the names of the sources that are not retired.
    pub(super) fn declared(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.sources.iter().filter(|source| !source.is_empty())
    }

    /// Returns the `idle` that goes with a new `lag`, unless another one than the default is in effect.
    pub(super) fn default_idle(&self, lag: Duration) -> Option<Duration> {
        let is_default = self.idle == IDLE_NS_DEFAULT || self.idle == self.lag.max(IDLE_NS_DEFAULT);
        is_default.then(|| lag.max(Duration::from_nanos(IDLE_NS_DEFAULT)))
    }

    /// Reads what [`Options::encode`] has written, from an untrusted snapshot.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (_, names) = numbers::<9>(bytes)?;
        count_items(names).filter(|count| *count <= SOURCES_MAX)?;
        let others = Self::default().with(StreamOptions::decode(&bytes[..bytes.len() - names.len()])?).ok()?;
        let options = Self { sources: items(names).map(<[u8]>::to_vec).collect(), ..others };
        are_names(&options.declared().cloned().collect::<Vec<_>>()).then_some(options)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let Self { lag, idle, gap, hold, ahead, until, memory, late, missing, .. } = *self;
        push_numbers(out, &[lag, idle, gap, hold, ahead, until, memory as u64, late as u64, missing as u64]);
        self.sources.iter().for_each(|source| push_item(out, source));
    }

    /// Returns so many 128ths of the memory limit.
    pub(super) fn share(&self, parts: usize) -> usize {
        self.memory / 128 * parts
    }
}
