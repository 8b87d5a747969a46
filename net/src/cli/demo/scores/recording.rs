//! Recorded or generated events of simultaneous matches.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use quorate_engine::flat::FlatSet;

use crate::cli::data::replay_options::warn;
use crate::connectors::feed::error::shown;
use crate::connectors::feed::{Dialect, FeedError, MappingProblem, Random, Table};

/// All that happened, in the order in which it did.
pub(super) struct Recording {
    pub(super) matches: Vec<Match>,
    pub(super) events: Vec<Event>,
}

/// One match.
pub(super) struct Match {
    /// The key under which it is published.
    pub(super) key: String,
    /// The sides.
    pub(super) sides: [String; 2],
    /// What is published of it, one text after another.
    pub(super) texts: Vec<String>,
    /// Goals of each side.
    pub(super) goals: [u32; 2],
}

/// Something that happened.
#[derive(Clone, Copy)]
pub(super) struct Event {
    /// In which match.
    pub(super) of: usize,
    /// Which of its texts is published.
    pub(super) text: usize,
    /// Whether it was a goal.
    pub(super) is_goal: bool,
    pub(super) minute: u32,
    pub(super) goals_before: [u32; 2],
    /// The score after it.
    pub(super) goals: [u32; 2],
}

/// A line of a recording.
struct Row {
    name: String,
    /// The half, and the second in it.
    at: (u32, f64),
    side: String,
    goal: Option<Goal>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// Of the side that acted.
    Own,
    /// Of the other one.
    Other,
}

impl Match {
    fn new(name: &str) -> Self {
        Self { key: format!("match:{name}"), sides: [String::new(), String::new()], texts: Vec::new(), goals: [0; 2] }
    }

    /// Returns the score in words.
    pub(super) fn score(&self) -> String {
        let ([one, other], [goals, others]) = (&self.sides, self.goals);
        format!("{one} {goals} : {others} {other}")
    }

    /// `of` is its index in the recording.
    fn play(&mut self, of: usize, minute: u32, scorer: Option<usize>) -> Event {
        let goals_before = self.goals;
        if let Some(side) = scorer {
            self.goals[side] += 1;
        }
        self.texts.push(format!("{} {minute}' {}:{}", self.texts.len(), self.goals[0], self.goals[1]));
        Event { of, text: self.texts.len() - 1, is_goal: scorer.is_some(), minute, goals_before, goals: self.goals }
    }
}

impl Recording {
    /// Reads a recording: CSV with a heading, and in each line match, period, second, team and what happened, as in the public data set
    /// of Pappalardo et al. (Scientific Data 6, 236, 2019). Which events are goals is told by their tags.
    ///
    /// # Errors
    /// What is wrong with it, and where.
    pub(super) fn read(path: &Path, names: &BTreeMap<String, String>, dialect: &Dialect) -> anyhow::Result<Self> {
        let mut table = Table::open(path, &COLUMNS, dialect)?;
        let [of, period, second, team, kind, tags] = COLUMNS.map(|name| table.column(name));
        let (of, period, second, team, kind, tags) = (of?, period?, second?, team?, kind?, tags?);
        let (mut rows, mut teams) = (Vec::new(), HashMap::<String, FlatSet<String>>::new());
        while table.advance()? {
            let text = table.text(period)?;
            let half = (0..).zip(PERIODS).find(|(_, name)| name.eq_ignore_ascii_case(text));
            let (half, _) = half.ok_or_else(|| table.invalid(period, "1H, 2H, E1, E2 or P"))?;
            let tags = parse_tags(table.text(tags)?).ok_or_else(|| table.invalid(tags, "tags like 101;1801"))?;
            let goal = match table.text(kind)?.to_lowercase().split_whitespace().collect::<Vec<_>>()[..] {
                _ if tags.contains(&TAG_OWN_GOAL) => Some(Goal::Other),
                ["shot"] | ["free", "kick"] if tags.contains(&TAG_GOAL) => Some(Goal::Own),
                // The data set's other events are no goals, though the goalkeeper's carries the tag too.
                ["save" | "duel" | "foul" | "goalkeeper" | "interruption" | "offside" | "others" | "pass", ..] => None,
                _ if tags.contains(&TAG_GOAL) => {
                    return Err(table.invalid(kind, "a known event such as Shot with the goal tag 101").into());
                }
                _ => None,
            };
            let (name, side) = (required(&table, of)?, required(&table, team)?);
            let sides = teams.entry(name.clone()).or_default();
            sides.insert(side.clone());
            if sides.len() > 2 {
                return Err(table.invalid(team, "one of the two teams already seen in this match").into());
            }
            rows.push(Row { name, at: (half, table.number(second)?), side, goal });
        }
        anyhow::ensure!(!rows.is_empty(), "{}: no events below the header", table.place());
        warn(table.take_warnings());
        rows.sort_by(|one, other| one.at.0.cmp(&other.at.0).then(one.at.1.total_cmp(&other.at.1)));
        let mut recording = Self::of(&rows);
        for side in recording.matches.iter_mut().flat_map(|played| &mut played.sides) {
            if !names.is_empty() && !side.is_empty() && !names.contains_key(side) {
                warn([format!("team {} is not in the --teams file", shown(side))]);
            }
            *side = shown(names.get(side).unwrap_or(side));
        }
        Ok(recording)
    }

