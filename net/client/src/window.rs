//! Tracks outstanding commands from submission to completion.
//!
//! A ticket holds its command's table index in the low bits and a counter in the high bits. Replies therefore find
//! their command without a search, in any order, and a late reply matches nothing.
//!
//! # Invariants
//! - W1. A command is in one phase, and leaves the window exactly when its completion is delivered.
//! - W2. A `Queued` command appears in `queue` once. Other numbers there are stale and are skipped.
//!
//! # Bounds
//! One command per table entry. `queue` and `pauses` hold stale numbers only until the next sweep.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::time::Duration;

use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::collections::following;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::machine::order::Position;
use quorate_engine::serving::Chain;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::{Instant, nanos};

use super::holds::Holds;
use super::lanes::{Lane, Lanes, Link};
use super::{Completion, Outcome, RefusedBy, Submission, SubmitError, Ticket, Token, UnknownCause, request_head};
use crate::wire::{About, Level, RefusalCode, RequestHead, StatusRequest, encode_request_bytes};

/// Buffer capacity that an entry retains for reuse, in bytes. Larger commands allocate.
const COMMAND_KEPT_BYTES: usize = 16 << 10;
/// No command is sent while so many bytes of writes are in flight. A node holds 16 MiB during a move, and a group takes 8 MiB
/// uncommitted by default; what they refuse has to be sent again.
const SENT_BYTES_MAX: usize = 2 << 20;
/// How often deadlines are checked.
const SWEEP_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum margin taken off the timeout sent to the node, so that its timeout reply arrives before our deadline.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(100);
/// How long the reply to a read that follows a stream may take beyond its wait, before it is overdue.
const FOLLOW_GRACE: Duration = Duration::from_millis(50);

