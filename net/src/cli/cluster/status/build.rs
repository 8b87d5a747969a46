//! The version and commit that a node runs.

use serde_json::Value;

#[derive(Debug)]
pub(super) struct Build {
    pub(super) version: String,
    pub(super) commit: String,
}

impl Build {
    /// Reads the reply to `NODE STATUS`. Nodes of version 0.1.0 report no build.
    pub(super) fn of(status: &str) -> Option<Self> {
        let status: Value = serde_json::from_slice(status.as_bytes()).ok()?;
        Some(Self { version: status["version"].as_str()?.to_owned(), commit: status["commit"].as_str()?.to_owned() })
    }
}
