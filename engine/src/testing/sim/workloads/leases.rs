//! Clients that hold leases, retry requests and submit pending requests.
//!
//! Their combined observations must satisfy these properties:
//!
//! - An accepted write carries the token of the latest lease granted before it (Fencing).
//! - A lease is neither lost nor granted to another client while it is valid by its holder's clock, counted from the
//!   request.
//! - A retried increment takes effect once: no two increments return the same number, and none exceeds their count.
//! - A staged write is visible only after its holder requests the release, and then together with all later staged
//!   writes.
//!
//! Other replies are checked only through the replica digests.
//!
//! # Time and units
//! True time, in nanoseconds. A holder shortens its lease by more than the drift between any two clocks. If clocks
//! are slewed, it relies on all that the reply promises, by the slowest clock.

use fastrand::Rng;

use crate::base::ids::EntryId;
use crate::base::time::held_ns;
use crate::machine::answer::Answer;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op, push_item};
use crate::machine::leases::lease::LeaseVerb;
use crate::machine::pending::{PendingQuestion, PendingVerb, Said, Terms};
use crate::testing::sim::names::Names;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;
use crate::util::flat::FlatMap;

/// The number of resources, of counters and of pending-request keys.
const NAMES: u32 = 2;

/// A client of the lease workload.
#[derive(Debug, Default)]
pub(in crate::testing::sim) struct Guest {
    /// Whether it also stages writes.
    is_staging: bool,
    /// Whether it takes short leases, never waits in a queue, and sometimes renews at the last moment.
    is_late: bool,
    /// Whether its next request is such a renewal.
    has_put_off: bool,
    names: Names,
    resources: Vec<String>,
    /// The lease that it believes it holds.
    lease: Option<Held>,
    /// The resource of its last lease request, and the number of holder names used so far. It takes a new name for
    /// another resource or after an unknown outcome, so each name has at most one lease.
    turned_to: (u32, u32),
    /// Its last request, while unanswered.
    last: Option<Deed>,
    count: u32,
}

#[derive(Clone, Copy, Debug)]
struct Held {
    resource: u32,
    token: EntryId,
    ttl: u64,
    /// When the request was sent that granted it or renewed it last.
    since: u64,
    /// The number of staged writes, if this lease stages them.
    staged: Option<u32>,
    /// Whether it keeps the lease as long as possible, so that the lease outlives the expiry recorded in the log.
    is_kept: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deed {
    /// An increment with a request id.
    Once { counter: u32, number: u32 },
    /// A lease request, sent at `asked_at`.
    Lease { resource: u32, verb: LeaseVerb, asked_at: u64, ttl: u64 },
    /// A renewal of all leases under its holder name, sent at `asked_at`.
    Renewal { resource: u32, asked_at: u64, ttl: u64 },
    /// A write that carries a token; its sequence number, if it is to be staged.
    Fenced { resource: u32, token: EntryId, staged: Option<u32> },
    /// A read of the last staged write.
    Look { resource: u32 },
    /// A request whose result is not checked.
    Other,
}

/// The combined observations of all guests.
#[derive(Debug, Default)]
pub(in crate::testing::sim) struct GuestBook {
    /// After an accepted loss, an earlier grant may be repeated.
    is_lenient: bool,
    /// Under wild clocks no holder knows how long its lease lasts. Fencing still holds.
    is_untimed: bool,
    has_slews: bool,
    /// The number of increments issued per counter; `answers` has the increment that got each reply.
    issued: FlatMap<u32, i64>,
    answers: FlatMap<(u32, i64), (u32, u32)>,
    grants: FlatMap<u32, Vec<EntryId>>,
    fenced: FlatMap<u32, Vec<(EntryId, EntryId)>>,
    /// By resource and token: how many writes are known to be staged, and whether their release was requested.
    staged: FlatMap<(u32, EntryId), (u32, bool)>,
    /// By resource: the client that may believe it holds the lease, and until when.
    holders: FlatMap<u32, (u32, u64)>,
}

impl Guest {
    pub(in crate::testing::sim) fn all(plan: &Plan) -> Vec<Self> {
        let (is_staging, names, numbers) =
            (plan.has(Feature::StagedWrites), plan.names, (0..NAMES).filter(|_| plan.guests > 0));
        let resources: Vec<String> = numbers.map(|number| names.resource(&format!("l{number}"))).collect();
        let is_late = plan.has(Feature::LeaseRaces);
        let guest = |_| Self { is_staging, is_late, names, resources: resources.clone(), ..Self::default() };
        (0..plan.guests).map(guest).collect()
    }

