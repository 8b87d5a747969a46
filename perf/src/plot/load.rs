//! Latency against load on logarithmic axes, with a panel for each kind of arrivals.

use serde::{Deserialize, Serialize};

use super::scale::Latency;
use super::svg::Svg;
use crate::systems::peers::ratios::{Ratio, least_and_most};

/// The latency of one system at one rate, over all rounds.
#[derive(Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) system: String,
    /// Whether the arrivals were recorded ones instead of a Poisson process.
    pub(crate) is_replay: bool,
    pub(crate) rate: u64,
    pub(crate) p50_us: Ratio,
    pub(crate) p99_us: Ratio,
    /// Requests that were refused or not answered. They count in the percentiles.
    #[serde(default)]
    pub(crate) failed: u64,
}

impl Point {
    /// Whether both were measured under the same load.
    pub(crate) fn is_beside(&self, other: &Self) -> bool {
        (self.is_replay, self.rate) == (other.is_replay, other.rate)
    }
}

pub(crate) struct LoadChart<'a> {
    /// Sorted by the kind of arrivals and by rate, with the same systems under each load.
    pub(crate) points: &'a [Point],
    pub(crate) footer: String,
}

impl LoadChart<'_> {
    pub(crate) fn to_svg(&self) -> String {
        let latencies = self.points.iter().flat_map(|point| [point.p50_us.median, point.p99_us.median]);
        let (least, most) = least_and_most(latencies);
        let up = Latency::new(TOP, BOTTOM, least, most);
        let mut out = Svg::begin(BOTTOM + 84.0);
        out.captions(
            "Latency of SET against load",
            "Solid lines are p99 and dashed ones p50, from when each write was due. Median of the rounds; lower is better.",
        );
        for (y, label, _) in up.ticks() {
            out.text(LEFT - 10.0, y + 4.5, r##"font-size="13" text-anchor="end" fill="#444""##, &label);
        }
        let systems = self.points.chunk_by(Point::is_beside).next().unwrap_or_default();
        for (index, Point { system, .. }) in systems.iter().enumerate() {
            let style = format!(r#"font-size="15" font-weight="600" fill="{}""#, colour(system));
            out.text(LEFT + 170.0 * index as f64, 84.0, &style, &format!("● {system}"));
        }
        let panels: Vec<&[Point]> = self.points.chunk_by(|a, b| a.is_replay == b.is_replay).collect();
        let step = (RIGHT - LEFT + GAP) / panels.len() as f64;
        for (index, points) in panels.into_iter().enumerate() {
            let left = LEFT + step * index as f64;
            draw_panel(&mut out, points, (left, left + step - GAP), &up);
        }
        out.end(BOTTOM + 70.0, &self.footer)
    }
}

fn draw_panel(out: &mut Svg, points: &[Point], (left, right): (f64, f64), up: &Latency) {
    // The margins also keep a single rate from dividing by zero.
    let (least, most) = least_and_most(points.iter().map(|point| (point.rate as f64).ln()));
    let x = |rate: u64| left + (right - left) * ((rate as f64).ln() - least + 0.2) / (most - least + 0.4);
    let (middle, centred) = (f64::midpoint(left, right), r##"font-size="13" text-anchor="middle" fill="#444""##);
    let title = if points[0].is_replay { "Recorded bursts" } else { "Poisson arrivals" };
    out.text(middle, TOP - 10.0, r##"font-size="15" font-weight="600" text-anchor="middle" fill="#1a1a1a""##, title);
    out.text(middle, BOTTOM + 42.0, centred, "mean writes per second, in thousands");
    for (y, _, is_decade) in up.ticks() {
        out.line((left, y), (right, y), if is_decade { "#c4c4c4" } else { "#e9e9e9" });
    }
    for rate in points.chunk_by(Point::is_beside).map(|load| load[0].rate) {
        out.line((x(rate), TOP), (x(rate), BOTTOM), "#e0e0e0");
        out.text(x(rate), BOTTOM + 20.0, centred, &(rate as f64 / 1e3).to_string());
    }
    for Point { system, .. } in points.iter().filter(|point| point.is_beside(&points[0])) {
        for (is_p99, dashes) in [(false, "6 4"), (true, "none")] {
            let (colour, mut line) = (colour(system), Vec::new());
            for point in points.iter().filter(|point| point.system == *system) {
                let (x, y) = (x(point.rate), up.y(if is_p99 { point.p99_us.median } else { point.p50_us.median }));
                out.push(&format!(r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" fill="{colour}"/>"#));
                line.push(format!("{x:.1},{y:.1}"));
            }
            let stroke = format!(r#"stroke="{colour}" stroke-width="2.2" stroke-dasharray="{dashes}""#);
            out.push(&format!(r#"<polyline points="{}" fill="none" {stroke}/>"#, line.join(" ")));
        }
    }
}

/// Quorate and the floor have the same colours as in the percentile charts.
fn colour(system: &str) -> &'static str {
    match system {
        "Quorate" | "native" => "#D55E00",
        "baseline" | "machine" => "#009E73",
        "subscriber" => "#CC79A7",
        "floor" => "#777777",
        _ => "#0072B2",
    }
}

const LEFT: f64 = 92.0;
const RIGHT: f64 = 1030.0;
const GAP: f64 = 30.0;
const TOP: f64 = 124.0;
const BOTTOM: f64 = 500.0;
