//! The memory overhead per lease and per business request, with a million of each, and what remains after they end. The
//! allocator counts it, so it is the same on every machine.

use std::alloc::{GlobalAlloc, Layout, System};
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_engine::ids::{EntryId, Epoch, GroupId, LogIndex};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::{Command, Flags, Op, push_item};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::machine::pending::{PendingVerb, Said, Terms};
use quorate_engine::machine::state::State;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::LogTime;

struct Counting;

static HELD: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every method passes its arguments on to the system's allocator as they are, and so keeps its contract.
#[expect(unsafe_code, reason = "an allocator that counts")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        HELD.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller keeps the contract of `alloc`, which is the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the pointer came from `System` through the methods here.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const COUNT: u32 = 1_000_000;
const HOLDERS: u32 = 100;
/// The lifetime of each, in nanoseconds.
const LIFE: i64 = 60_000_000_000;

struct Replica {
    state: State,
    index: u64,
    time: LogTime,
}

impl Replica {
    fn apply(&mut self, command: &Command<'_>) {
        self.index += 1;
        let id = EntryId { epoch: Epoch(1), index: LogIndex(self.index) };
        self.state.apply(id, slot_of(command.key), self.time, command, &mut AnswerSink::discard());
        self.state.clear_notifications();
    }

    /// Ends what is due, as a leader does.
    fn end_all(&mut self) {
        while let Some(due) = self.state.next_deadline() {
            self.time = self.time.max(due);
            let mut commands = Vec::new();
            self.state.ends_due(self.time, 10_000, |_, command| {
                let mut bytes = Vec::new();
                command.encode_into(&mut bytes);
                commands.push(bytes);
            });
            commands.iter().for_each(|bytes| self.apply(&Command::decode(bytes).expect("encoded by the state")));
        }
    }
}

/// Adds one item, and returns the size of its client-supplied data.
type Add = fn(&mut Replica, u32) -> usize;

fn lease(replica: &mut Replica, number: u32) -> usize {
    let (resource, holder) = (format!("job:{number}"), format!("worker-{}", number % HOLDERS));
    let flags = Flags(LeaseVerb::Grant as u8);
    replica.apply(&Command {
        flags,
        number: LIFE,
        value: holder.as_bytes(),
        ..Command::new(Op::Lease, resource.as_bytes())
    });
    resource.len() + holder.len()
}

/// A request that waits for two parties.
fn waiting(replica: &mut Replica, number: u32) -> usize {
    let key = format!("trade:{number}");
    let (mut parties, mut value) = (Vec::new(), Vec::new());
    ["engine", "clearing"].iter().for_each(|party| push_item(&mut parties, party.as_bytes()));
    let keep = LIFE.cast_unsigned();
    let terms =
        Terms { id: b"t", payload: b"", need: 2, keep, parties: &parties, must: b"", matching: b"", fields: b"" };
    terms.encode(&mut value);
    let flags = Flags(PendingVerb::Submit as u8);
    replica.apply(&Command { flags, time: LIFE, value: &value, ..Command::new(Op::Pending, key.as_bytes()) });
    key.len() + value.len()
}

/// A request that both parties have confirmed, which is kept for a while.
fn confirmed(replica: &mut Replica, number: u32) -> usize {
    let (key, mut sent) = (format!("trade:{number}"), waiting(replica, number));
    for by in [b"engine".as_slice(), b"clearing"] {
        let mut value = Vec::new();
        Said { id: b"t", by, refusal: None, fields: b"" }.encode(&mut value);
        let flags = Flags(PendingVerb::Confirm as u8);
        replica.apply(&Command { flags, value: &value, ..Command::new(Op::Pending, key.as_bytes()) });
        sent += value.len();
    }
    sent
}

fn main() -> io::Result<()> {
    let kinds = [("lease", lease as Add), ("request that waits", waiting), ("request that was confirmed", confirmed)];
    for (what, add) in kinds {
        let slots = SlotMap::new(1).expect("one partition").slots_of(GroupId(0));
        let mut replica = Replica { state: State::new(slots), index: 0, time: LogTime(1) };
        let before = HELD.load(Ordering::Relaxed);
        let sent = (0..COUNT).map(|number| add(&mut replica, number)).sum::<usize>() / COUNT as usize;
        let held = HELD.load(Ordering::Relaxed) - before;
        replica.end_all();
        let left = HELD.load(Ordering::Relaxed).saturating_sub(before);
        let each = held / COUNT as usize - sent;
        writeln!(
            io::stdout(),
            "{what:>26}: {each:4} bytes each beside {sent} that were sent; {left} left of {held} when they have ended"
        )?;
    }
    Ok(())
}
