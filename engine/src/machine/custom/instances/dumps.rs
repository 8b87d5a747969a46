//! Dumps in parts: [copies](crate::machine::keys::precopy) of one instance that a client reads while it runs.
//!
//! # Format
//! The parts, joined, are the key and then each step of the copy, as items.
//!
//! # Bounds
//! A group has [`DUMPS_MAX`], each valid for [`IDLE_NS_MAX`] after its last part. They are local to the leader. Their stale names and
//! their last steps count in the [`CopyLedger`] of its engine, which drops the largest ones.
//!
//! # Threads
//! One. Reads have a shared reference, and the mutex only keeps the state `Sync`.

use core::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::transfer::{KIND, first_part, sections_of};
use super::{Instance, Instances};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::push_item;
use crate::machine::custom::Machines;
use crate::machine::custom::instance::Rejection;
use crate::machine::keys::copy_ledger::{Charge, CopyLedger};
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::digest_of_record;
use crate::machine::keys::precopy::{Collection, Page, Precopy, Progress, Step, push_item_with};
use crate::machine::table::{Changed, Divisible, Part, SlotRecords};

const DUMPS_MAX: usize = 8;
/// The low bits of a cursor, which number the parts.
const PART_BITS: u32 = 28;
const IDLE_NS_MAX: u64 = 10_000_000_000;
/// Encoding this much takes about 100 µs.
const STEP_BYTES: usize = 16 << 10;
/// A longer step is divided.
const PART_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct Dumps(Mutex<Open>);

#[derive(Debug, Default)]
struct Open {
    /// The one that was read last comes last.
    dumps: VecDeque<Dump>,
    /// The names of the last ones that were dropped for their size.
    dropped: VecDeque<u64>,
    ledger: Option<CopyLedger>,
}

/// The memory of one dump.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DumpSize {
    pub(crate) name: u64,
    pub(crate) stale_bytes: usize,
    pub(crate) step_bytes: usize,
}

#[derive(Debug)]
struct Dump {
    key: Key,
    copy: Copier,
    /// The cursor that has asked for the last part. Its high half names the dump.
    cursor: u64,
    read_at: LogTime,
    /// The last step, and where the last part begins in it. A repeated read gets that part again.
    step: Vec<u8>,
    start: usize,
    step_charge: Charge,
}

impl Dumps {
    /// Has all dumps count in `ledger`.
    #[cold]
    pub(in crate::machine) fn attach(&self, ledger: &CopyLedger) {
        let mut open = self.lock();
        open.dumps.iter_mut().for_each(|dump| dump.attach(ledger));
        open.ledger = Some(ledger.clone());
    }

    /// Returns those of all dumps. The one that was read last comes last.
    pub(crate) fn sizes(&self) -> Vec<DumpSize> {
        self.lock().dumps.iter().map(Dump::size).collect()
    }

    /// Drops a dump that takes too much memory. Its client is told so when it returns.
    pub(crate) fn abandon(&self, name: u64) {
        let mut open = self.lock();
        open.dumps.retain(|dump| dump.cursor >> PART_BITS != name);
        open.dropped.truncate(DUMPS_MAX - 1);
        open.dropped.push_front(name);
    }

    pub(super) fn expire(&self, time: LogTime, has_instance: impl Fn(&[u8]) -> bool) {
        self.lock().dumps.retain(|dump| dump.is_wanted(time) && has_instance(dump.key.as_bytes()));
    }

    #[inline]
    pub(super) fn has(&mut self, key: &[u8]) -> bool {
        self.get_mut().iter().any(|dump| dump.key.as_bytes() == key)
    }

    pub(super) fn report(&mut self, key: &[u8], time: LogTime, report: impl Fn(&mut Progress<Part>)) {
        self.get_mut().retain(|dump| dump.is_wanted(time));
        let copies = self.get_mut().iter().filter(|dump| dump.key.as_bytes() == key && !dump.copy.is_current);
        copies.for_each(|dump| dump.copy.precopy.report(&report));
    }

    /// Answers `MACHINE.DUMP key PART cursor` with the next cursor, which is 0 at the end, and a part.
    pub(super) fn answer(
        &self,
        (key, instance): (&[u8], &Instance),
        (cursor, time): (u64, LogTime),
        answer: &mut AnswerSink<'_>,
    ) -> Result<(), Rejection> {
        let mut open = self.lock();
        let Open { dumps, dropped, ledger } = &mut *open;
        dumps.retain(|dump| dump.is_wanted(time));
        let mut dump = if cursor == 0 {
            instance.check_dumpable()?;
            Dump::new(key, instance, time, dumps.back().map_or(0, |last| last.cursor))
        } else {
            let is_own = |dump: &Dump| dump.key.as_bytes() == key && cursor.wrapping_sub(dump.cursor) <= 1;
            let gone =
                if dropped.contains(&(cursor >> PART_BITS)) { Rejection::DumpDropped } else { Rejection::Cursor };
            dumps.iter().position(is_own).and_then(|at| dumps.remove(at)).ok_or(gone)?
        };
        if cursor != dump.cursor {
            dump.advance(instance)?;
        }
        let part = &dump.step[dump.start..dump.end()];
        let is_last = dump.copy.is_current && dump.end() == dump.step.len();
        answer.array(2);
        answer.int(if is_last { 0 } else { (dump.cursor + 1).cast_signed() });
        answer.bulk(part);
        if !is_last {
            ledger.iter().for_each(|ledger| dump.attach(ledger));
            dumps.drain(..dumps.len().saturating_sub(DUMPS_MAX - 1));
            dumps.push_back(Dump { read_at: time, ..dump });
        }
        Ok(())
    }

