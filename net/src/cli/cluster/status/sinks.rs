//! The nodes whose sinks fail or lag.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::cli::terminal::{Paint, Tone, escaped};

/// Reads the reply to `NODE STATUS`.
pub(super) fn parse(status: &str) -> Option<String> {
    let status: Value = serde_json::from_slice(status.as_bytes()).ok()?;
    status["sink_trouble"].as_str().map(String::from)
}

/// Returns a paragraph that starts with an empty line, or nothing.
pub(super) fn render(troubles: &BTreeMap<u16, String>, paint: Paint) -> String {
    let lines: Vec<String> =
        troubles.iter().map(|(node, trouble)| format!("node {node}: {}", escaped(trouble))).collect();
    if lines.is_empty() { String::new() } else { format!("\n{}\n", paint.text(Tone::Bad, &lines.join("\n"))) }
}
