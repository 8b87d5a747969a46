//! The read-through writes in a backup that the database had not confirmed. A restore drops them, because their rows may be
//! newer by then, so each command on the way warns of them.

use quorate_engine::wal::backup::GroupBackup;
use serde::{Deserialize, Serialize};

use crate::cli::terminal::{Paint, Stream, Tone, escaped};

/// The core key in which `restore` leaves its warning for `sink load`.
pub(in crate::cli) const WARNING_KEY: &str = "quorate:unstored";
const NAMES_MAX: usize = 16;
/// The warning must fit into a value of the core.
const NAME_BYTES_MAX: usize = 128;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Unstored {
    count: usize,
    /// Of the first few keys.
    names: Vec<String>,
}

impl Unstored {
    pub(super) fn of(group: &GroupBackup) -> Self {
        let name = |key: &[u8]| format!("\"{:.NAME_BYTES_MAX$}\"", key.escape_ascii().to_string());
        Self { count: group.unstored_keys().count(), names: group.unstored_keys().take(NAMES_MAX).map(name).collect() }
    }

    /// Describes the keys of all groups, if there are any.
    pub(super) fn describe(groups: &[Self]) -> Option<String> {
        let count: usize = groups.iter().map(|group| group.count).sum();
        let names: Vec<&str> = groups.iter().flat_map(|it| &it.names).take(NAMES_MAX).map(String::as_str).collect();
        let (plural, more) = (if count == 1 { "" } else { "s" }, if count > names.len() { ", ..." } else { "" });
        (count > 0).then(|| format!("{count} read-through key{plural} ({}{more})", names.join(", ")))
    }
}

pub(in crate::cli) fn warn(warning: &str) {
    eprintln!("{} {}", Paint::of(Stream::Error).text(Tone::Note, "warning:"), escaped(warning));
}