    /// Decides whether to stay silent until its lease is about to expire. If so, returns when to renew it: up to one
    /// message `delay` before the expiry, give or take the drift of a clock.
    pub(in crate::testing::sim) fn put_off_renewal(&mut self, rng: &mut Rng, delay: u64) -> Option<u64> {
        let Held { ttl, since, .. } = self.lease.filter(|_| self.is_late && self.last.is_none() && rng.u8(..3) == 0)?;
        self.has_put_off = true;
        Some(since + ttl + ttl / 100 - rng.u64(..delay + ttl / 50))
    }

    /// Returns the routing key and the next command.
    pub(in crate::testing::sim) fn next(
        &mut self,
        rng: &mut Rng,
        me: u32,
        now: u64,
        book: &mut GuestBook,
    ) -> (String, Vec<u8>) {
        let deed = self.choose(rng, me, now, book);
        self.last = Some(deed);
        self.command(rng, me, deed)
    }

    fn choose(&mut self, rng: &mut Rng, me: u32, now: u64, book: &mut GuestBook) -> Deed {
        let resource = rng.u32(..NAMES);
        let has_put_off = core::mem::take(&mut self.has_put_off);
        match (self.last, self.lease, rng.u8(..10)) {
            (_, Some(Held { resource, ttl, .. }), 0..3) if has_put_off => {
                Deed::Renewal { resource, asked_at: now, ttl }
            }
            (_, Some(Held { resource, ttl, .. }), _) if has_put_off => {
                Deed::Lease { resource, verb: LeaseVerb::KeepAlive, asked_at: now, ttl }
            }
            // A client without a reply retries.
            (Some(once @ Deed::Once { .. }), _, 0..8) => once,
            (_, _, 0..3) => {
                self.count += 1;
                *book.issued.entry(resource).or_default() += 1;
                Deed::Once { counter: resource, number: self.count }
            }
            (_, Some(Held { resource, token, .. }), 3..7) => {
                let staged = self.lease.as_mut().and_then(|held| held.staged.as_mut()).map(|count| {
                    *count += 1;
                    *count
                });
                Deed::Fenced { resource, token, staged }
            }
            (_, Some(Held { resource, ttl, is_kept: true, .. }), 7..) => Deed::Renewal { resource, asked_at: now, ttl },
            (_, Some(Held { resource, ttl, .. }), 7) => {
                Deed::Lease { resource, verb: LeaseVerb::KeepAlive, asked_at: now, ttl }
            }
            (_, Some(Held { resource, token, ttl, staged, .. }), 8) => {
                // From now on the lease may be free.
                book.give_up(resource, me);
                let is_discarded = staged.is_some() && rng.u8(..4) == 0;
                let verb = if is_discarded { LeaseVerb::Discard } else { LeaseVerb::Release };
                if verb == LeaseVerb::Release {
                    book.staged.entry((resource, token)).or_default().1 = true;
                }
                Deed::Lease { resource, verb, asked_at: now, ttl }
            }
            (_, None, 3..8) => {
                // A new lease request gives up the previous lease.
                book.give_up(resource, me);
                let is_open = matches!(self.last, Some(Deed::Lease { .. }));
                if is_open || self.turned_to.0 != resource {
                    self.turned_to = (resource, self.turned_to.1 + 1);
                }
                let verb = if self.is_staging && rng.bool() { LeaseVerb::Stage } else { LeaseVerb::Grant };
                let ttl = rng.u64(if self.is_late { 20..40 } else { 20..400 }) * MS;
                Deed::Lease { resource, verb, asked_at: now, ttl }
            }
            (..) if self.is_late || (self.is_staging && rng.bool()) => Deed::Look { resource },
            (..) => Deed::Other,
        }
    }

