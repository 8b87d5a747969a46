//! Finds the header line and the delimiter of a table.
//!
//! The best evidence is a line that holds every column the caller wants. Without one the shape of the lines decides, under
//! stricter rules, because a header mistaken for a title would cost the first row.

use std::cmp::Ordering;

use super::is_among;
use super::record::{Record, Split};
use crate::connectors::feed::input::Lines;
use crate::connectors::feed::time::TimeUnit;
use crate::connectors::feed::{Dialect, FeedError};

/// Where a table starts.
pub(super) struct Layout {
    pub(super) delimiter: u8,
    /// Whether any non-empty line was skipped.
    pub(super) has_title: bool,
    /// Whether the header of a single column could also be the title of a wider table.
    pub(super) is_ambiguous: bool,
    /// Whether it is in the TOA5 format of Campbell's loggers.
    pub(super) is_toa5: bool,
}

impl Layout {
    fn plain(delimiter: u8) -> Self {
        Self { delimiter, has_title: false, is_ambiguous: false, is_toa5: false }
    }
}

/// Consumes the lines above the header.
pub(super) fn find(lines: &mut Lines, wanted: &[&str], dialect: &Dialect) -> Result<Layout, FeedError> {
    let mut delimiter = dialect.delimiter;
    // Excel's convention for declaring the delimiter.
    if let Some(&[b's', b'e', b'p', b'=', declared, b'\r' | b'\n', ..]) = lines.peek(0)? {
        delimiter.get_or_insert(declared);
        lines.skip(1)?;
    }
    let delimiters = if delimiter.is_some() { delimiter.as_slice() } else { DELIMITERS };
    if !dialect.columns.is_empty() {
        return without_header(lines, delimiters, dialect.columns.len());
    }
    if dialect.skip_lines.is_none()
        && let Some(line) = lines.peek(0)?
        && let Some(&delimiter) = delimiters.iter().find(|it| split(line, **it).first().is_some_and(|it| it == "TOA5"))
    {
        lines.skip(1)?;
        return Ok(Layout { is_toa5: true, ..Layout::plain(delimiter) });
    }
    let (mut above, mut header) = (Vec::<Candidate>::new(), None);
    // A title may be the very word that names the only wanted column, so a wider match just below it wins.
    let mut named_caption = None;
    let mut is_ambiguous = false;
    for index in 0..LINES_MAX {
        let Some(text) = lines.peek(index)?.map(<[u8]>::to_vec) else { break };
        let next = lines.peek(index + 1)?.unwrap_or_default();
        let splits = delimiters.iter().map(|delimiter| Candidate::new([&text, next], *delimiter, wanted));
        let line = splits.max_by_key(Candidate::rank).expect("there is at least one delimiter");
        let is_named = (named_caption.is_none() || line.filled > 1)
            && !wanted.is_empty()
            && line.matches == wanted.len()
            && line.can_follow(&above, Evidence::Names);
        let is_first = header.is_none() && (line.filled > 0 || line.split != Split::Complete);
        let is_shaped = named_caption.is_none() && line.has_header_shape && line.can_follow(&above, Evidence::Shape);
        // Free text in a one-column file may contain the other delimiters.
        let may_be_text = line.delimiter != b','
            && delimiter.is_none()
            && above.last().is_some_and(|last| last.width == 1 && last.is_caption && !last.is_comment);
        is_ambiguous = !is_named && (is_ambiguous || (is_shaped && may_be_text));
        if is_named || is_first || (is_shaped && !may_be_text) {
            header = Some((index, line.delimiter, !is_first));
        }
        let is_found = if is_named && line.is_caption {
            named_caption = Some(index);
            false
        } else {
            is_named || (named_caption.is_some() && line.filled > 0)
        };
        // Lines inside quotes are not candidates.
        if is_found || line.split == Split::InQuotes || (is_first && dialect.skip_lines.is_some()) {
            break;
        }
        above.push(line);
    }
    let (index, delimiter, has_title) = header.unwrap_or((0, delimiter.unwrap_or(b','), false));
    lines.skip(index as u64)?;
    Ok(Layout { has_title, is_ambiguous, ..Layout::plain(delimiter) })
}

/// Consumes empty lines, and prefers the delimiter that gives the first row `width` fields.
fn without_header(lines: &mut Lines, delimiters: &[u8], width: usize) -> Result<Layout, FeedError> {
    while lines.peek(0)?.is_some_and(|line| line.trim_ascii().is_empty()) {
        lines.skip(1)?;
    }
    let text = lines.peek(0)?.unwrap_or_default();
    let splits = delimiters.iter().map(|delimiter| Candidate::new([text, b""], *delimiter, &[]));
    // A single name is no evidence: any delimiter that the line lacks gives one field.
    let best = splits.max_by_key(|line| (width > 1 && line.width == width, line.rank()));
    Ok(Layout::plain(best.map_or(b',', |line| line.delimiter)))
}

/// Returns the fields of a line, or none if it is not a whole record.
pub(super) fn split(line: &[u8], delimiter: u8) -> Vec<String> {
    let mut record = Record::default();
    if record.push_line(line, delimiter) == Split::Complete { record.names() } else { Vec::new() }
}

