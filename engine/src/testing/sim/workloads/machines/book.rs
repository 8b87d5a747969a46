//! The machine that [traders](super::trader) call. It counts its callbacks, and numbers its own events.
//!
//! From version 2 it also keeps changing some maps, partly in deferred steps.

use core::ops::RangeInclusive;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::deviation::Deviation;
use crate::base::time::nanos;
use crate::machine::custom::{Context, Machine, Map, MapField, OutputStream, RestoreError};

pub(super) const STREAM_LEN_MAX: u64 = 12;
/// The maps have about this many items, so that a copy takes several chunks.
const ITEMS_MAX: u64 = 200;
const CHANGES_MAX: u64 = 30;
const ITEM_BYTES: usize = 32;
/// Above the timers of any order.
const DEFERRED: u64 = 100;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Book {
    totals: Totals,
    /// Only an audit can notice it.
    has_deviated: bool,
    items: Map<u64, u64>,
    /// These two change places.
    sides: [Map<(u8, u8), ()>; 2],
}

/// The reply to an input or query.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Totals {
    pub(super) inputs: u64,
    pub(super) events: u64,
    pub(super) fired: u64,
    pub(super) watches: u64,
    pub(super) lease_ends: u64,
    /// At the last callback.
    pub(super) wall_ns: u64,
    /// Of the last input.
    pub(super) user: Option<String>,
}

/// An input.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) event_count: u64,
    pub(super) padding_bytes: usize,
    /// An absolute timer to set: its id, and its distance from the wall time in nanoseconds.
    pub(super) timer: Option<(u64, u64)>,
    /// A lease to watch, if it is held.
    pub(super) lease: Option<String>,
}

pub(super) fn stream_of(key: &str) -> String {
    format!("{key}:events")
}

impl Book {
    fn record_time(&mut self, context: &Context<'_>) {
        let wall_ns = nanos(context.wall_time());
        assert!(wall_ns >= self.totals.wall_ns, "the wall time went back to {wall_ns}: {:?}", self.totals);
        self.totals.wall_ns = wall_ns;
    }

    fn change_maps(&mut self, context: &mut Context<'_>) {
        for _ in 0..context.random() % CHANGES_MAX {
            let [key, kind, side, ..] = context.random().to_le_bytes();
            match kind {
                0..160 => *self.items.entry(u64::from(key) % ITEMS_MAX).or_default() += 1,
                160..200 => _ = self.items.remove(&key.into()),
                200..250 => _ = self.sides[usize::from(side % 2)].insert((key % 8, side % 8), ()),
                250..254 => self.sides.swap(0, 1),
                _ => self.sides[0].clear(),
            }
        }
        if context.random().is_multiple_of(4) {
            context.defer(DEFERRED);
        }
    }

    /// Handles a timer or the end of a lease.
    fn on_trigger(&mut self, context: &mut Context<'_>) {
        assert_eq!(context.user(), None, "only an input has a user");
        self.record_time(context);
        self.append(context, 0);
    }

    /// The only field of an event is named after its number.
    fn append(&mut self, context: &mut Context<'_>, padding_bytes: usize) {
        self.totals.events += 1;
        let letter = if Deviation::Event.try_take(context.key()) { "!" } else { "." };
        let (number, padding) = (self.totals.events.to_string(), letter.repeat(1 + padding_bytes));
        context.append(0, &[(number.as_bytes(), padding.as_bytes())]);
    }
}

impl Machine for Book {
    const NAME: &'static str = "simulated-book";
    const VERSIONS: RangeInclusive<u32> = 1..=2;

    fn create(_version: u32) -> Self {
        Self::default()
    }

    fn output_streams(_version: u32, key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new(stream_of(&String::from_utf8_lossy(key)), STREAM_LEN_MAX)]
    }

    fn maps(version: u32) -> &'static [MapField<Self>] {
        if version == 1 { &[] } else { &[|book| &mut book.items, |book| &mut book.sides[0], |book| &mut book.sides[1]] }
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        let order: Order = postcard::from_bytes(input).expect("a trader has encoded it");
        self.has_deviated |= Deviation::State.try_take(context.key());
        self.record_time(context);
        if context.version() >= 2 {
            self.change_maps(context);
        }
        (0..order.event_count).for_each(|_| self.append(context, order.padding_bytes));
        let totals = &mut self.totals;
        (totals.inputs, totals.user) = (totals.inputs + 1, context.user().map(str::to_owned));
        if let Some((id, after_ns)) = order.timer {
            context.set_timer_at(id, Duration::from_nanos(totals.wall_ns + after_ns));
        }
        if order.lease.is_some_and(|name| context.watch_lease(name.as_bytes()).is_ok()) {
            totals.watches = totals.lease_ends + 1;
        }
        self.query(input, reply);
    }

    fn on_timer(&mut self, context: &mut Context<'_>, id: u64) {
        if id == DEFERRED {
            return self.change_maps(context);
        }
        self.totals.fired += 1;
        self.on_trigger(context);
    }

    fn on_lease_end(&mut self, context: &mut Context<'_>, _name: &[u8]) {
        self.totals.lease_ends += 1;
        assert_eq!(self.totals.lease_ends, self.totals.watches, "the end of a lease came twice");
        self.on_trigger(context);
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        *reply = postcard::to_vec(&self.totals).expect("plain data");
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        *out = postcard::to_vec(self).expect("plain data");
    }

    fn state_digest(&self, version: u32) -> Option<u64> {
        (version == 1).then(|| crc32c::crc32c(&postcard::to_vec(self).expect("plain data")).into())
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        postcard::from_bytes(snapshot).map_err(|error| error.to_string().into())
    }

    fn used_bytes(&self) -> usize {
        size_of::<Totals>() + ITEM_BYTES * (self.items.len() + self.sides[0].len() + self.sides[1].len())
    }

    fn growth(_version: u32, _input: &[u8]) -> usize {
        ITEM_BYTES * usize::try_from(CHANGES_MAX).expect("it is small")
    }
}
