//! Ratios as horizontal bars, with a line at parity.

use super::svg::Svg;
use crate::systems::peers::ratios::Ratio;

pub(crate) struct RatioChart {
    pub(crate) title: String,
    pub(crate) subtitle: String,
    pub(crate) footer: String,
    pub(crate) bars: Vec<(String, Ratio)>,
}

impl RatioChart {
    pub(crate) fn to_svg(&self) -> String {
        let most = self.bars.iter().map(|(_, ratio)| ratio.max).fold(1.0, f64::max);
        // A power of two that gives at most eight intervals.
        let step = (most / 8.0).log2().ceil().exp2().max(0.25);
        let end = (most / step).ceil() * step;
        let x = |ratio: f64| LEFT + (RIGHT - LEFT) * ratio / end;
        let bottom = TOP + ROW * self.bars.len() as f64;

        let mut out = Svg::begin(bottom + 64.0);
        out.captions(&self.title, &self.subtitle);
        for tick in (0..=8).map(|index| f64::from(index) * step).filter(|tick| *tick <= end) {
            out.line((x(tick), TOP), (x(tick), bottom), "#e0e0e0");
            out.text(
                x(tick),
                bottom + 20.0,
                r##"font-size="13" text-anchor="middle" fill="#444""##,
                &format!("{tick} ×"),
            );
        }
        for (index, (label, ratio)) in self.bars.iter().enumerate() {
            let y = TOP + ROW * (index as f64 + 0.5);
            out.text(LEFT - 62.0, y + 5.0, r##"font-size="14" text-anchor="end" fill="#1a1a1a""##, label);
            let bold = r##"font-size="14" font-weight="600" text-anchor="end" fill="#1a1a1a""##;
            out.text(LEFT - 12.0, y + 5.0, bold, &format!("{:.2}", ratio.median));
            let (top, width) = (y - BAR / 2.0, x(ratio.median) - LEFT);
            out.push(&format!(r##"<rect x="{LEFT}" y="{top}" width="{width:.1}" height="{BAR}" fill="#D55E00"/>"##));
            out.line((x(ratio.min), y), (x(ratio.max), y), "#1a1a1a");
        }
        out.line((x(1.0), TOP), (x(1.0), bottom), "#1a1a1a");
        out.end(bottom + 50.0, &self.footer)
    }
}

const LEFT: f64 = 340.0;
const RIGHT: f64 = 1000.0;
const TOP: f64 = 80.0;
const ROW: f64 = 30.0;
const BAR: f64 = 18.0;
