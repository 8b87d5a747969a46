//! How much one CPU buffers for its connections.
//!
//! Under `node.resident_max`, clients also share an *allowance*, which shrinks with the free memory. Beyond it, congested clients
//! get no large replies, and the largest of those that backpressure does not reach are closed. Active clients may take twice the
//! allowance. Their *overrun* beyond that leaves room for one reply of the longest size, which all CPUs of the node share.
//!
//! Large requests are [bounded before they are read](super::intake).

use std::cell::Cell;
use std::collections::{BTreeMap, BinaryHeap};
use std::rc::Rc;
use std::time::Duration;

use quorate_engine::time::Instant;

use crate::cpu::peers::lanes::Lanes;
use crate::io::transport::{ConnId, Outbox, TransportSettings};

/// Room for a few of the largest values, however little memory is free.
const ALLOWANCE_BYTES_MIN: usize = 4 << 20;
/// A client that has neither sent nor read for this long is not expected to free its buffers soon.
const STALLED_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Budget {
    high_water: usize,
    /// `limits.output_max`.
    each_max: usize,
    total_max: usize,
    allowance: usize,
    /// The overrun at the last review, and what other CPUs leave for it.
    overrun: usize,
    overrun_max: usize,
    /// Replies that wait for earlier ones, on all RESP connections.
    held_bytes: Rc<Cell<usize>>,
    /// Requests that were read ahead, on all RESP connections.
    read_ahead_bytes: usize,
}

impl Budget {
    pub(crate) fn new(transport: &TransportSettings) -> Self {
        let each_max = transport.send_bytes_max;
        Self {
            high_water: transport.send_high_bytes,
            each_max,
            total_max: transport.send_total_bytes_max,
            allowance: usize::MAX,
            overrun: 0,
            overrun_max: each_max,
            held_bytes: Rc::default(),
            read_ahead_bytes: 0,
        }
    }

    /// Returns the queued bytes above which a connection is congested.
    pub(crate) fn high_water(&self) -> usize {
        self.high_water
    }

    /// Returns the length of the longest reply.
    pub(crate) fn reply_bytes_max(&self) -> usize {
        self.each_max
    }

    /// Returns the counter to which connections add the replies that they hold back.
    pub(crate) fn held_counter(&self) -> Rc<Cell<usize>> {
        Rc::clone(&self.held_bytes)
    }

    /// Whether there is no room for a large reply to a connection with `own` bytes of output, while `queued` bytes wait on
    /// all sockets. A client that reads its replies does not suffer from those that do not.
    pub(crate) fn is_crowded(&self, own: usize, queued: usize) -> bool {
        let (total, room) = (queued + self.held_bytes.get(), self.total_max / 2);
        own > self.each_max / 2
            || total > room + room / 2
            || (own > 0 && total > room)
            || (own > self.high_water && total > self.allowance)
            || total > self.refusal_bytes()
    }

    /// As [`Budget::is_crowded`], for a reply to a peer that would wait in a lane. What waits in the lanes counts as output.
    pub(crate) fn are_lanes_crowded(&self, conn: ConnId, outbox: &Outbox, lanes: &Lanes) -> bool {
        let own = outbox.queued_bytes(conn) + lanes.excess_bytes(conn);
        self.is_crowded(own, outbox.queued_bytes_total() + lanes.excess_bytes_total())
    }

    /// Returns the output above which no client gets a large reply. It is below the size at which active clients are closed.
    fn refusal_bytes(&self) -> usize {
        self.allowance.saturating_mul(2).saturating_add(self.overrun_max / 2)
    }

    pub(crate) fn set_overrun_elsewhere(&mut self, bytes: usize) {
        self.overrun_max = self.each_max.saturating_sub(bytes);
    }

    pub(crate) fn overrun_bytes(&self) -> usize {
        self.overrun
    }

    pub(crate) fn set_allowance(&mut self, bytes: u64) {
        self.allowance = usize::try_from(bytes).unwrap_or(usize::MAX).max(ALLOWANCE_BYTES_MIN);
    }