    fn command(&self, rng: &mut Rng, me: u32, deed: Deed) -> (String, Vec<u8>) {
        let fence = self.lease.map(|held| held.token);
        let name = |resource: u32| self.resources[resource as usize].clone();
        let staged_key = |resource| format!("{{{}}}s", name(resource));
        match deed {
            Deed::Once { counter, number } => {
                let (key, id) = (self.names.key(&format!("o{counter}")), format!("0-{me}.{number}"));
                let command = Command { number: 1, ..Command::new(Op::Increment, key.as_bytes()) };
                let bytes = carried(Carried { fence: None, request: Some(id.as_bytes()) }, command);
                (key, bytes)
            }
            Deed::Lease { resource, verb: verb @ (LeaseVerb::Grant | LeaseVerb::Stage), ttl, .. } => {
                let (key, holder) = (name(resource), self.name(me));
                let number = i64::try_from(ttl).expect("short");
                let time = if self.is_late { 0 } else { i64::try_from(rng.u64(..3) * 60 * MS).expect("short") };
                let flags = Flags(verb as u8);
                let command = Command {
                    flags,
                    number,
                    time,
                    value: holder.as_bytes(),
                    ..Command::new(Op::Lease, key.as_bytes())
                };
                let bytes = encoded(command);
                (key, bytes)
            }
            Deed::Lease { resource, verb, .. } => {
                let key = name(resource);
                let command = Command { flags: Flags(verb as u8), ..Command::new(Op::Lease, key.as_bytes()) };
                let bytes = carried(Carried { fence, request: None }, command);
                (key, bytes)
            }
            Deed::Renewal { resource, .. } => {
                let bytes = encoded(Command { value: self.name(me).as_bytes(), ..Command::new(Op::LeaseRenew, b"") });
                (name(resource), bytes)
            }
            Deed::Fenced { resource, token, staged } => {
                let (key, value) = match staged {
                    Some(number) => (staged_key(resource), format!("{token} {number}")),
                    None if rng.bool() => (name(resource), "v".into()),
                    None => (format!("{{{}}}x", name(resource)), "v".into()),
                };
                let command = Command { value: value.as_bytes(), ..Command::new(Op::Set, key.as_bytes()) };
                let bytes = carried(Carried { fence: Some(token), request: None }, command);
                (key, bytes)
            }
            Deed::Look { resource } => {
                let key = staged_key(resource);
                let bytes = encoded(Command::new(Op::Get, key.as_bytes()));
                (key, bytes)
            }
            Deed::Other => other(self.names, rng),
        }
    }

    /// Returns its current holder name.
    fn name(&self, me: u32) -> String {
        format!("{me}.{}", self.turned_to.1)
    }

