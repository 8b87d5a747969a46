//! The nodes whose sinks fail or lag.

use std::collections::BTreeMap;

use crate::cli::terminal::{Paint, Tone, escaped};

/// Returns a paragraph that starts with an empty line, or nothing.
pub(super) fn render(troubles: &BTreeMap<u16, String>, paint: Paint) -> String {
    let lines: Vec<String> =
        troubles.iter().map(|(node, trouble)| format!("node {node}: {}", escaped(trouble))).collect();
    if lines.is_empty() { String::new() } else { format!("\n{}\n", paint.text(Tone::Bad, &lines.join("\n"))) }
}