/// The completion callback.
pub(super) type Completions<'f> = &'f mut dyn FnMut(Completion<'_>);

/// All outstanding commands of a client.
#[derive(Debug)]
pub(super) struct Window {
    places: Vec<Place>,
    free: Vec<u32>,
    /// Entries submitted since the last poll, which have no deadline yet.
    fresh: Vec<u32>,
    count: u64,
    /// Numbers to be sent, in order of submission.
    queue: VecDeque<u64>,
    /// Retry times, with their request numbers. Writes to a slot wait in `holds` instead.
    pauses: BinaryHeap<Reverse<(Instant, u64)>>,
    holds: Holds,
    /// How many places have ever been used. They are the first.
    used_len: usize,
    lanes: Lanes,
    /// The `counted_bytes` of the commands in phase `Sent`.
    sent_bytes: usize,
    sweep_at: Instant,
    /// By connection: when the last command was sent that has timed out since this was taken.
    unanswered: BTreeMap<usize, Instant>,
    /// How many commands are `is_prompt`.
    prompt_count: usize,
    /// Whether a node has failed a command, as one that is cut off does, since this was taken.
    has_outage: bool,
}

#[derive(Debug, Default)]
struct Place {
    number: u64,
    phase: Phase,
    task: Task,
    /// The encoded command.
    command: Vec<u8>,
    /// Its length if it is a write, unless it blocks: it may then wait for a later command.
    counted_bytes: usize,
    /// The slot whose writes it stays in order with, if it is a write that does not block.
    slot: Option<Slot>,
    /// Whether its reply is expected at once. Long polls block, or name a group.
    is_prompt: bool,
    /// When it becomes prompt, if it waits for the entries of a stream.
    prompt_at: Option<Instant>,
    /// The first poll after its submission.
    began: Instant,
    /// How long it may take; counted from the first poll, which turns it into the deadline.
    timeout: Duration,
    deadline: Instant,
    sent: Instant,
    /// Where it was sent.
    lane: Lane,
    /// How many of its refusals have caused a backoff.
    attempts: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Free,
    Queued,
    Sent,
    Pausing,
}

#[derive(Clone, Copy, Debug, Default)]
enum Task {
    Command {
        level: Level,
        is_write: bool,
        is_routable: bool,
        route: Route,
        read_after: Option<Token>,
    },
    #[default]
    Status,
}

/// How the group of a command is found.
#[derive(Clone, Copy, Debug)]
enum Route {
    Slot(Slot),
    /// As `Slot`, but outside the lane of its group, whose commands would wait for it to change connections.
    Unordered(Slot),
    Group(GroupId),
}

impl Route {
    fn group(self, map: SlotMap) -> GroupId {
        match self {
            Self::Slot(slot) | Self::Unordered(slot) => map.group_of(slot),
            Self::Group(group) => group,
        }
    }
}

/// The command that is to be sent next.
#[derive(Clone, Copy)]
pub(super) struct Next {
    /// Its group, if the cluster has such a group.
    pub(super) group: Option<GroupId>,
    /// Its slot, if it may go straight to the leader.
    pub(super) routable: Option<Slot>,
}

impl Window {
    pub(super) fn new(window: usize) -> Self {
        let places = (0..window).map(|_| Place::default()).collect();
        let last = u32::try_from(window).expect("the options bound the window");
        Self {
            places,
            free: (0..last).rev().collect(),
            fresh: Vec::with_capacity(window),
            count: 0,
            queue: VecDeque::with_capacity(window),
            pauses: BinaryHeap::new(),
            holds: Holds::new(),
            used_len: 0,
            lanes: Lanes::default(),
            sent_bytes: 0,
            sweep_at: Instant(0),
            unanswered: BTreeMap::new(),
            prompt_count: 0,
            has_outage: false,
        }
    }

    /// Returns the send time of the latest command that timed out on `link` since the previous call.
    pub(super) fn take_unanswered(&mut self, link: Link) -> Option<Instant> {
        self.unanswered.remove(&link.0)
    }

    /// Returns whether a command has failed for lack of a leader or a quorum since the previous call.
    pub(super) fn take_outage(&mut self) -> bool {
        std::mem::take(&mut self.has_outage)
    }

    /// Whether a command is outstanding whose reply is expected at once.
    pub(super) fn has_prompt(&self) -> bool {
        self.prompt_count > 0
    }

    /// Whether such a command has been outstanding for `age`.
    pub(super) fn has_overdue(&self, now: Instant, age: Duration) -> bool {
        self.has_prompt() && self.places.iter().any(|place| place.is_prompt && now.since(place.began) >= age)
    }

    /// Whether the seed node holds a write that it would forward if it came back, and that could then overwrite a later one.
    /// `is_led_there` tells which slots it does not forward.
    pub(super) fn has_forwarded_write(&self, is_led_there: impl Fn(Slot) -> bool) -> bool {
        let mut sent = self.places.iter().filter(|place| place.phase == Phase::Sent && place.lane.link == Link::SEED);
        sent.any(|place| match place.task {
            Task::Command { route: Route::Slot(slot), .. } if is_led_there(slot) => false,
            Task::Command { is_write, .. } => is_write && !place.may_arrive_late(),
            Task::Status => false,
        })
    }

    /// Returns how many commands are outstanding.
    pub(super) fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }

    /// Whether commands are to be sent.
    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether so many bytes are in flight that the next command must wait.
    pub(super) fn is_congested(&self) -> bool {
        self.sent_bytes >= SENT_BYTES_MAX
    }

    pub(super) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    /// Queues a command whose sizes the caller has checked.
    pub(super) fn submit(&mut self, submission: &Submission<'_>, timeout: Duration) -> Result<Ticket, SubmitError> {
        let wait_ns = submission.command.patience_ns();
        let blocks = wait_ns > 0;
        let follows = blocks && following::is_request(&submission.command);
        let task = Task::Command {
            level: submission.level,
            is_write: submission.command.op.is_write(),
            is_routable: submission.is_routable(),
            route: match submission.group {
                Some(group) => Route::Group(group),
                None if follows => Route::Unordered(slot_of(submission.command.key)),
                None => Route::Slot(slot_of(submission.command.routing_key())),
            },
            read_after: submission.read_after,
        };
        let (ticket, place) = self.allocate_entry(task, timeout)?;
        submission.command.encode_into(&mut place.command);
        place.prompt_at = follows.then(|| super::now().saturating_add(Duration::from_nanos(wait_ns) + FOLLOW_GRACE));
        if submission.command.op.is_write() && !blocks {
            place.counted_bytes = place.command.len();
            if let Task::Command { route: Route::Slot(slot), .. } = task {
                place.slot = has_order(&submission.command).then_some(slot);
            }
        }
        if !blocks && submission.group.is_none() {
            place.is_prompt = true;
            self.prompt_count += 1;
        }
        Ok(ticket)
    }

    /// Queues a status request.
    pub(super) fn submit_status(&mut self, timeout: Duration) -> Result<Ticket, SubmitError> {
        self.allocate_entry(Task::Status, timeout).map(|(ticket, _)| ticket)
    }

    fn allocate_entry(&mut self, task: Task, timeout: Duration) -> Result<(Ticket, &mut Place), SubmitError> {
        let Some(index) = self.free.pop() else { return Err(SubmitError::Full { window: self.places.len() }) };
        self.count += 1;
        let number = self.count << ENTRY_INDEX_BITS | u64::from(index);
        self.queue.push_back(number);
        self.fresh.push(index);
        self.used_len = self.used_len.max(index as usize + 1);
        let place = &mut self.places[index as usize];
        debug_assert!(place.phase == Phase::Free && place.command.is_empty(), "W1: place {index} is taken");
        *place = Place {
            number,
            phase: Phase::Queued,
            task,
            command: std::mem::take(&mut place.command),
            counted_bytes: 0,
            slot: None,
            is_prompt: false,
            prompt_at: None,
            began: Instant(0),
            timeout,
            deadline: Instant(u64::MAX),
            sent: Instant(0),
            lane: Lane::default(),
            attempts: 0,
        };
        Ok((Ticket(number), place))
    }

    pub(super) fn peek(&mut self, map: SlotMap) -> Option<Next> {
        loop {
            let number = *self.queue.front()?;
            let place = &mut self.places[index_of(number)];
            let is_queued = place.number == number && place.phase == Phase::Queued;
            let is_held = is_queued && place.slot.is_some_and(|slot| self.holds.try_join(slot, number));
            if is_held {
                place.phase = Phase::Pausing;
            }
            match (is_queued && !is_held).then_some(place.task) {
                Some(Task::Status | Task::Command { route: Route::Unordered(_), .. }) => {
                    return Some(Next { group: None, routable: None });
                }
                Some(Task::Command { route, is_routable, .. }) => {
                    let group = Some(route.group(map)).filter(|group| group.0 < map.group_count());
                    let slot = if let Route::Slot(slot) = route { Some(slot) } else { None };
                    return Some(Next { group, routable: slot.filter(|_| is_routable) });
                }
                None => self.queue.pop_front(),
            };
        }
    }

    /// Writes the frame of the command that [`Window::peek`] has just returned.
    pub(super) fn send(&mut self, lane: Lane, out: &mut Vec<u8>, map: SlotMap, now: Instant) {
        let place = &mut self.places[index_of(self.queue.pop_front().expect("it was peeked at"))];
        (place.phase, place.sent, place.lane) = (Phase::Sent, now, lane);
        self.lanes.enter(lane);
        let chain = place.slot.map(|slot| self.holds.record_sent(slot));
        self.sent_bytes += place.counted_bytes;
        place.encode(out, map, chain, now);
    }

    /// Completes a command. An outcome for a command that is no longer in flight is dropped.
    pub(super) fn complete(&mut self, number: u64, outcome: Outcome<'_>, completions: Completions<'_>) {
        let is_status = matches!(outcome, Outcome::Status { .. });
        let is_awaited =
            |place: &mut Place| place.phase == Phase::Sent && (!is_status || matches!(place.task, Task::Status));
        if self.find(number).is_some_and(is_awaited) {
            self.has_outage |= matches!(
                outcome,
                Outcome::Unknown(_)
                    | Outcome::Refused(RefusedBy { code: RefusalCode::NoQuorum | RefusalCode::Unavailable, .. })
            );
            self.finish(number, outcome, completions);
        }
    }

    /// Schedules the retry of a command that had no effect. `pause` computes the delay from the request number and the
    /// count of earlier refusals.
    pub(super) fn pause(&mut self, number: u64, now: Instant, pause: impl FnOnce(u64, u32) -> Duration) {
        let Some(place) = self.find(number).filter(|place| place.phase == Phase::Sent) else { return };
        // Capped at the deadline, so that stale entries do not accumulate.
        let until = now.saturating_add(pause(number, place.attempts)).min(place.deadline);
        place.phase = Phase::Pausing;
        let is_counted = if let Some(slot) = place.slot {
            self.holds.hold(slot, number, until)
        } else {
            self.pauses.push(Reverse((until, number)));
            true
        };
        self.places[index_of(number)].attempts += u32::from(is_counted);
        self.leave_lane(index_of(number));
    }

    /// Completes the writes in flight on a lost connection as unknown, and requeues the reads.
    pub(super) fn lose_connection(&mut self, link: Link, completions: Completions<'_>) {
        for index in 0..self.places.len() {
            let place = &mut self.places[index];
            if place.phase != Phase::Sent || place.lane.link != link {
                continue;
            }
            let number = place.number;
            if matches!(place.task, Task::Command { is_write: true, .. }) {
                self.finish(number, Outcome::Unknown(UnknownCause::ConnectionLost), completions);
            } else {
                place.phase = Phase::Queued;
                self.leave_lane(index);
                self.queue.push_back(number);
            }
        }
    }

    /// Requeues commands whose backoff has elapsed, and times out those past their deadline.
    pub(super) fn advance(&mut self, now: Instant, completions: Completions<'_>) {
        for index in self.fresh.drain(..) {
            let place = &mut self.places[index as usize];
            (place.began, place.deadline) = (now, now.saturating_add(place.timeout));
        }
        while let Some(&Reverse((_, number))) = self.pauses.peek().filter(|Reverse((until, _))| *until <= now) {
            self.pauses.pop();
            let Some(place) = self.find(number).filter(|place| place.phase == Phase::Pausing) else { continue };
            place.phase = Phase::Queued;
            self.queue.push_back(number);
        }
        if !self.holds.is_empty() {
            self.resume_held(now, completions);
        }
        if now >= self.sweep_at {
            self.sweep_at = now.saturating_add(SWEEP_INTERVAL);
            self.sweep(now, completions);
        }
    }

    /// Puts the writes whose hold is over ahead of the queue, which may have later writes to their slots.
    fn resume_held(&mut self, now: Instant, completions: Completions<'_>) {
        for (number, slot) in self.holds.take_due(now).into_iter().rev() {
            let is_overtaken = self.holds.is_overtaken(slot, number);
            let Some(place) = self.find(number) else { continue };
            if is_overtaken {
                self.finish(number, Outcome::Refused(RefusedBy::OVERTAKEN), completions);
            } else {
                place.phase = Phase::Queued;
                self.queue.push_front(number);
            }
        }
    }

    fn sweep(&mut self, now: Instant, completions: Completions<'_>) {
        if self.len() == 0 {
            return;
        }
        let mut queue_has_stale = false;
        for index in 0..self.used_len {
            let place = &mut self.places[index];
            if place.phase != Phase::Free && place.prompt_at.take_if(|at| *at <= now).is_some() {
                place.is_prompt = true;
                self.prompt_count += 1;
            }
            if place.phase == Phase::Free || now < place.deadline {
                continue;
            }
            let (number, phase) = (place.number, place.phase);
            let is_write = matches!(place.task, Task::Command { is_write: true, .. });
            queue_has_stale |= phase == Phase::Queued;
            if phase == Phase::Sent {
                let sent = self.unanswered.entry(place.lane.link.0).or_insert(place.sent);
                *sent = place.sent.max(*sent);
            }
            let outcome = if phase == Phase::Sent && is_write {
                Outcome::Unknown(UnknownCause::Deadline)
            } else {
                Outcome::Refused(RefusedBy::TIMED_OUT)
            };
            self.finish(number, outcome, completions);
        }
        if queue_has_stale {
            let places = &self.places;
            self.queue.retain(|&number| places[index_of(number)].number == number);
        }
    }

    /// Returns when [`Window::advance`] has something to do next, as far as that is known; at most a sweep too early.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        if !self.fresh.is_empty() {
            // Their timeouts start at the next poll.
            return Some(Instant(0));
        }
        let pause = self.pauses.peek().map(|Reverse((until, _))| *until);
        let deadline =
            self.places[..self.used_len].iter().filter(|place| place.phase != Phase::Free).map(Place::wake_at).min();
        pause.into_iter().chain(self.holds.wake_at()).chain(deadline).min()
    }

    fn find(&mut self, number: u64) -> Option<&mut Place> {
        self.places.get_mut(index_of(number)).filter(|place| place.number == number && place.phase != Phase::Free)
    }

    /// Notes that a command that was sent is in flight no more.
    fn leave_lane(&mut self, index: usize) {
        let place = &self.places[index];
        self.lanes.leave(place.lane);
        self.sent_bytes -= place.counted_bytes;
        if let Some(slot) = place.slot {
            self.holds.record_ended(slot);
        }
    }

    fn finish(&mut self, number: u64, outcome: Outcome<'_>, completions: Completions<'_>) {
        if let Some(slot) = self.places[index_of(number)].slot.filter(|_| !matches!(outcome, Outcome::Refused(_))) {
            self.holds.record_effect(slot, number);
        }
        self.release(number);
        completions(Completion { ticket: Ticket(number), outcome });
    }

    fn release(&mut self, number: u64) {
        let index = index_of(number);
        if self.places[index].phase == Phase::Sent {
            self.leave_lane(index);
        }
        let place = &mut self.places[index];
        debug_assert!(place.phase != Phase::Free && place.number == number, "W1: {number} released twice");
        place.phase = Phase::Free;
        place.number = 0;
        self.prompt_count -= usize::from(std::mem::take(&mut place.is_prompt));
        place.command.clear();
        if place.command.capacity() > COMMAND_KEPT_BYTES {
            place.command = Vec::new();
        }
        self.free.push(u32::try_from(index).expect("the options bound the window"));
    }
}