    /// Handles the reply to its last request, executed at `id`.
    ///
    /// # Panics
    /// If the reply violates one of the properties above.
    pub(in crate::testing::sim) fn hear(
        &mut self,
        me: u32,
        id: EntryId,
        answer: &[u8],
        now: u64,
        book: &mut GuestBook,
    ) {
        let answer = Answer::read(answer).expect("the engine writes whole answers").0;
        match (self.last.take(), answer) {
            (Some(Deed::Once { counter, number }), Answer::Int(told)) => book.count(counter, (me, number), told),
            (Some(Deed::Once { .. }), other) => panic!("an increment was answered {other:?}"),
            (Some(Deed::Lease { resource, verb, asked_at, ttl }), Answer::Map { .. }) => {
                let until = asked_at + book.relied_ns(ttl);
                if let LeaseVerb::Grant | LeaseVerb::Stage = verb {
                    let staged = (verb == LeaseVerb::Stage).then_some(0);
                    // Keep a lease that outlasts a failover.
                    let is_kept = ttl > 200 * MS;
                    self.lease = Some(Held { resource, token: id, ttl, since: asked_at, staged, is_kept });
                    book.grant(resource, id);
                    if verb == LeaseVerb::Stage {
                        book.staged.insert((resource, id), (0, false));
                    }
                    // After a late reply, the client knows that the lease has already expired.
                    if until > now {
                        book.hold(resource, (me, until), now);
                    }
                } else {
                    self.lease.iter_mut().for_each(|held| held.since = asked_at);
                    book.renew(resource, (me, until));
                }
            }
            (Some(Deed::Renewal { resource, asked_at, ttl }), Answer::Int(1)) => {
                self.lease.iter_mut().for_each(|held| held.since = asked_at);
                book.renew(resource, (me, asked_at + book.relied_ns(ttl)));
            }
            (Some(Deed::Renewal { resource, .. }), Answer::Int(0)) => {
                book.lose(resource, me, now);
                self.lease = None;
            }
            (Some(Deed::Renewal { .. }), other) => panic!("a renewal was answered {other:?}"),
            (Some(Deed::Fenced { resource, .. }), Answer::Error(text)) if text.starts_with(b"FENCED") => {
                book.lose(resource, me, now);
                self.lease = None;
            }
            // Refused or released.
            (Some(Deed::Lease { .. }), _) | (Some(Deed::Fenced { .. }), Answer::Error(_)) => self.lease = None,
            (Some(Deed::Fenced { resource, token, staged }), _) => {
                book.write(resource, id, token);
                if let Some(number) = staged {
                    book.staged.entry((resource, token)).or_default().0 = number;
                }
            }
            (Some(Deed::Look { resource }), Answer::Bulk(text)) => book.see(resource, text),
            (Some(Deed::Look { .. } | Deed::Other) | None, _) => {}
        }
    }
}

impl GuestBook {
    pub(in crate::testing::sim) fn new(plan: &Plan) -> Self {
        let is_lenient = plan.faults.losses.is_some();
        let is_untimed = is_lenient || plan.has(Feature::WildClocks);
        Self { is_lenient, is_untimed, has_slews: plan.has(Feature::SlewedClocks), ..Self::default() }
    }

    /// Returns for how long a holder relies on a lease.
    fn relied_ns(&self, ttl: u64) -> u64 {
        // The slowest clock has a slew of 10% and a drift of 0.8%.
        if self.has_slews { held_ns(ttl) * 1000 / 892 } else { ttl * 95 / 100 }
    }

    fn give_up(&mut self, resource: u32, me: u32) {
        if self.holders.get(&resource).is_some_and(|(holder, _)| *holder == me) {
            self.holders.remove(&resource);
        }
    }

    /// Extends a holder's lease, unless it has given the lease up.
    fn renew(&mut self, resource: u32, holder: (u32, u64)) {
        if self.holders.get(&resource).is_some_and(|(known, _)| *known == holder.0) {
            self.holders.insert(resource, holder);
        }
    }

    /// Records that a client has learned of the loss of its lease.
    fn lose(&mut self, resource: u32, me: u32, now: u64) {
        let held = self.holders.get(&resource).filter(|(holder, until)| *holder == me && *until > now);
        assert!(held.is_none() || self.is_untimed, "{me} has lost {resource} at {now}, which it had until {held:?}");
    }

    fn count(&mut self, counter: u32, asked: (u32, u32), told: i64) {
        if self.is_lenient {
            return;
        }
        let before = *self.answers.entry((counter, told)).or_insert(asked);
        assert_eq!(before, asked, "counter {counter} has answered {told} to two increments");
        let issued = self.issued.get(&counter).copied().unwrap_or_default();
        assert!(told <= issued, "counter {counter} is at {told} after {issued} increments");
    }

