//! The live league table: a sorted set that ranks the teams as if all matches ended now.
//!
//! A team's score is its points times [`POINT`] plus its goal difference, so the set breaks ties as a league does. Each
//! goal changes two scores by an increment. An increment that ran twice would spoil the table for good, so each has a
//! request id.

use std::collections::BTreeMap;

use anyhow::anyhow;

use super::recording::{Event, Recording};
use crate::cli::demo::desk::Desk;
use crate::cli::resp_client::Reply;
use crate::cli::{Exit, Failure};

/// Sends the changes of the table that event `number` causes, each twice, as a client does that has lost the reply.
pub(super) fn update(desk: &mut Desk, recording: &Recording, number: usize) -> Result<(), Failure> {
    for (side, (team, by)) in changes(recording, &recording.events[number]).enumerate() {
        let (id, by) = (format!("{number}-{side}"), by.to_string());
        let request = ["REQUEST.RUN", KEY, "ID", &id, "DO", "ZINCRBY", KEY, &by, team];
        let replies = [desk.ask(&request)?, desk.ask(&request)?];
        if !matches!(&replies, [first @ Reply::Bulk(_), second] if first == second) {
            return Err(Failure::new(Exit::Failed, anyhow!("event {number}: unexpected replies {replies:?}")));
        }
    }
    Ok(())
}

/// Returns the increments that an event causes. A match counts from its first event.
pub(super) fn changes<'a>(recording: &'a Recording, event: &Event) -> impl Iterator<Item = (&'a str, i64)> + use<'a> {
    let played = &recording.matches[event.of];
    let before = if event.text == 0 { [0; 2] } else { scores(event.goals_before) };
    let (after, is_change) = (scores(event.goals), event.text == 0 || event.is_goal);
    let changes = [0, 1].map(|side| (played.sides[side].as_str(), after[side] - before[side]));
    changes.into_iter().filter(move |(team, _)| is_change && !team.is_empty())
}

/// Teams and their scores, the best first.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Table(Vec<(String, i64)>);

impl Table {
    /// Computes the final table from the results alone.
    pub(super) fn expected(recording: &Recording) -> Self {
        let mut totals = BTreeMap::<&str, i64>::new();
        for (team, score) in recording.matches.iter().flat_map(|played| played.sides.iter().zip(scores(played.goals))) {
            *totals.entry(team).or_default() += score;
        }
        let named = totals.into_iter().filter(|(team, _)| !team.is_empty());
        let mut rows: Vec<_> = named.map(|(team, score)| (team.to_owned(), score)).collect();
        rows.sort_by_key(|(_, score)| *score);
        rows.reverse();
        Self(rows)
    }

    pub(super) fn read(desk: &mut Desk) -> Result<Self, Failure> {
        let reply = desk.ask(&["ZRANGE", KEY, "0", "-1", "REV", "WITHSCORES"])?;
        let row = |pair: &[Reply]| Some((pair[0].text(), pair.get(1)?.text().parse().ok()?));
        let rows = if let Reply::Array(items) = &reply { items.chunks(2).map(row).collect() } else { None };
        rows.map(Self).ok_or_else(|| Failure::new(Exit::Failed, anyhow!("unexpected reply to ZRANGE: {reply:?}")))
    }

    /// Returns a heading and a line for each team.
    pub(super) fn lines(&self) -> String {
        let width = self.0.iter().map(|(team, _)| team.chars().count()).max().unwrap_or(0).max("team".len());
        let rows = (1..).zip(&self.0).map(|(place, (team, score))| {
            let points = (score + POINT / 2) / POINT;
            format!("  {place:>2}  {team:<width$}  {:>+5}  {points:>6}\n", score - points * POINT)
        });
        format!("      {:<width$}  goals  points\n{}", "team", rows.collect::<String>())
    }
}

/// Returns what a result is worth to each side: three points for a win and one for a draw.
fn scores([home, away]: [u32; 2]) -> [i64; 2] {
    let difference = i64::from(home) - i64::from(away);
    [difference, -difference].map(|lead| POINT * if lead > 0 { 3 } else { i64::from(lead == 0) } + lead)
}

/// It has the prefix of the matches, so that the page gets both from one feed.
pub(super) const KEY: &str = "match:league";
/// More than twice any goal difference.
const POINT: i64 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_increments_add_up_to_the_table_of_the_results() {
        let recording = Recording::generate(7);
        let mut sums = BTreeMap::new();
        for (team, by) in recording.events.iter().flat_map(|event| changes(&recording, event)) {
            *sums.entry(team.to_owned()).or_default() += by;
        }
        assert_eq!(sums.len(), 20);
        assert_eq!(sums, Table::expected(&recording).0.into_iter().collect());
    }

    #[test]
    fn points_and_goal_difference_are_read_back_from_a_score() {
        let ([winner, loser], [drawn, _]) = (scores([3, 1]), scores([2, 2]));
        let table = Table([("a", winner), ("b", drawn), ("c", loser)].map(|(team, score)| (team.into(), score)).into());
        let lines = table.lines();
        let words: Vec<_> = lines.split_whitespace().collect();
        assert_eq!(words.join(" "), "team goals points 1 a +2 3 2 b +0 1 3 c -2 0");
    }
}
