//! Maps keys to rows of a user-defined table: `match:<id> -> matches(id, score)`.
//!
//! The part of a key that matches `<id>` goes into column `id`. For a hash, each other column takes the field of the
//! same name. For a string, the one other column takes the value. A last word `owned` gives up the rows that the table
//! already has.

use std::fmt;

use quorate_resp::glob;

/// A mapping from a key pattern to a table, such as `match:<id> -> matches(id, score)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableMap {
    /// The key pattern.
    pub keys: Vec<Piece>,
    /// The table, with its schema if one is named.
    pub table: Vec<String>,
    /// All columns that are written, those of the key among them.
    pub columns: Vec<String>,
    /// Whether the keys may overwrite and delete rows that Quorate did not write.
    pub is_owner: bool,
}

/// A segment of a key pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// Literal text.
    Text(String),
    /// A placeholder for this column. It matches at least one character, up to the next literal character or the end of
    /// the key.
    Column(String),
}

impl TableMap {
    /// Parses a mapping in the configuration syntax.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (keys, rest) = text.split_once("->")?;
        let (rest, option) = rest.split_once(')')?;
        let (table, columns) = rest.split_once('(')?;
        let is_owner = match option.trim() {
            "" => false,
            "owned" => true,
            _ => return None,
        };
        let names = |text: &str, separator| -> Option<Vec<String>> {
            text.split(separator).map(|name| is_name(name.trim()).then(|| name.trim().to_owned())).collect()
        };
        let map =
            Self { keys: pieces(keys.trim())?, table: names(table, '.')?, columns: names(columns, ',')?, is_owner };
        let is_column = |name: &String| map.columns.contains(name);
        let is_whole = map.key_columns().next().is_some() && map.key_columns().all(is_column) && map.table.len() <= 2;
        let is_once = |(at, name): (usize, &String)| !map.columns[..at].contains(name);
        (is_whole && map.columns.iter().enumerate().all(is_once)).then_some(map)
    }

    /// Returns the columns whose values are part of the key.
    pub fn key_columns(&self) -> impl Iterator<Item = &String> {
        self.keys.iter().filter_map(|piece| match piece {
            Piece::Column(name) => Some(name),
            Piece::Text(_) => None,
        })
    }

    /// Returns the columns that hold the value.
    pub(crate) fn value_columns(&self) -> impl Iterator<Item = &String> {
        self.columns.iter().filter(|name| !self.key_columns().any(|key| key == *name))
    }

    /// Whether the pattern matches all of `key`.
    pub(crate) fn matches(&self, key: &str) -> bool {
        let rest = self.keys.iter().enumerate().try_fold(key, |rest, (at, piece)| {
            let end = match (piece, self.keys.get(at + 1)) {
                (Piece::Text(text), _) => return rest.strip_prefix(text.as_str()),
                (Piece::Column(_), Some(Piece::Text(next))) => rest.find(next.chars().next()?)?,
                (Piece::Column(_), _) => rest.len(),
            };
            (end > 0).then(|| &rest[end..])
        });
        rest == Some("")
    }

    /// Whether one of the globs matches every key of this map. It errs towards `false`.
    pub(crate) fn is_within(&self, globs: &[String]) -> bool {
        // Without `?` and classes, only a star matches a NUL that stands for a placeholder.
        let sample = self.keys.iter().map(|piece| if let Piece::Text(text) = piece { text.as_str() } else { "\0" });
        let sample: String = sample.collect();
        globs.iter().any(|glob| !glob.contains(['?', '[', '\0']) && glob::matches(glob.as_bytes(), sample.as_bytes()))
    }
}

fn is_name(name: &str) -> bool {
    let is_letter = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    (1..=NAME_LEN_MAX).contains(&name.len()) && name.chars().all(is_letter)
}

/// Parses a key pattern. Adjacent placeholders are rejected as ambiguous.
fn pieces(keys: &str) -> Option<Vec<Piece>> {
    let (mut pieces, mut rest) = (Vec::new(), keys);
    while !rest.is_empty() {
        let text = rest.split('<').next().unwrap_or_default();
        if !text.is_empty() {
            pieces.push(Piece::Text(text.to_owned()));
        } else if let Some(Piece::Column(_)) = pieces.last() {
            return None;
        }
        rest = &rest[text.len()..];
        if let Some(named) = rest.strip_prefix('<') {
            let (name, behind) = named.split_once('>')?;
            let column = Piece::Column(name.to_owned());
            if !is_name(name) || pieces.contains(&column) {
                return None;
            }
            pieces.push(column);
            rest = behind;
        }
    }
    Some(pieces)
}

/// Only the alternate form has `owned`. The plain one identifies the map in the database and among the nodes.
impl fmt::Display for TableMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for piece in &self.keys {
            match piece {
                Piece::Text(text) => f.write_str(text)?,
                Piece::Column(name) => write!(f, "<{name}>")?,
            }
        }
        write!(f, " -> {}({})", self.table.join("."), self.columns.join(", "))?;
        if self.is_owner && f.alternate() { f.write_str(" owned") } else { Ok(()) }
    }
}

/// PostgreSQL's limit on identifiers.
const NAME_LEN_MAX: usize = 63;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_is_written_as_it_is_read() {
        for text in [
            "match:<id> -> matches(id, score)",
            "{league:<league>}:<id>:score -> sport.scores(id, league, home, away)",
            "<name> -> names(name)",
            "<name> -> names(name) owned",
        ] {
            assert_eq!(TableMap::parse(text).map(|map| format!("{map:#}")).as_deref(), Some(text));
        }
    }

    #[test]
    fn a_placeholder_ends_at_the_next_literal_character() {
        let map = TableMap::parse("m:<a>:x:<b> -> t(a, b)").unwrap();
        assert!(["m:1:x:2", "m:é:x:2:3"].iter().all(|key| map.matches(key)));
        assert!(!["m::x:2", "m:1:x:", "m:1:2:x:3", "m:1", "n:1:x:2"].iter().any(|key| map.matches(key)));
    }

    #[test]
    fn a_map_is_within_a_glob_that_matches_all_its_keys() {
        let map = TableMap::parse("m:<a>:x -> t(a)").unwrap();
        assert!(["*", "m:*", "m:*:x"].iter().all(|glob| map.is_within(&[glob.to_string()])));
        assert!(!["m:1*", "m:?:x", "m:[^a]*", "n:*"].iter().any(|glob| map.is_within(&[glob.to_string()])));
    }

    #[test]
    fn what_makes_no_table_is_refused() {
        for text in [
            "",
            "match:<id>",
            "match:<id> -> matches",
            "match:* -> matches(id)",
            "match:<id> -> matches(score)",
            "<a><b> -> t(a, b)",
            "<a>:<a> -> t(a)",
            "<a> -> t(a, b, b)",
            "<a> -> x.y.z(a)",
            "<a> -> t(a); drop table t(a)",
            "<a -> t(a)",
            "<a> -> t(a) own",
        ] {
            assert_eq!(TableMap::parse(text), None, "{text}");
        }
    }
}