    fn of(rows: &[Row]) -> Self {
        let (mut matches, mut places, mut events) = (Vec::<Match>::new(), HashMap::new(), Vec::new());
        for row in rows {
            let of = *places.entry(&row.name).or_insert_with(|| {
                matches.push(Match::new(&row.name));
                matches.len() - 1
            });
            let played = &mut matches[of];
            let side = match played.sides.iter().position(|side| side.is_empty() || *side == row.side) {
                Some(side) => side,
                // There is no other team.
                None => continue,
            };
            played.sides[side].clone_from(&row.side);
            let scorer = row.goal.map(|goal| if goal == Goal::Own { side } else { 1 - side });
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "whole minutes of a match")]
            let minute = ((row.at.1.max(0.0) / 60.0) as u32).saturating_add(row.at.0 * 45 + 1);
            events.push(played.play(of, minute, scorer));
        }
        Self { matches, events }
    }

    /// Makes some up: ten matches, and something happens in each of them every ten seconds.
    pub(super) fn generate(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut matches: Vec<Match> = (1..=TOWNS.len() / 2).map(|number| Match::new(&number.to_string())).collect();
        for (played, towns) in matches.iter_mut().zip(TOWNS.chunks(2)) {
            played.sides = [towns[0].to_owned(), towns[1].to_owned()];
        }
        let mut events = Vec::new();
        for tenth in 0..90 * 6 {
            for (of, played) in matches.iter_mut().enumerate() {
                // Some three goals a match.
                let scorer = usize::try_from(random.below(360)).ok().filter(|side| *side < 2);
                events.push(played.play(of, tenth / 6 + 1, scorer));
            }
        }
        Self { matches, events }
    }
}

const NO_TEAMS_HEADER: &str = "expected a header with the columns team_id and name";

/// Reads team names by id, from the columns `team_id` and `name` or else from the first two.
pub(super) fn read_names(path: &Path, dialect: &Dialect) -> anyhow::Result<BTreeMap<String, String>> {
    // `--columns` names those of the events, so it is no remedy here.
    let mut table = match Table::open(path, &["team_id", "name"], &Dialect { columns: &[], ..*dialect }) {
        Err(FeedError::Mapping { file, problem: MappingProblem::HeaderIsData { line } }) => {
            anyhow::bail!("{file}:{line}: {NO_TEAMS_HEADER}")
        }
        opened => opened?,
    };
    let column = |name, default| table.first_of(&[name]).map_or(Ok(default), |name| table.column(name));
    let (id, name) = (column("team_id", 0)?, column("name", 1)?);
    let is_header = table.columns().len() > 1 && id != name && table.columns()[id].parse::<f64>().is_err();
    anyhow::ensure!(is_header, "{}: {NO_TEAMS_HEADER}", table.place());
    let mut names = BTreeMap::new();
    while table.advance()? {
        names.insert(required(&table, id)?, required(&table, name)?);
    }
    warn(table.take_warnings());
    Ok(names)
}