    fn hold(&mut self, resource: u32, holder: (u32, u64), now: u64) {
        let before = self.holders.insert(resource, holder);
        let other = before.filter(|(other, until)| *other != holder.0 && *until > now && !self.is_untimed);
        assert_eq!(other, None, "{resource} was granted to {holder:?} at {now}, and another one has it");
    }

    fn grant(&mut self, resource: u32, id: EntryId) {
        if self.is_lenient {
            return;
        }
        let is_over = |(at, token): &&(EntryId, EntryId)| *token < id && id < *at;
        let wrong = self.fenced.get(&resource).into_iter().flatten().find(is_over);
        assert_eq!(wrong, None, "Fencing: a write to {resource} was accepted though {id} had been granted");
        self.grants.entry(resource).or_default().push(id);
    }

    fn write(&mut self, resource: u32, id: EntryId, token: EntryId) {
        if self.is_lenient {
            return;
        }
        let later = self.grants.get(&resource).into_iter().flatten().find(|grant| token < **grant && **grant < id);
        assert_eq!(later, None, "Fencing: write {id} to {resource} was accepted with {token}");
        self.fenced.entry(resource).or_default().push((id, token));
    }

    /// Checks a value that a client has read, which was staged under a lease of `resource`.
    fn see(&self, resource: u32, text: &[u8]) {
        if self.is_lenient {
            return;
        }
        let text = core::str::from_utf8(text).expect("written as text");
        let (token, number) = text.split_once(' ').expect("a token and a number");
        let is_it = |(of, known): &(u32, EntryId)| *of == resource && known.to_string() == token;
        let found = self.staged.iter().find(|(lease, _)| is_it(lease));
        let (_, (count, is_released)) = found.expect("the token was granted");
        assert!(is_released, "{text} is seen, and no client has released the lease it was staged under");
        let number: u32 = number.parse().expect("written as a number");
        assert!(number >= *count, "{text} is seen without what was staged after it, up to {count}");
    }
}

/// Returns a random command on a pending request.
fn other(names: Names, rng: &mut Rng) -> (String, Vec<u8>) {
    let (key, id) = (names.key(&format!("w{}", rng.u32(..NAMES))), [b'a' + rng.u8(..3)]);
    let mut value = Vec::new();
    let on_key = |op| Command::new(op, key.as_bytes());
    let bytes = match rng.u8(..4) {
        0 => {
            let mut parties = Vec::new();
            [b"x", b"y", b"z"].iter().for_each(|party| push_item(&mut parties, *party));
            let terms = Terms {
                id: &id,
                payload: b"",
                need: 2,
                keep: 50 * MS,
                parties: &parties,
                must: b"",
                matching: b"",
                fields: b"",
            };
            terms.encode(&mut value);
            let time = i64::try_from(rng.u64(..3) * 100 * MS).expect("short");
            encoded(Command { flags: Flags(PendingVerb::Submit as u8), time, value: &value, ..on_key(Op::Pending) })
        }
        1 | 2 => {
            let by = [b'x' + rng.u8(..3)];
            let refusal = (rng.u8(..4) == 0).then_some(&b"no"[..]);
            Said { id: &id, by: &by, refusal, fields: b"" }.encode(&mut value);
            encoded(Command { flags: Flags(PendingVerb::Confirm as u8), value: &value, ..on_key(Op::Pending) })
        }
        _ => {
            let (flags, time) = (Flags(PendingQuestion::Await as u8), i64::try_from(100 * MS).expect("short"));
            encoded(Command { flags, time, value: &id, ..on_key(Op::PendingInfo) })
        }
    };
    (key, bytes)
}

pub(in crate::testing::sim) fn carried(carried: Carried<'_>, command: Command<'_>) -> Vec<u8> {
    let inner = encoded(command);
    if carried.is_empty() { inner } else { encoded(carried.around(&inner)) }
}

fn encoded(command: Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    Command::check(&bytes).expect("made well");
    bytes
}
