//! Reports the [read-through keys](super::sink) that a copy leaves out.

use quorate_engine::flat::FlatSet;
use quorate_engine::machine::database::Database;

use super::server::Server;
use super::transfer::Sides;
use crate::cli::terminal::escaped;

/// The read-through keys that one pass has found in the source. A cache may have millions, so only the first are named.
#[derive(Default)]
pub(super) struct Refusals {
    names: Vec<String>,
    count: usize,
}

impl Refusals {
    pub(super) fn record(&mut self, database: i64, key: &[u8]) {
        self.count += 1;
        if self.names.len() < NAMES_MAX {
            self.names.push(format!("key \"{}\" of database {database}", key.escape_ascii()));
        }
    }

    /// Names the keys on standard error.
    pub(super) fn report(&self) {
        for name in &self.names {
            eprintln!("{name}: refused, because it is read-through");
        }
        if self.count > NAMES_MAX {
            eprintln!("and {} more read-through keys", self.count - NAMES_MAX);
        }
    }

    /// Returns why the target may lack some of the source's data.
    pub(super) fn reason(&self, sides: &Sides) -> Option<String> {
        if let Some(patterns) = patterns_of(&sides.source) {
            return Some(format!(
                "the source reads {patterns} through from its database, so only the other keys are in the target; take \
                 those rows from the database"
            ));
        }
        let patterns = patterns_of(&sides.target).filter(|_| self.count > 0)?;
        Some(format!(
            "the target reads {patterns} through from its database, so {} keys were refused and only the others are \
             there; make sure that the database has their rows, and delete them from the source",
            self.count
        ))
    }
}

/// Lists the read-through patterns of the databases that a server's URL covers, if there are any.
pub(super) fn patterns_of(server: &Server) -> Option<String> {
    let databases = server.address.database.map_or(0..=i64::from(Database::COUNT - 1), |one| one..=one);
    let patterns: FlatSet<&str> =
        databases.flat_map(|database| server.sink().patterns_under(server.prefix(database))).collect();
    let quoted: Vec<String> = patterns.into_iter().map(|pattern| format!("\"{}\"", escaped(pattern))).collect();
    (!quoted.is_empty()).then(|| quoted.join(", "))
}

const NAMES_MAX: usize = 20;
