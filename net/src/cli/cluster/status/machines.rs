//! The application's state machines: frozen instances, and the versions that a program must keep.

use quorate_engine::machine::custom::MachineReport;

use crate::cli::terminal::{Paint, Tone, escaped};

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
