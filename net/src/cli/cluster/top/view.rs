//! Draws an [`Overview`].

use quorate_server::report::happenings;
use quorate_server::report::stats::Latencies;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Cell, Paragraph, RenderDirection, Row, Sparkline, Table, Widget as _, Wrap};

use super::sample::{Activity, NodeRow, Overview, quantile};
use crate::cli::cluster::partition;
use crate::cli::terminal::escaped;

const TEXT_WIDTH: u16 = 120;
const QUANTILES: [(&str, f64); 3] = [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)];
const COLUMNS: [(&str, u16); 11] = [
    ("node", 4),
    ("address", 7),
    ("load", 15),
    ("reads/s", 8),
    ("p99", 8),
    ("writes/s", 8),
    ("p99", 8),
    ("leads", 5),
    ("holds", 5),
    ("lag", 7),
    ("memory", 9),
];
const ADDRESS: usize = 1;
const LOAD: usize = 2;
/// Columns and their smaller widths, applied in turn until the table fits: the load bar, holds, both p99s, memory and lag.
const NARROWING: [(usize, u16); 6] = [(LOAD, 4), (8, 0), (4, 0), (6, 0), (10, 0), (9, 0)];

/// Of each of [`COLUMNS`]; 0 hides it.
type Widths = [u16; COLUMNS.len()];

/// Draws without colour, for a pipe.
pub(super) fn to_text(overview: &Overview) -> String {
    let rows = u16::try_from(overview.nodes.len()).unwrap_or(u16::MAX).min(1000);
    let area = Rect::new(0, 0, TEXT_WIDTH, rows + 22);
    let mut buffer = Buffer::empty(area);
    render(overview, 0, area, &mut buffer);
    let line = |y| (0..area.width).map(|x| buffer[(x, y)].symbol()).collect::<String>().trim_end().to_owned();
    (0..area.height).map(line).collect::<Vec<_>>().join("\n")
}

pub(super) fn render(overview: &Overview, first_row: usize, area: Rect, buffer: &mut Buffer) {
    let rows = u16::try_from(overview.nodes.len()).unwrap_or(u16::MAX).min(area.height.saturating_sub(17).max(3));
    let heights = [Constraint::Length(1), Constraint::Length(6), Constraint::Length(rows + 3), Constraint::Fill(1)];
    let [title, traffic, nodes, bottom] = Layout::vertical(heights).areas(area);
    let [numbers, history] = Layout::horizontal([Constraint::Length(56), Constraint::Fill(1)]).areas(traffic);
    let [moves, events] = Layout::horizontal([Constraint::Fill(2), Constraint::Fill(3)]).areas(bottom);
    headline(overview).render(title, buffer);
    requests(&overview.total).render(numbers, buffer);
    let peak = overview.history.iter().take(history.width.saturating_sub(2).into()).max().copied().unwrap_or(0);
    let graph = Sparkline::default().data(&overview.history).max(peak).direction(RenderDirection::RightToLeft).cyan();
    graph.block(frame(&format!("Requests/s, peak {}", count(peak as f64)))).render(history, buffer);
    node_table(overview, first_row, nodes.width.saturating_sub(2)).block(frame("Nodes")).render(nodes, buffer);
    Paragraph::new(move_lines(overview)).wrap(Wrap { trim: true }).block(frame("Moves")).render(moves, buffer);
    Paragraph::new(event_lines(overview))
        .wrap(Wrap { trim: true })
        .block(frame("Recent failovers"))
        .render(events, buffer);
}

fn frame(title: &str) -> Block<'static> {
    Block::bordered().title(format!(" {title} ").bold().fg(Color::Reset)).border_style(Color::DarkGray)
}

fn headline(overview: &Overview) -> Line<'static> {
    let (stats, nodes) = (&overview.total.stats, &overview.nodes);
    let up = nodes.iter().filter_map(|node| node.activity.as_ref().ok());
    // Every replica applies a conflict, so a sum would count it several times.
    let conflicts = up.clone().map(|activity| activity.stats.conflicts).max().unwrap_or(0);
    let (up, all) = (up.count(), nodes.len());
    let facts =
        [("keys", stats.keys), ("leases", stats.leases), ("held events", stats.held_events), ("conflicts", conflicts)];
    let facts = facts.map(|(name, number)| Span::raw(format!("   {name} {}", count(number as f64))));
    let health = format!("   {up} of {all} nodes up").fg(if up == all { Color::Green } else { Color::Red });
    [format!(" {}", escaped(&overview.cluster)).bold(), health].into_iter().chain(facts).collect()
}

fn requests(total: &Activity) -> Table<'static> {
    let row = |name: &str, rate: f64, latencies: &Latencies| {
        let percentiles = QUANTILES.map(|(_, share)| latency(quantile(latencies, share)));
        Row::new([name.to_owned(), count(rate)].into_iter().chain(percentiles))
    };
    let rows = [
        row("reads", total.reads_per_second, &total.stats.reads),
        row("writes", total.writes_per_second, &total.stats.writes),
    ];
    let header = Row::new(["", "per second"].into_iter().chain(QUANTILES.map(|(name, _)| name))).bold();
    Table::new(rows, [7, 11, 9, 9, 9]).header(header).block(frame("Requests"))
}

