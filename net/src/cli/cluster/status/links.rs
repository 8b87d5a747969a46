//! The links between the nodes, in a few lines however large the cluster is.

use quorate_server::report::links::{LinkEntry, LinkState};
use serde::Deserialize as _;
use serde_json::Value;

use crate::cli::terminal::{Paint, Tone};

/// The links of five nodes.
const LISTED_MAX: usize = 10;
/// Shorter round trips are not worth listing.
const NEAR_US: u64 = 1_000;

/// The links that the asked node knows of.
#[derive(Debug)]
pub(super) struct Links(Vec<LinkEntry>);

impl Links {
    /// Reads the reply to `CORE STATUS JSON`.
    pub(super) fn of(core: &Value) -> Self {
        Self(Vec::<LinkEntry>::deserialize(&core["links"]).unwrap_or_default())
    }

    pub(super) fn has_cut(&self) -> bool {
        self.in_state(LinkState::Cut).next().is_some()
    }

    /// Returns a paragraph that starts with an empty line, or nothing if no link is known.
    pub(super) fn render(&self, paint: Paint) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        let up = self.in_state(LinkState::Up).count();
        let summary = format!("\nlinks: {up} of {} up{}\n", self.0.len(), self.round_trips().unwrap_or_default());
        let cuts: Vec<String> = self.in_state(LinkState::Cut).map(name).collect();
        if cuts.is_empty() {
            return summary;
        }
        let named = cuts[..cuts.len().min(LISTED_MAX)].join(", ");
        let rest =
            if cuts.len() > LISTED_MAX { format!(" and {} more", cuts.len() - LISTED_MAX) } else { String::new() };
        let text =
            format!("cut: {named}{rest}; these nodes run but cannot reach each other, so check routes and firewalls");
        format!("{summary}{}\n", paint.text(Tone::Bad, &text))
    }

    fn in_state(&self, state: LinkState) -> impl Iterator<Item = &LinkEntry> {
        self.0.iter().filter(move |link| link.state == state)
    }

    /// Describes the round trips of the links that are up.
    fn round_trips(&self) -> Option<String> {
        let times: Vec<(u64, &LinkEntry)> =
            self.in_state(LinkState::Up).filter_map(|link| Some((link.round_trip_us?, link))).collect();
        let shortest = times.iter().map(|(us, _)| *us).min()?;
        let (longest, farthest) = times.iter().copied().max_by_key(|(us, _)| *us)?;
        Some(if longest < NEAR_US {
            ", round trips below 1 ms".to_owned()
        } else if times.len() <= LISTED_MAX {
            let each: Vec<String> = times.iter().map(|(us, link)| format!("{} {}", name(link), millis(*us))).collect();
            format!(", round trips {}", each.join(", "))
        } else {
            format!(", round trips from {} to {} ({})", millis(shortest), millis(longest), name(farthest))
        })
    }
}

fn name(link: &LinkEntry) -> String {
    format!("{}-{}", link.nodes[0], link.nodes[1])
}

fn millis(us: u64) -> String {
    format!("{:.1} ms", us as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// All links of `count` nodes, with the state and the round trip that `link` gives each.
    fn mesh(count: u16, link: impl Fn(u16, u16) -> (&'static str, u64)) -> Links {
        let mut links = Vec::new();
        for one in 1..=count {
            for other in one + 1..=count {
                let (state, us) = link(one, other);
                links.push(json!({"nodes": [one, other], "state": state, "round_trip_us": us}));
            }
        }
        Links::of(&json!({ "links": links }))
    }

    #[test]
    fn round_trips_take_one_line() {
        let text = |count, far_us: u64| {
            mesh(count, |one, other| ("up", if (one, other) == (1, 3) { far_us } else { 200 })).render(Paint::PLAIN)
        };
        assert_eq!(text(3, 900), "\nlinks: 3 of 3 up, round trips below 1 ms\n");
        assert_eq!(text(3, 80_000), "\nlinks: 3 of 3 up, round trips 1-2 0.2 ms, 1-3 80.0 ms, 2-3 0.2 ms\n");
        assert_eq!(text(20, 80_000), "\nlinks: 190 of 190 up, round trips from 0.2 ms to 80.0 ms (1-3)\n");
    }

    #[test]
    fn cut_links_are_named_and_those_of_a_dead_node_are_not() {
        let dead = mesh(3, |_, other| (if other == 3 { "down" } else { "up" }, 200));
        assert!(!dead.has_cut());
        assert_eq!(dead.render(Paint::PLAIN), "\nlinks: 1 of 3 up, round trips below 1 ms\n");

        let cut = mesh(3, |one, other| (if (one, other) == (1, 3) { "cut" } else { "up" }, 200));
        assert!(cut.has_cut());
        assert!(cut.render(Paint::PLAIN).contains("\ncut: 1-3; "));
        let many = mesh(20, |one, other| (if one == 1 && other > 2 { "cut" } else { "up" }, 200));
        assert!(many.render(Paint::PLAIN).contains("1-11, 1-12 and 8 more; "));
    }

    #[test]
    fn a_reply_without_links_adds_nothing() {
        for core in [Value::Null, json!({"tolerates": 1})] {
            let links = Links::of(&core);
            assert!(!links.has_cut() && links.render(Paint::PLAIN).is_empty());
        }
    }
}