/// Compares the fields of a supposed header that look like data with its words above numbers and times in the row `below`.
/// `Greater` means that it is data, and `Equal` that nothing tells.
pub(super) fn weigh_data(header: &[String], below: &[String]) -> Ordering {
    let votes = header.iter().enumerate().map(|(index, name)| {
        let value = below.get(index).map_or("", String::as_str);
        if is_value(name) || is_message(name, value) { 1 } else { -i64::from(is_value(value) && !is_missing(name)) }
    });
    votes.sum::<i64>().cmp(&0)
}

/// Whether `row` has no number or time, and words above two or more of those in the row `below`.
pub(super) fn are_units(row: &[String], below: &[String]) -> bool {
    let is_unit = |(text, value): &(&String, &String)| !is_missing(text) && is_value(value);
    !row.iter().any(|text| is_value(text)) && row.iter().zip(below).filter(is_unit).count() > 1
}

fn is_missing(text: &str) -> bool {
    ["", "-", "?", "na", "n/a", "nan", "null"].contains(&text.to_lowercase().as_str())
}

/// Whether a field is a number or a time.
pub(super) fn is_value(text: &str) -> bool {
    let is_figure = |c: char| c.is_ascii_digit() || "+-.,:/ ".contains(c);
    text.contains(|c: char| c.is_ascii_digit())
        && (text.chars().all(is_figure)
            || text.parse::<f64>().is_ok()
            || TimeUnit::Unknown.read(text.as_bytes()).is_some())
}

/// Whether a field is a FIX message, a log line or an id, rather than the name of the field `below`.
fn is_message(text: &str, below: &str) -> bool {
    let (words, words_below) = (between_numbers(text), between_numbers(below));
    let tag = text.split_once('=').map(|(tag, _)| tag);
    let is_fix = text.contains('\u{1}') || tag.is_some_and(|tag| tag.parse::<u32>().is_ok());
    let has_same_tag = tag.is_some() && tag == below.split_once('=').map(|(tag, _)| tag);
    // Three numbers make a time, a date or an address.
    let is_alike = words.len() > 1 && (words == words_below || (words.len() > 3 && words_below.len() > 3));
    is_fix || has_same_tag || (is_alike && !is_value(below))
}

/// Returns the text before, between and behind the runs of digits.
fn between_numbers(text: &str) -> Vec<&str> {
    let parts: Vec<&str> = text.split(|c: char| c.is_ascii_digit()).collect();
    let is_kept = |index: &usize| *index == 0 || *index == parts.len() - 1 || !parts[*index].is_empty();
    (0..parts.len()).filter(is_kept).map(|index| parts[index]).collect()
}

/// One line, split by one delimiter.
struct Candidate {
    delimiter: u8,
    split: Split,
    width: usize,
    /// Non-empty fields.
    filled: usize,
    /// Wanted columns among its fields.
    matches: usize,
    /// It has several fields, and as many as the next line.
    is_aligned: bool,
    has_header_shape: bool,
    is_comment: bool,
    /// Only its first field is filled.
    is_caption: bool,
}

#[derive(Clone, Copy)]
enum Evidence {
    Names,
    Shape,
}

impl Candidate {
    fn new([text, next]: [&[u8]; 2], delimiter: u8, wanted: &[&str]) -> Self {
        let (mut record, mut below) = (Record::default(), Record::default());
        let split = record.push_line(text, delimiter);
        below.push_line(next, delimiter);
        let names = record.names();
        let filled = names.iter().filter(|name| !name.is_empty()).count();
        let is_aligned = record.len() > 1 && record.len() == below.len();
        let has_number =
            names.iter().any(|name| name.trim_start_matches('-').starts_with(|c: char| c.is_ascii_digit()));
        Self {
            delimiter,
            split,
            width: names.len(),
            filled,
            matches: wanted.iter().filter(|column| is_among(&names, column)).count(),
            is_aligned,
            has_header_shape: is_aligned && filled > 1 && !has_number,
            is_comment: text.starts_with(b"#"),
            is_caption: filled == 1 && !names[0].is_empty(),
        }
    }

    /// Ranks the splits of one line. A line without any delimiter counts as comma-separated.
    fn rank(&self) -> (usize, bool, usize, bool) {
        let width = self.width + usize::from(self.split == Split::InQuotes);
        (self.matches, self.is_aligned, width, width <= 1 && self.delimiter == b',')
    }

    /// Whether all lines above can be titles or comments if this line is the header.
    fn can_follow(&self, above: &[Self], evidence: Evidence) -> bool {
        let is_set_apart = above.last().is_some_and(|line| line.filled == 0);
        above.iter().all(|line| match evidence {
            Evidence::Names => line.is_comment || is_set_apart || line.filled < self.filled,
            Evidence::Shape => {
                line.filled == 0
                    || line.is_caption
                    || (line.is_comment && line.width != self.width)
                    || (is_set_apart && line.filled < self.filled)
            }
        })
    }
}

/// In a tie the later one wins: it is less likely to be part of a name.
const DELIMITERS: &[u8] = b"|,;\t";
/// How many lines are searched for the header.
const LINES_MAX: usize = 50;