/// Cuts no cell: a narrow terminal loses the load bar, and then whole columns.
fn node_table(overview: &Overview, first_row: usize, width: u16) -> Table<'static> {
    let mut widths = COLUMNS.map(|(_, width)| width);
    let addresses = overview.nodes.iter().filter_map(|node| u8::try_from(escaped(&node.address).len()).ok());
    widths[ADDRESS] = addresses.map(u16::from).fold(widths[ADDRESS], u16::max);
    for (column, narrower) in NARROWING {
        if visible(widths, widths).map(|width| width + 1).sum::<u16>() - 1 > width {
            widths[column] = narrower;
        }
    }
    let rows = overview.nodes.iter().skip(first_row).map(|node| node_row(node, &overview.total, widths));
    Table::new(rows, visible(widths, widths)).header(Row::new(visible(COLUMNS.map(|(name, _)| name), widths)).bold())
}

fn visible<T>(cells: impl IntoIterator<Item = T>, widths: Widths) -> impl Iterator<Item = T> {
    cells.into_iter().zip(widths).filter(|(_, width)| *width > 0).map(|(cell, _)| cell)
}

fn node_row(NodeRow { id, address, activity }: &NodeRow, total: &Activity, widths: Widths) -> Row<'static> {
    let names = [id.to_string(), escaped(address)].map(Cell::from);
    let span = widths[LOAD..].iter().map(|width| u16::from(*width > 0)).sum();
    let activity = match activity {
        Ok(activity) => activity,
        Err(why) => return Row::new(names.into_iter().chain([Cell::from(escaped(why)).column_span(span)])).red(),
    };
    #[expect(clippy::cast_possible_truncation, reason = "the load is between 0 and 1")]
    let (stats, tenths) = (&activity.stats, (activity.load * 10.0).round() as usize);
    let bar = format!("{}{} ", "█".repeat(tenths), "·".repeat(10 - tenths));
    let bar = format!("{}{:>3.0}%", if widths[LOAD] == COLUMNS[LOAD].1 { &bar } else { "" }, activity.load * 100.0);
    let load = Cell::from(bar).fg(if activity.load < 0.9 { Color::Green } else { Color::Yellow });
    let numbers = [
        count(activity.reads_per_second),
        latency(quantile(&stats.reads, 0.99)),
        count(activity.writes_per_second),
        latency(quantile(&stats.writes, 0.99)),
        stats.groups_led.to_string(),
        stats.groups_held.to_string(),
        total.stats.lag.get(id).map_or_else(|| "-".to_owned(), |lag| count(*lag as f64)),
        format!("{:.0} MiB", stats.used_bytes as f64 / f64::from(1 << 20)),
    ];
    Row::new(visible(names.into_iter().chain([load]).chain(numbers.map(Cell::from)), widths))
}

fn move_lines(overview: &Overview) -> Vec<Line<'static>> {
    let Some(progress) = &overview.moves else { return vec!["no answer from the consistent core".red().into()] };
    let paused = if progress.paused { "; paused" } else { "" };
    let summary = format!("{}{paused}", partition::summary(progress));
    let running =
        progress.reshaping.iter().map(ToString::to_string).chain(progress.moving.iter().map(ToString::to_string));
    [summary].into_iter().chain(running).map(Line::from).collect()
}

fn event_lines(overview: &Overview) -> Vec<Line<'static>> {
    let line = |(time, line): &(String, happenings::Line)| {
        let (text, color) = match line {
            happenings::Line::Trouble(text) => (text, Color::Red),
            happenings::Line::TakenOver { text, .. } => (text, Color::Yellow),
            happenings::Line::Whole(text) => (text, Color::Green),
        };
        Line::from(vec![format!("{time} ").dark_gray(), escaped(text).fg(color)])
    };
    if overview.events.is_empty() { vec!["none".into()] } else { overview.events.iter().map(line).collect() }
}

fn count(number: f64) -> String {
    match number {
        ..1e4 => format!("{number:.0}"),
        ..1e6 => format!("{:.1} k", number / 1e3),
        _ => format!("{:.2} M", number / 1e6),
    }
}

fn latency(us: Option<u64>) -> String {
    match us {
        None => "-".to_owned(),
        Some(us @ ..1_000) => format!("{us} µs"),
        Some(us @ ..1_000_000) => format!("{:.1} ms", us as f64 / 1e3),
        Some(us) => format!("{:.1} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eighty_columns_show_whole_addresses() {
        for address in ["127.0.0.1:7400", "192.168.100.200:17400", "[2001:db8:85a3::8a2e:370:7334]:7400"] {
            let row = |id, activity| NodeRow { id, address: address.to_owned(), activity };
            let nodes =
                vec![row(1, Ok(Activity { load: 1.0, ..Activity::default() })), row(2, Err("unreachable".into()))];
            let mut buffer = Buffer::empty(Rect::new(0, 0, 80, 24));
            render(&Overview { nodes, ..Overview::default() }, 0, buffer.area, &mut buffer);
            let text: String = buffer.content.iter().map(|cell| cell.symbol()).collect();
            assert!(
                text.contains(&format!("{address} 100%")) && text.contains(&format!("{address} unreachable")),
                "{text}"
            );
        }
    }

    #[test]
    fn any_terminal_size_is_drawn_and_no_text_of_a_node_controls_it() {
        let row = |id, activity| NodeRow { id, address: "a\x1b[2J".to_owned(), activity };
        let nodes = vec![row(1, Ok(Activity { load: 1.0, ..Activity::default() })), row(2, Err("b\x07".to_owned()))];
        let overview = Overview { nodes, ..Overview::default() };
        for area in (0..30).flat_map(|height| [0, 1, 40, 300].map(|width| Rect::new(0, 0, width, height))) {
            render(&overview, 1, area, &mut Buffer::empty(area));
        }
        let text = to_text(&overview);
        assert!(
            text.contains("1 of 2 nodes up") && text.contains("100%") && !text.contains(['\x1b', '\x07']),
            "{text}"
        );
    }
}
