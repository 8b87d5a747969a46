use super::*;

const MS: i64 = 1_000_000;
const HOUR_MS: i64 = 3_600_000;
/// The true Unix time minus the monotonic time of every node.
const TRUE_NS: i64 = 1 << 60;

/// Nodes that are numbered from 0, and whose reports take no time.
struct Nodes {
    now: Instant,
    errors_ms: Vec<i64>,
    /// `None` while the node is down.
    clocks: Vec<Option<ClusterClock>>,
}

impl Nodes {
    fn start(errors_ms: &[i64]) -> Self {
        let clocks = errors_ms.iter().map(|_| None).collect();
        let mut nodes = Self { now: Instant(1 << 40), errors_ms: errors_ms.to_vec(), clocks };
        (0..errors_ms.len()).for_each(|node| nodes.restart(node));
        nodes
    }

    fn restart(&mut self, node: usize) {
        let all = (0..self.clocks.len()).map(id);
        self.clocks[node] = Some(ClusterClock::new(id(node), all, self.now, self.unix_ns(node)));
    }

    fn unix_ns(&self, node: usize) -> u64 {
        self.now.0.saturating_add_signed(TRUE_NS + self.errors_ms[node] * MS)
    }

    fn clock(&self, node: usize) -> &ClusterClock {
        self.clocks[node].as_ref().unwrap()
    }

    fn review(&mut self, node: usize) {
        let (now, unix_ns) = (self.now, self.unix_ns(node));
        self.clocks[node].iter_mut().for_each(|clock| clock.review(now, unix_ns));
    }

    /// Delivers a report of each other node to `to`, after a delay.
    fn send_to(&mut self, to: usize, delay: Duration) {
        let (sent, arrived) = (self.now, self.now.saturating_add(delay));
        for from in 0..self.clocks.len() {
            let report = self.clocks[from].as_ref().map(|clock| clock.report(id(to), sent, self.unix_ns(from)));
            if let Some((clock, report)) = self.clocks[to].as_mut().zip(report) {
                clock.handle_report(arrived, id(from), report, sent);
            }
        }
        self.now = arrived;
    }

    /// Runs intervals of 100 ms.
    fn run(&mut self, interval_count: usize) {
        for _ in 0..interval_count {
            self.now = self.now.saturating_add(Duration::from_millis(100));
            (0..self.clocks.len()).for_each(|node| self.send_to(node, Duration::ZERO));
            (0..self.clocks.len()).for_each(|node| self.review(node));
        }
    }

    /// Returns the error of the cluster time on each node that runs and has one.
    fn times_ms(&self) -> Vec<i64> {
        self.clocks.iter().flatten().filter_map(|clock| Some((clock.offset_ns()? - TRUE_NS) / MS)).collect()
    }
}

fn id(node: usize) -> NodeId {
    NodeId(u16::try_from(node).unwrap())
}

#[test]
fn clocks_that_agree_are_used_as_they_are() {
    let mut nodes = Nodes::start(&[0, 30, -40]);
    assert!(!nodes.clock(0).is_settled());
    nodes.run(1);
    assert_eq!(nodes.times_ms(), [0, 30, -40]);
    assert_eq!(nodes.clock(2).status(), ClockStatus::default());
}

#[test]
fn a_minority_that_starts_wrong_or_steps_is_overruled_and_reported() {
    for error_ms in [HOUR_MS, -HOUR_MS, 150, -150] {
        let mut nodes = Nodes::start(&[error_ms, error_ms, 0, 0, 0]);
        for errors_ms in [[error_ms, error_ms, 0, 0, 0], [0; 5], [0, 0, error_ms, 0, -error_ms]] {
            nodes.errors_ms = errors_ms.to_vec();
            for _ in 0..5 {
                nodes.run(1);
                assert_eq!(nodes.times_ms(), [0; 5]);
            }
            assert_eq!([0, 1, 2, 3, 4].map(|node| nodes.clock(node).status().error_ns / MS), errors_ms);
            assert_eq!(nodes.clock(2).status().is_wrong(), errors_ms[2] != 0);
        }
    }
}

#[test]
fn a_step_of_a_majority_is_followed() {
    for step_ms in [HOUR_MS, -HOUR_MS] {
        for (count, stepped) in [(2, 2), (3, 2), (3, 3), (4, 3)] {
            let mut nodes = Nodes::start(&vec![0; count]);
            for node in 0..stepped {
                nodes.run(3);
                assert_eq!(nodes.times_ms(), vec![if 2 * node > count { step_ms } else { 0 }; count]);
                nodes.errors_ms[node] = step_ms;
            }
            nodes.run(2);
            assert_eq!(nodes.times_ms(), vec![step_ms; count]);
        }
    }
}

