//! A row for each event: the feed's p99 beside that of another system, and the longest turn.

use super::scale::Latency;
use super::svg::Svg;
use crate::systems::peers::ratios::Ratio;

pub(crate) struct EventChart {
    pub(crate) subtitle: String,
    pub(crate) footer: String,
    /// The name of the other system.
    pub(crate) reference: String,
    pub(crate) rows: Vec<EventRow>,
}

/// The figures are in microseconds.
pub(crate) struct EventRow {
    pub(crate) label: String,
    pub(crate) ours: Ratio,
    pub(crate) theirs: Option<Ratio>,
    pub(crate) turn: Option<Ratio>,
}

impl EventChart {
    pub(crate) fn to_svg(&self) -> String {
        let bottom = TOP + ROW * self.rows.len() as f64;
        let mut out = Svg::begin(bottom + 64.0);
        out.captions("A steady feed beside one event at a time", &self.subtitle);
        let p99s = self.rows.iter().flat_map(|row| [Some(row.ours), row.theirs]).flatten();
        let feed = draw_axis(&mut out, (FEED, bottom), "p99 of the feed", p99s);
        let turns = self.rows.iter().filter_map(|row| row.turn);
        let turns = draw_axis(&mut out, (TURNS, bottom), "Longest turn (CPU time)", turns);
        for (x, name, colour) in [(FEED.0 + 160.0, "Quorate", OURS), (FEED.0 + 250.0, self.reference.as_str(), THEIRS)]
        {
            draw_dot(&mut out, (x, TOP - 16.0), colour);
            out.text(x + 10.0, TOP - 12.0, r##"font-size="13" fill="#1a1a1a""##, name);
        }
        for (index, row) in self.rows.iter().enumerate() {
            let y = TOP + ROW * (index as f64 + 0.5);
            out.line((20.0, y + ROW / 2.0), (TURNS.1, y + ROW / 2.0), "#eeeeee");
            out.text(FEED.0 - 14.0, y + 4.5, r##"font-size="13" text-anchor="end" fill="#1a1a1a""##, &row.label);
            let marks = [
                (&feed, Some(row.ours), y - 4.0, OURS),
                (&feed, row.theirs, y + 4.0, THEIRS),
                (&turns, row.turn, y, OURS),
            ];
            for (axis, figure, y, colour) in marks {
                let Some(Ratio { median, min, max }) = figure else { continue };
                out.line((axis.y(min), y), (axis.y(max), y), colour);
                draw_dot(&mut out, (axis.y(median), y), colour);
            }
        }
        out.end(bottom + 50.0, &self.footer)
    }
}

/// Draws a horizontal axis that spans the figures and a decade at least.
fn draw_axis(
    out: &mut Svg,
    ((left, right), bottom): ((f64, f64), f64),
    title: &str,
    figures: impl Iterator<Item = Ratio>,
) -> Latency {
    let (least, most) = figures.fold((100.0, 1_000.0), |(least, most), it| (it.min.min(least), it.max.max(most)));
    let axis = Latency::new(right, left, least, most);
    out.text(left, TOP - 12.0, r##"font-size="14" font-weight="600" fill="#1a1a1a""##, title);
    for (x, label, is_decade) in axis.ticks() {
        out.line((x, TOP), (x, bottom), if is_decade { "#c4c4c4" } else { "#e9e9e9" });
        if is_decade {
            out.text(x, bottom + 20.0, r##"font-size="13" text-anchor="middle" fill="#444""##, &label);
        }
    }
    axis
}

fn draw_dot(out: &mut Svg, (x, y): (f64, f64), colour: &str) {
    out.push(&format!(r#"<circle cx="{x:.1}" cy="{y:.1}" r="4.5" fill="{colour}"/>"#));
}

/// The left and right edges of the two panels.
const FEED: (f64, f64) = (350.0, 750.0);
const TURNS: (f64, f64) = (800.0, 1030.0);
const TOP: f64 = 104.0;
const ROW: f64 = 26.0;
const OURS: &str = "#D55E00";
const THEIRS: &str = "#0072B2";
