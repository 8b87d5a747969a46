//! Events of a cluster as a few lines for people: a node that is lost may mean thousands of takeovers, and is one line.

use quorate_engine::flat::{FlatMap, FlatSet};
use serde_json::Value;

/// Puts events together, in their order.
#[derive(Debug, Default)]
pub struct Happenings {
    /// Runs whose groups are being taken over.
    lost: FlatMap<String, Lost>,
    /// Runs that copy groups.
    copying: FlatMap<String, Copying>,
    /// Nodes that went down and have not recovered.
    failed: FlatSet<String>,
}

/// An incarnation that is gone.
#[derive(Debug)]
struct Lost {
    at_ms: u64,
    /// Groups that others are to lead, and in which epoch.
    begun: FlatMap<u64, u64>,
    led: usize,
    /// Whether it has failed, rather than handing its groups over.
    has_failed: bool,
    /// When the last new leader took office. Its report of the steps is logged later.
    changed_at_ms: Option<u64>,
    /// The longest takeover by its new leader's own clock, which includes learning of the core's decision.
    slowest_us: u64,
    steps_ms: [f64; 3],
}

#[derive(Debug)]
struct Copying {
    since_ms: u64,
    left: FlatSet<u64>,
    count: usize,
}

/// A line, and what it says about the state of things.
#[derive(Clone, Debug, PartialEq)]
pub enum Line {
    /// Something is not as it should be.
    Trouble(String),
    /// Others lead what an incarnation has led.
    TakenOver {
        /// In words.
        text: String,
        /// From when the incarnation was taken for gone until the last of its groups was led again, in milliseconds
        /// of the core's wall clock.
        all_ms: u64,
    },
    /// An incarnation holds all its groups again.
    Whole(String),
}

impl Happenings {
    /// Takes the next event; returns the line that it completes, if it does.
    pub fn take(&mut self, event: &Value) -> Option<Line> {
        let text = |name: &str| event[name].as_str().unwrap_or_default().to_owned();
        let number = |name: &str| event[name].as_u64().unwrap_or_default();
        let (at_ms, group) = (number("at_ms"), number("group"));
        match event["event"].as_str()? {
            "node_down" => {
                let incarnation = text("run");
                let line = Line::Trouble(format!("node {} is down (incarnation {incarnation})", node_of(&incarnation)));
                self.lost.entry(incarnation).or_insert_with(|| Lost::at(at_ms)).record_failure(at_ms);
                Some(line)
            }
            "node_back" => {
                let incarnation = text("run");
                self.lost.remove(&incarnation);
                Some(Line::Whole(format!(
                    "node {} is reachable again, data intact (incarnation {incarnation})",
                    node_of(&incarnation)
                )))
            }
            "clock_off" => {
                let (node, percent) = (node_of(event["run"].as_str()?), event["ppm"].as_f64()? / 1e4);
                Some(Line::Trouble(format!(
                    "node {node} cannot lead: its clock rate differs from the others by {percent:+.1} %; check its \
                     time source"
                )))
            }
            "clock_right" => Some(Line::Whole(format!(
                "the clock rate of node {} is back within tolerance",
                node_of(event["run"].as_str()?)
            ))),
            "node_up" => {
                let incarnation = text("run");
                Some(Line::Whole(format!("node {} started (incarnation {incarnation})", node_of(&incarnation))))
            }
            "node_joined" => Some(Line::Whole(format!("node {} has joined the cluster", number("node")))),
            "drain_began" => Some(Line::Trouble(format!("node {} is draining", number("node")))),
            "drained" => Some(Line::Whole(format!("node {} is drained and can be stopped", number("node")))),
            "drain_ended" => Some(Line::Whole(format!("node {} is no longer draining", number("node")))),
            "node_removed" => Some(Line::Trouble(format!("node {} was removed from the cluster", number("node")))),
            "takeover_began" => {
                let lost = self.lost.entry(text("from")).or_insert_with(|| Lost::at(at_ms));
                if event["reason"] != "leader_moved" {
                    lost.record_failure(at_ms);
                }
                lost.begun.insert(group, number("epoch"));
                None
            }
            "leader_changed" => {
                let lost = self.lost.values_mut().find(|lost| lost.begun.get(&group) == Some(&number("epoch")))?;
                lost.changed_at_ms = Some(at_ms);
                None
            }
            "took_over" => self.take_over(event, (at_ms, group, number("epoch"))),
            "resync_started" => {
                let copying = self.copying.entry(text("replica")).or_insert_with(|| Copying::since(at_ms));
                copying.count += usize::from(copying.left.insert(group));
                None
            }
            "resync_done" => self.finish_copying(&text("replica"), group, at_ms),
            "unavailable" => Some(Line::Trouble(format!(
                "group {group} is unavailable: incarnations {} are missing; wait for them, or run `quorate core \
                 accept-loss {group}` (may lose acknowledged writes)",
                incarnations(&event["missing"])
            ))),
            "loss_accepted" => Some(Line::Trouble(format!(
                "loss accepted: group {group} continues without incarnations {}; loss generation {}",
                incarnations(&event["missing"]),
                number("loss_gen")
            ))),
            _ => None,
        }
    }