#[test]
fn two_clocks_that_are_wrong_in_turn_are_no_majority() {
    let mut nodes = Nodes::start(&[HOUR_MS, 0, 0]);
    nodes.run(3);
    nodes.errors_ms = vec![0, HOUR_MS, 0];
    nodes.now = nodes.now.saturating_add(Duration::from_millis(10));
    nodes.review(1);
    assert_eq!(nodes.times_ms(), [0; 3]);
    nodes.run(3);
    assert_eq!(nodes.times_ms(), [0; 3]);
}

#[test]
fn without_a_majority_the_agreed_time_goes_on_and_is_passed_to_a_starting_node() {
    for error_ms in [HOUR_MS, -HOUR_MS] {
        let mut nodes = Nodes::start(&[0, 0, 0]);
        nodes.run(1);
        (nodes.clocks[0], nodes.errors_ms[1]) = (None, error_ms);
        nodes.run(100);
        assert_eq!(nodes.times_ms(), [0; 2]);
        assert_eq!(nodes.clock(1).status(), ClockStatus { error_ns: error_ms * MS, is_disputed: true });
        for node in [1, 2] {
            nodes.restart(node);
            nodes.run(1);
            assert_eq!(nodes.times_ms(), [0; 2]);
        }
    }
}

#[test]
fn nodes_that_never_agreed_wait_and_then_take_the_earliest_clock() {
    let mut nodes = Nodes::start(&[HOUR_MS, 0]);
    nodes.run(19);
    assert!(!nodes.clock(0).is_settled() && nodes.times_ms().is_empty());
    nodes.run(1);
    assert_eq!(nodes.times_ms(), [0; 2]);
    assert!(nodes.clock(1).status().is_disputed && !nodes.clock(1).is_agreed());
    nodes.clocks[1] = None;
    nodes.run(100);
    assert_eq!(nodes.times_ms(), [0]);
}

#[test]
fn a_pause_of_a_starting_node_does_not_end_its_wait() {
    let mut nodes = Nodes::start(&[HOUR_MS, 0, 0]);
    nodes.now = nodes.now.saturating_add(5 * START_WAIT);
    nodes.review(0);
    assert!(!nodes.clock(0).is_settled());
    nodes.run(1);
    assert_eq!(nodes.times_ms(), [0; 3]);
}

#[test]
fn a_single_node_reads_its_own_clock_at_once() {
    let nodes = Nodes::start(&[HOUR_MS]);
    assert!(nodes.clock(0).is_settled());
    assert_eq!((nodes.clock(0).offset_ns(), nodes.clock(0).status()), (None, ClockStatus::default()));
}

#[test]
fn cache_nodes_follow_the_data_nodes_and_have_no_vote() {
    let mut nodes = Nodes::start(&[HOUR_MS, 0, 0, HOUR_MS, HOUR_MS]);
    nodes.clocks.iter_mut().flatten().for_each(|clock| clock.set_nodes((0..3).map(id)));
    nodes.run(1);
    assert_eq!(nodes.times_ms(), [0; 5]);
    assert!(nodes.clock(4).status().is_wrong());

    (nodes.clocks[0], nodes.clocks[3], nodes.clocks[4]) = (None, None, None);
    nodes.errors_ms = vec![-HOUR_MS; 5];
    nodes.run(2);
    assert_eq!(nodes.times_ms(), [-HOUR_MS; 2], "two of three are a majority");
}

#[test]
fn delayed_reports_neither_move_the_time_nor_confirm_a_wrong_clock() {
    for (error_ms, delay_ms) in [(0, 1_500), (0, 60_000), (-1_000, 1_500)] {
        let mut nodes = Nodes::start(&[error_ms, 0, 0]);
        nodes.run(2);
        for _ in 0..2 {
            nodes.send_to(0, Duration::from_millis(delay_ms));
            nodes.review(0);
            assert_eq!(nodes.times_ms(), [0; 3]);
        }
    }
}

#[test]
fn only_a_waiting_node_asks_for_a_reply_and_only_until_it_has_one() {
    let mut nodes = Nodes::start(&[HOUR_MS, 0]);
    let asks = |nodes: &Nodes| nodes.clock(0).report(id(1), nodes.now, 0).wants_reply;
    assert!(asks(&nodes));
    nodes.run(1);
    assert!(!asks(&nodes) && !nodes.clock(0).is_settled());
}

#[test]
fn extreme_reports_of_a_minority_change_nothing() {
    let mut nodes = Nodes::start(&[0, 0, 0]);
    nodes.run(1);
    let now = nodes.now;
    for unix_ns in [0, u64::MAX, (1 << 63) + now.0 - 1, (1 << 63) + now.0] {
        for (correction_ns, echo) in [(i64::MIN, now), (i64::MAX, Instant(now.0 - 9)), (0, Instant(u64::MAX))] {
            let report = ClockReport { unix_ns, correction_ns: Some(correction_ns), wants_reply: true };
            nodes.clocks[0].as_mut().unwrap().handle_report(now, id(1), report, echo);
            nodes.review(0);
            assert_eq!(nodes.times_ms(), [0; 3]);
        }
    }
}