    #[inline]
    fn get_mut(&mut self) -> &mut VecDeque<Dump> {
        &mut self.0.get_mut().unwrap_or_else(PoisonError::into_inner).dumps
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Dump {
    fn new(key: &[u8], instance: &Instance, time: LogTime, salt: u64) -> Self {
        // Another leader must not know it. It fits the integers of every client, and leaves 2^28 numbers for parts.
        let name = 1 << 24 | digest_of_record(KIND, key, [time.0, salt].map(u64::to_le_bytes).as_flattened()) >> 40;
        let (key, copy) = (Key::new(key), Copier::new(key, instance));
        let (cursor, step_charge) = (name << PART_BITS, Charge::default());
        Self { key, copy, cursor, read_at: time, step: Vec::new(), start: 0, step_charge }
    }

    fn attach(&mut self, ledger: &CopyLedger) {
        self.copy.precopy.attach(ledger);
        self.step_charge.attach(ledger);
    }

    fn size(&self) -> DumpSize {
        let stale_bytes = self.copy.precopy.stale_bytes();
        DumpSize { name: self.cursor >> PART_BITS, stale_bytes, step_bytes: self.step.len() }
    }

    fn advance(&mut self, instance: &Instance) -> Result<(), Rejection> {
        (self.cursor, self.start) = (self.cursor + 1, self.end());
        if self.start == self.step.len() {
            (self.step, self.start) = (Vec::new(), 0);
            self.copy.step(self.key.as_bytes(), instance, &mut self.step).map_err(Rejection::Read)?;
            self.step_charge.set(self.step.len());
        }
        Ok(())
    }

    fn is_wanted(&self, time: LogTime) -> bool {
        time <= self.read_at.after(IDLE_NS_MAX)
    }

    fn end(&self) -> usize {
        self.step.len().min(self.start + PART_BYTES_MAX)
    }
}

/// Encodes the dump of one instance.
#[derive(Debug)]
pub(in crate::machine::custom) struct Copier {
    precopy: Precopy<Part>,
    has_begun: bool,
    is_current: bool,
}

impl Copier {
    pub(in crate::machine::custom) fn new(key: &[u8], instance: &Instance) -> Self {
        Self { precopy: Precopy::with_sections(sections_of(key, instance)), has_begun: false, is_current: false }
    }

    /// Appends the next step. Returns whether it is the last.
    pub(in crate::machine::custom) fn step(
        &mut self,
        key: &[u8],
        instance: &Instance,
        out: &mut Vec<u8>,
    ) -> Result<bool, String> {
        if !core::mem::replace(&mut self.has_begun, true) {
            push_item(out, key);
        }
        let source = Source { key, instance, failure: Cell::new(None) };
        let stepped = push_item_with(out, |out| self.precopy.step(&source, STEP_BYTES, out));
        self.is_current = stepped.is_ok_and(|stepped| stepped.is_current);
        source.failure.take().map_or(Ok(self.is_current), Err)
    }
}

/// Rebuilds an instance from the steps of its dump.
#[derive(Debug)]
pub(in crate::machine::custom) struct Restorer {
    key: Vec<u8>,
    instances: Instances,
}

impl Restorer {
    pub(in crate::machine::custom) fn new(machines: &Machines, key: &[u8]) -> Self {
        Self { key: key.to_vec(), instances: Instances { machines: machines.clone(), ..Instances::default() } }
    }

    /// Returns `None` if the step is malformed.
    pub(in crate::machine::custom) fn install(&mut self, step: &[u8]) -> Option<()> {
        let (step, []) = Step::split(step)? else { return None };
        step.try_each(|name, bytes| self.instances.install_part(slot_of(&self.key), &Part::decode(name)?, bytes))
    }

    pub(in crate::machine::custom) fn finish(mut self) -> Option<Instance> {
        self.instances.verify_parts().then_some(())?;
        self.instances.remove(slot_of(&self.key), &self.key)
    }
}

/// One instance as a collection. A failure ends the dump, and does not freeze the instance.
struct Source<'a> {
    key: &'a [u8],
    instance: &'a Instance,
    failure: Cell<Option<String>>,
}

impl Source<'_> {
    fn checked<R: Default>(&self, result: Result<R, String>) -> R {
        result.map_err(|reason| self.failure.set(Some(reason))).unwrap_or_default()
    }
}

impl Collection for Source<'_> {
    type Name = Part;

    fn encode_name(part: &Part, out: &mut Vec<u8>) {
        SlotRecords::encode_name(part, out);
    }

    fn encode_value(&self, part: &Part, out: &mut Vec<u8>) -> Result<bool, Changed> {
        self.checked(super::transfer::encode_part(self.instance, part, out));
        Ok(true)
    }

    fn encode_after(&self, _after: Option<&Part>, _bytes: usize, out: &mut Vec<u8>) -> Result<Option<Part>, Changed> {
        let part = first_part(self.key, self.instance);
        push_item_with(out, |out| Self::encode_name(&part, out));
        push_item_with(out, |out| self.encode_value(&part, out)).map(|_| None)
    }

    fn is_in_section(part: &Part) -> bool {
        SlotRecords::is_in_section(part)
    }

    fn encode_page(&self, section: &Part, after: Option<&[u8]>, bytes: usize, out: &mut Vec<u8>) -> Page {
        self.checked(self.instance.encode_page((section.section_id(), after), bytes, out))
    }
}