/// Number of low bits of a ticket that hold the table index.
const ENTRY_INDEX_BITS: u32 = 20;
const _: () = assert!(1 << ENTRY_INDEX_BITS == super::WINDOW_MAX, "a number must hold every place");

fn index_of(number: u64) -> usize {
    usize::try_from(number & ((1 << ENTRY_INDEX_BITS) - 1)).expect("20 bits fit")
}

/// Whether a write stays in order with the others of its slot. A renewal does not wait behind refused writes, or its lease could expire.
#[inline]
fn has_order(write: &Command<'_>) -> bool {
    let write = if write.op == Op::Carry { write.executed() } else { *write };
    let is_renewal =
        write.op == Op::LeaseRenew || (write.op == Op::Lease && LeaseVerb::of(&write) == Some(LeaseVerb::KeepAlive));
    !is_renewal && !write.op.is_keyless()
}

impl Place {
    fn wake_at(&self) -> Instant {
        self.prompt_at.map_or(self.deadline, |at| at.min(self.deadline))
    }

    /// Whether it is a write that changes no key, whose request id lets a retry take its place, or whose position keeps it from
    /// following a later one.
    fn may_arrive_late(&self) -> bool {
        Command::decode(&self.command).is_ok_and(|command| match command.op {
            Op::Carry => Carried::request_of(&command).is_some() || Position::of(&command).is_some(),
            op => matches!(op, Op::SessionTime | Op::Lease | Op::LeaseRenew),
        })
    }

    fn encode(&self, out: &mut Vec<u8>, map: SlotMap, chain: Option<Chain>, now: Instant) {
        let number = self.number;
        let Task::Command { level, route, read_after, .. } = self.task else {
            return StatusRequest { number }.encode(out);
        };
        let (about, head) = request_head(route.group(map), level, read_after);
        let about = chain.map_or(about, |chain| About { epoch: chain.to_epoch(), ..about });
        encode_request_bytes(
            out,
            about,
            &RequestHead { number, timeout_us: self.timeout_us(now), ..head },
            &self.command,
        );
    }

    /// Returns the remaining time less a margin for the reply. At least 1, because 0 selects the node's own limit.
    fn timeout_us(&self, now: Instant) -> u32 {
        let left = self.deadline.since(now);
        let left = left - (left / 8).min(ANSWER_TIME_MAX);
        u32::try_from(nanos(left) / 1_000).unwrap_or(u32::MAX).max(1)
    }
}