fn required(table: &Table, column: usize) -> Result<String, FeedError> {
    match table.text(column)? {
        "" => Err(table.invalid(column, "a value")),
        // Data frames export the id 12 as 12.0.
        text => Ok(text.strip_suffix(".0").filter(|id| id.parse::<u64>().is_ok()).unwrap_or(text).to_owned()),
    }
}

/// Parses a list of tags. Real tags have at least three digits, so `1,101` is a formatted 1101 and not a goal.
fn parse_tags(text: &str) -> Option<Vec<u32>> {
    let tags = text.trim_matches(['[', ']', '{', '}']).split([';', ',', '|', ' ']).filter(|tag| !tag.is_empty());
    tags.map(|tag| tag.parse().ok().filter(|tag| *tag >= 100 || !text.contains([',', ' ']))).collect()
}

const COLUMNS: [&str; 6] = ["match_id", "period", "event_sec", "team_id", "event_name", "tags"];
const PERIODS: [&str; 5] = ["1H", "2H", "E1", "E2", "P"];
const TAG_GOAL: u32 = 101;
const TAG_OWN_GOAL: u32 = 102;
const TOWNS: [&str; 20] = [
    "Northport",
    "Eastvale",
    "Highmoor",
    "Saltby",
    "Kingsford",
    "Ashwick",
    "Redmere",
    "Longbay",
    "Millbrook",
    "Stonehaven",
    "Westlow",
    "Fairhill",
    "Oakridge",
    "Whitford",
    "Greenholm",
    "Blackwell",
    "Riverton",
    "Lakeside",
    "Thornbury",
    "Sandgate",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, second: f64, side: &str, goal: Option<Goal>) -> Row {
        Row { name: name.to_owned(), at: (0, second), side: side.to_owned(), goal }
    }

    #[test]
    fn team_names_are_found_by_column_name_and_need_a_header() {
        let names = |text| crate::connectors::feed::with_file(text, |path| read_names(path, &Dialect::default()));
        assert_eq!(names("Name;Team Id\nSaltby;10.0\n"), Ok([("10".to_owned(), "Saltby".to_owned())].into()));
        assert!(names("10,Saltby\n").is_err_and(|error| error.starts_with("FILE:1: expected a header")));
    }

    #[test]
    fn a_goal_is_counted_or_its_line_is_refused() {
        let score = |last: &str| {
            let text = format!("{}\n1,1H,1,x,Pass,\n1,1H,2,y,Pass,\n1,1H,3,{last}\n", COLUMNS.join(","));
            let read = crate::connectors::feed::with_file(&text, |path| {
                Recording::read(path, &BTreeMap::new(), &Dialect::default())
            });
            read.map_or_else(|error| error, |recording| recording.matches[0].score())
        };
        for last in ["x,Shot,101;402", "x,Shot,\"101,402\"", " x, free kick, \"[402, 101]\""] {
            assert_eq!(score(last), "x 1 : 0 y", "{last}");
        }
        for last in ["x,Shot,goal", "x,Shot,\"1,101\"", "z,Shot,101", ",Shot,101", "x,Schuss,101"] {
            assert!(score(last).starts_with("FILE:4: column `"), "{}", score(last));
        }
    }

    #[test]
    fn goals_count_for_who_shot_them_and_own_goals_for_the_others() {
        let rows = [
            row("a", 1.0, "x", None),
            row("b", 2.0, "v", Some(Goal::Own)),
            row("a", 61.0, "y", Some(Goal::Own)),
            row("a", 62.0, "y", Some(Goal::Other)),
            row("a", 63.0, "y", Some(Goal::Own)),
        ];
        let recording = Recording::of(&rows);
        assert_eq!(recording.matches[0].score(), "x 1 : 2 y");
        assert_eq!(recording.matches[0].texts, ["0 1' 0:0", "1 2' 0:1", "2 2' 1:1", "3 2' 1:2"]);
        assert_eq!(recording.events.iter().map(|event| event.of).collect::<Vec<_>>(), [0, 1, 0, 0, 0]);
    }
}
