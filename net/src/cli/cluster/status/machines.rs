//! The application's state machines: frozen instances, and the versions that a program must keep.

use quorate_engine::machine::custom::MachineReport;
use serde::Deserialize as _;
use serde_json::Value;

use crate::cli::terminal::{Paint, Tone, escaped};

/// Reads the reply to `NODE STATUS`. A node without instances reports nothing.
pub(super) fn parse(status: &str) -> MachineReport {
    let status: Value = serde_json::from_slice(status.as_bytes()).unwrap_or_default();
    MachineReport::deserialize(&status["machines"]).unwrap_or_default()
}

/// Returns a paragraph that starts with an empty line, or nothing.
pub(super) fn render(report: &MachineReport, paint: Paint) -> String {
    let versions = report.oldest_versions.iter();
    let mut lines: Vec<String> =
        versions.map(|(name, version)| format!("state machine {} needs version {version}", escaped(name))).collect();
    if report.frozen > 0 {
        let text = format!("frozen instances: {}; MACHINE LIST shows their keys and reasons", report.frozen);
        lines.push(paint.text(Tone::Bad, &text).to_string());
    }
    if lines.is_empty() { String::new() } else { format!("\n{}\n", lines.join("\n")) }
}