    /// Whether the running totals exceed the allowance. They include peers, and lack incomplete requests and transactions.
    pub(crate) fn may_be_exceeded(&self, queued: usize) -> bool {
        self.overrun > 0 || queued + self.held_bytes.get() + self.read_ahead_bytes > self.allowance
    }

    /// Returns the clients to close, so that the passive ones fit the allowance, and all fit twice that and the overrun.
    pub(super) fn victims<C: Ord>(&mut self, clients: impl Iterator<Item = Usage<C>>) -> Vec<Usage<C>> {
        let (mut kept, active): (BinaryHeap<Usage<C>>, BinaryHeap<Usage<C>>) =
            clients.partition(|client| client.is_passive);
        let mut victims = take_largest(&mut kept, self.allowance);
        kept.extend(active);
        let active_bytes_max = self.allowance.saturating_mul(2);
        victims.extend(take_largest(&mut kept, active_bytes_max.saturating_add(self.overrun_max)));
        self.overrun = kept.iter().map(|client| client.bytes).sum::<usize>().saturating_sub(active_bytes_max);
        victims
    }

    /// As [`Budget::is_crowded`], for the link to another CPU.
    pub(crate) fn is_link_crowded(&self, bytes: usize) -> bool {
        bytes > (self.total_max / 2).min(self.refusal_bytes())
    }

    /// Whether a connection is near the limit at which it is closed.
    pub(crate) fn is_nearly_full(&self, own: usize) -> bool {
        own > self.each_max / 4 * 3
    }

    /// Changes one connection's share of the read-ahead to `bytes`. Returns whether it may read further.
    pub(crate) fn read_ahead(&mut self, share: &mut usize, bytes: usize) -> bool {
        self.read_ahead_bytes = self.read_ahead_bytes - core::mem::replace(share, bytes) + bytes;
        bytes < self.each_max && self.read_ahead_bytes < 2 * self.each_max
    }
}

/// What is buffered for one client. Ordered by size.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Usage<C> {
    pub(super) bytes: usize,
    /// Whether it is a subscriber, or has stalled.
    pub(super) is_passive: bool,
    pub(super) conn: C,
}

/// Tells a stalled client from one that takes long to read a large reply.
#[derive(Debug)]
pub(super) struct Progress<C> {
    /// For each client that had buffers in the last pass: the bytes sent to it, and when a pass first saw that number.
    previous: BTreeMap<C, (u64, Instant)>,
    current: BTreeMap<C, (u64, Instant)>,
}

impl<C: Ord> Progress<C> {
    pub(super) fn new() -> Self {
        Self { previous: BTreeMap::new(), current: BTreeMap::new() }
    }

    /// Records a client that has buffers, and returns whether it has stalled. `idle_time`: since its last input.
    pub(super) fn observe(&mut self, now: Instant, conn: C, sent_bytes: u64, idle_time: Duration) -> bool {
        let since = self.previous.get(&conn).filter(|(bytes, _)| *bytes == sent_bytes).map_or(now, |(_, at)| *at);
        self.current.insert(conn, (sent_bytes, since));
        idle_time.min(now.since(since)) >= STALLED_AFTER
    }

