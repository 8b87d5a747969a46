//! Which keys of a Quorate cluster are rows of a database.
//!
//! A read-through key is only a cached copy of its row. No scan lists the other rows, and deleting the key deletes the row. So a
//! copy neither reads, writes nor deletes such keys, on either side.

use quorate_resp::glob;

use super::fault::Fault;
use super::info::Info;
use super::reply;

/// The default is that of a server without a database.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Sink {
    has_rows: bool,
    /// Patterns of stored names.
    read_through: Vec<String>,
}

impl Sink {
    /// Asks a Quorate node, which is the `side` of the copy.
    pub(super) fn query(
        side: &str,
        mut ask: impl FnMut(&redis::Cmd) -> Result<redis::Value, Fault>,
    ) -> Result<Self, Fault> {
        let info = Info::new(reply::text(ask(redis::cmd("INFO").arg("stats").arg("sink"))?)?);
        let read_through = match info.field("sink_read_through") {
            Some(list) => serde_json::from_slice(list.as_bytes()).map_err(|_| reply::unexpected())?,
            None if info.field("quorate_read_through_misses").is_none() => Vec::new(),
            None => {
                return Err(Fault::Fatal(format!(
                    "the {side} has read-through keys, which cannot be copied, and its release does not name them; \
                     upgrade the node in its URL"
                )));
            }
        };
        let has_rows = match ask(redis::cmd("SINK").arg("STATUS")) {
            Ok(_) => true,
            // A user who may not ask must assume that it has.
            Err(fault) => fault.of_key()?.contains("NOPERM"),
        };
        Ok(Self { has_rows, read_through })
    }

    /// Returns whether deleting a string or hash may delete a row.
    pub(super) fn has_rows(&self) -> bool {
        self.has_rows
    }

    /// Returns whether the key that is stored under `prefix` is read-through.
    pub(super) fn reads_through(&self, prefix: &[u8], key: &[u8]) -> bool {
        !self.read_through.is_empty() && glob::matches_any(&self.read_through, &[prefix, key].concat())
    }

    /// Returns the read-through patterns that match some name which starts with `prefix`.
    pub(super) fn patterns_under(&self, prefix: &[u8]) -> impl Iterator<Item = &str> {
        let can_match =
            move |pattern: &&str| (0..=pattern.len()).any(|end| glob::matches(&pattern.as_bytes()[..end], prefix));
        self.read_through.iter().map(String::as_str).filter(can_match)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_found_by_database() {
        let read_through = ["user:*", "{db1}a*", "{db10}*", "{db[0-3]}b*", "*:c"].map(str::to_owned).into();
        let sink = Sink { has_rows: true, read_through };
        assert_eq!(sink.patterns_under(b"{db1}").collect::<Vec<_>>(), ["{db1}a*", "{db[0-3]}b*", "*:c"]);
        assert_eq!(sink.patterns_under(b"{db4}").collect::<Vec<_>>(), ["*:c"]);
        assert_eq!(sink.patterns_under(b"").count(), 5);
    }

    #[test]
    fn a_release_that_does_not_name_its_patterns_is_refused() {
        let query = |info: &str| Sink::query("target", |_| Ok(redis::Value::BulkString(info.into())));
        assert!(matches!(query("quorate_read_through_misses:0"), Err(Fault::Fatal(_))));
        assert!(query("evicted_keys:0").unwrap().has_rows());
    }
}