    /// As [`Happenings::take`], for failures and recoveries only: not for ordinary starts, drains or moves.
    pub fn take_failure(&mut self, event: &Value) -> Option<Line> {
        let node = node_of(event["run"].as_str().or(event["replica"].as_str()).unwrap_or_default());
        let line = self.take(event)?;
        let is_shown = match (event["event"].as_str()?, &line) {
            (_, Line::TakenOver { text, .. }) => text.contains(FAILED_OVER),
            ("node_down", _) => {
                self.failed.insert(node.to_owned());
                true
            }
            ("node_up" | "node_back", _) => self.failed.contains(node),
            ("resync_done", _) => self.failed.remove(node),
            (name, _) => matches!(name, "clock_off" | "clock_right" | "unavailable" | "loss_accepted"),
        };
        is_shown.then_some(line)
    }

    fn take_over(&mut self, event: &Value, (at_ms, group, epoch): (u64, u64, u64)) -> Option<Line> {
        let (incarnation, lost) = self.lost.iter_mut().find(|(_, lost)| lost.begun.get(&group) == Some(&epoch))?;
        lost.begun.remove(&group);
        lost.led += 1;
        let steps_us = ["adopted_us", "held_us", "activated_us"].map(|name| event["steps"][name].as_u64().unwrap_or(0));
        lost.slowest_us = lost.slowest_us.max(steps_us.into_iter().fold(0, u64::saturating_add));
        for (most, us) in lost.steps_ms.iter_mut().zip(steps_us) {
            *most = most.max(us as f64 / 1e3);
        }
        if !lost.begun.is_empty() {
            return None;
        }
        let (incarnation, Lost { at_ms: since, led, steps_ms: [adopted, held, activated], .. }) =
            (incarnation.clone(), &*lost);
        let all_ms = lost.changed_at_ms.unwrap_or(at_ms).saturating_sub(*since).max(lost.slowest_us.div_ceil(1_000));
        let what = if lost.has_failed { FAILED_OVER } else { "changed leader" };
        let text = format!(
            "{led} groups of node {} {what} in {all_ms} ms; slowest steps: log recovery {adopted:.1} ms, \
             replication and lease expiry {held:.1} ms, activation {activated:.1} ms",
            node_of(&incarnation)
        );
        self.lost.remove(&incarnation);
        Some(Line::TakenOver { text, all_ms })
    }

    fn finish_copying(&mut self, incarnation: &str, group: u64, at_ms: u64) -> Option<Line> {
        let copying = self.copying.get_mut(incarnation)?;
        copying.left.remove(&group);
        if !copying.left.is_empty() {
            return None;
        }
        let Copying { since_ms, count, .. } = self.copying.remove(incarnation)?;
        let ms = at_ms.saturating_sub(since_ms);
        Some(Line::Whole(format!("node {} caught up on {count} groups in {ms} ms", node_of(incarnation))))
    }
}

impl Lost {
    fn at(at_ms: u64) -> Self {
        Self {
            at_ms,
            begun: FlatMap::new(),
            led: 0,
            has_failed: false,
            changed_at_ms: None,
            slowest_us: 0,
            steps_ms: [0.0; 3],
        }
    }