    /// Forgets the clients that this pass has not observed.
    pub(super) fn end_pass(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

/// Removes the largest clients until the rest take at most `bytes_max`.
fn take_largest<C: Ord>(clients: &mut BinaryHeap<Usage<C>>, bytes_max: usize) -> Vec<Usage<C>> {
    let (mut total, mut taken) = (clients.iter().map(|client| client.bytes).sum::<usize>(), Vec::new());
    while total > bytes_max
        && let Some(client) = clients.pop()
    {
        total -= client.bytes;
        taken.push(client);
    }
    taken
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::GroupId;

    use super::*;
    use crate::context::memory::MemoryView;
    use crate::io::transport::Address;

    fn budget() -> Budget {
        let mut budget = Budget::new(&TransportSettings::default());
        budget.set_allowance(10 << 20);
        budget
    }

    /// Each client is named by its size in MiB.
    fn victims(passive: &[usize], active: &[usize]) -> Vec<usize> {
        let usage = |mib: &usize| Usage { bytes: *mib << 20, is_passive: passive.contains(mib), conn: *mib };
        budget().victims(passive.iter().chain(active).map(usage)).iter().map(|client| client.conn).collect()
    }

    #[test]
    fn the_largest_passive_clients_are_closed_until_the_rest_fit() {
        assert_eq!(victims(&[3, 9, 1, 7, 6], &[32]), [9, 7]);
    }

    #[test]
    fn active_clients_have_a_higher_limit_and_cost_no_subscriber_its_connection() {
        assert!(victims(&[1], &[32, 19]).is_empty());
        assert_eq!(victims(&[1], &[32, 20]), [32]);
    }

    #[test]
    fn all_cpus_together_overrun_by_at_most_the_longest_reply() {
        let (mut rng, view) = (fastrand::Rng::with_seed(1), MemoryView::default());
        let mut cpus: [(Budget, usize, Vec<usize>); 4] = std::array::from_fn(|_| (budget(), 0, Vec::new()));
        let mut total_max: usize = 0;
        for _ in 0..1000 {
            let (budget, part, clients) = &mut cpus[rng.usize(..4)];
            clients.retain(|_| rng.u8(..8) > 0);
            clients.extend((0..3).map(|_| rng.usize(..16 << 20)));
            budget.set_overrun_elsewhere(view.overrun_beside(*part));
            let usages = clients.iter().enumerate().map(|(conn, &bytes)| Usage { bytes, is_passive: false, conn });
            budget.victims(usages).iter().for_each(|client| clients[client.conn] = 0);
            view.replace_overrun(part, budget.overrun_bytes());
            total_max = total_max.max(cpus.iter().flat_map(|(_, _, clients)| clients).sum::<usize>());
        }
        assert!(((4 * 20) << 20..=(4 * 20 + 32) << 20).contains(&total_max), "{total_max}");
    }

    #[test]
    fn large_replies_and_records_are_refused_before_active_clients_are_closed() {
        let mut budget = budget();
        let refusals =
            |budget: &Budget, mib: usize| [budget.is_crowded(0, mib << 20), budget.is_link_crowded(mib << 20)];
        assert_eq!([refusals(&budget, 36), refusals(&budget, 37)], [[false; 2], [true; 2]]);
        budget.set_overrun_elsewhere(32 << 20);
        assert_eq!([refusals(&budget, 20), refusals(&budget, 21)], [[false; 2], [true; 2]]);
    }

    #[test]
    fn replies_in_the_lanes_to_all_peers_share_the_allowance() {
        let (settings, budget) = (TransportSettings::default(), budget());
        let (mut outbox, mut lanes) = (Outbox::new(&settings), Lanes::new(&settings));
        let conns = [(); 2].map(|()| outbox.connect(Address::Tcp("127.0.0.1:1".parse().unwrap())).unwrap());
        let mut mib = 0;
        for conn in conns.into_iter().cycle().take(100) {
            if !budget.are_lanes_crowded(conn, &outbox, &lanes) {
                assert!(lanes.try_push((conn, GroupId(0)), 1 << 20, |run| run.bytes.resize(1 << 20, 0)));
                mib += 1;
            }
        }
        assert_eq!(mib, 10 + 1 + 2, "the allowance, the reply that exceeds it, and the longest of each link");
    }

    #[test]
    fn a_client_has_stalled_only_if_it_neither_reads_nor_sends() {
        let mut progress = Progress::new();
        let mut pass = |second: u64, sent_bytes: u64, idle_seconds: u64| {
            let (now, idle_time) = (Instant(second * 1_000_000_000), Duration::from_secs(idle_seconds));
            let is_stalled = progress.observe(now, "client", sent_bytes, idle_time);
            progress.end_pass();
            is_stalled
        };
        assert!(!pass(10, 0, 10), "it was blocked, and its reply is new");
        assert!(!pass(11, 500, 11), "it reads");
        assert!(!pass(12, 500, 0), "it sends");
        assert!(pass(13, 500, 1));
    }

    #[test]
    fn beyond_the_allowance_only_congested_clients_are_refused() {
        let cases = [(2 << 20, 9 << 20), (2 << 20, 11 << 20), (1000, 11 << 20)];
        assert_eq!(cases.map(|(own, queued)| budget().is_crowded(own, queued)), [false, true, false]);
    }
}