    /// Starts the clock of the failover, which does not include earlier handovers.
    fn record_failure(&mut self, at_ms: u64) {
        if !self.has_failed {
            *self = Self { begun: std::mem::take(&mut self.begun), has_failed: true, ..Self::at(at_ms) };
        }
    }
}

impl Copying {
    fn since(since_ms: u64) -> Self {
        Self { since_ms, left: FlatSet::new(), count: 0 }
    }
}

const FAILED_OVER: &str = "failed over";

/// Returns the node of an incarnation that is named `node.incarnation`.
fn node_of(incarnation: &str) -> &str {
    incarnation.split('.').next().unwrap_or(incarnation)
}

fn incarnations(list: &Value) -> String {
    let incarnations: Vec<&str> = list.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    incarnations.join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_lost_node_is_one_line_with_the_slowest_of_each_step() {
        let mut happenings = Happenings::default();
        let mut take = |event: Value| happenings.take(&event);
        let down = take(json!({"event": "node_down", "at_ms": 1_000, "run": "2.5"}));
        assert_eq!(down, Some(Line::Trouble("node 2 is down (incarnation 2.5)".into())));
        for group in [1, 4] {
            let began = json!({"event": "takeover_began", "at_ms": 1_001, "group": group, "epoch": 3, "from": "2.5", "to": "1.4"});
            assert_eq!(take(began), None);
        }
        let took = |group: u64, at_ms: u64, held_us: u64| {
            let steps = json!({"adopted_us": 1_000, "held_us": held_us, "activated_us": 2_500});
            json!({"event": "took_over", "at_ms": at_ms, "group": group, "epoch": 3, "steps": steps})
        };
        assert_eq!(take(took(1, 1_080, 70_000)), None);
        assert_eq!(take(took(9, 1_081, 1)), None, "a group of another node");
        let Some(Line::TakenOver { text, all_ms: 90 }) = take(took(4, 1_090, 50_000)) else { panic!("no line") };
        assert_eq!(
            text,
            "2 groups of node 2 failed over in 90 ms; slowest steps: log recovery 1.0 ms, replication and lease \
             expiry 70.0 ms, activation 2.5 ms"
        );
    }

    #[test]
    fn a_takeover_ends_with_its_new_leader_and_a_planned_one_is_no_failover() {
        for (reason, expected) in [("leader_gone", "failed over in 80 ms"), ("leader_moved", "changed leader in 80 ms")]
        {
            let mut happenings = Happenings::default();
            let lines = [("takeover_began", 10), ("leader_changed", 90), ("took_over", 300)].map(|(name, at_ms)| {
                happenings.take(&json!({"event": name, "at_ms": at_ms, "epoch": 3, "from": "2.5", "reason": reason}))
            });
            assert!(matches!(&lines[2], Some(Line::TakenOver { text, .. }) if text.contains(expected)), "{lines:?}");
        }
    }

    #[test]
    fn a_start_belongs_to_a_failure_only_after_the_node_was_down() {
        let mut happenings = Happenings::default();
        let shown =
            [("node_up", "2.1"), ("drain_began", ""), ("node_down", "2.1"), ("node_up", "3.2"), ("node_up", "2.3")]
                .map(|(name, incarnation)| {
                    happenings.take_failure(&json!({"event": name, "run": incarnation})).is_some()
                });
        assert_eq!(shown, [false, false, true, false, true]);
    }

    #[test]
    fn a_node_that_copies_is_whole_when_the_last_group_is() {
        let mut happenings = Happenings::default();
        let mut take = |event: &str, group: u64, at_ms: u64| {
            happenings.take(&json!({"event": event, "at_ms": at_ms, "group": group, "replica": "3.9"}))
        };
        assert_eq!(take("resync_started", 0, 5), None);
        assert_eq!(take("resync_started", 1, 6), None);
        assert_eq!(take("resync_done", 1, 20), None);
        let whole = Line::Whole("node 3 caught up on 2 groups in 40 ms".into());
        assert_eq!(take("resync_done", 0, 45), Some(whole));
    }
}
