//! Any bytes as a CSV, NDJSON or ITCH file, or as a broker's message, with any templates.
//!
//! The first byte chooses the format and the dialect. Three lines follow: the key's template, the value's (or a command, for
//! a message) and the time column. Checked:
//! 1. Reading ends, and nothing follows an error that is not about one row.
//! 2. Rows are in order and within their bounds, and no key is empty.
//! 3. A row does not depend on the memory that it is read into.
//! 4. The commands planned for a message are valid.

use std::io::Cursor;

use quorate::feed::{
    DateOrder, Dialect, Encoding, Feed as _, FeedError, Format, Options, Reader, Row, WRITES_MAX, WriteText,
    plan_message,
};
use quorate_engine::machine::command::Command;

/// Runs all checks.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let [choice, rest @ ..] = data else { return };
    let mut lines = rest.splitn(4, |byte| *byte == b'\n');
    let mut text =
        || lines.next().filter(|line| !line.is_empty()).map(|line| String::from_utf8_lossy(line).into_owned());
    let (key, value, time) = (text(), text(), text());
    let body = lines.next().unwrap_or_default();
    if choice & 0x80 != 0 {
        let writes = key.map(|key| WriteText { key, value: None }).into_iter().collect();
        let options = Options { format: None, writes, time };
        for command in plan_message(&options, value.as_deref(), b"site/7", body).unwrap_or_default() {
            assert!(Command::check(&command).is_ok(), "{}", command.escape_ascii());
        }
        return;
    }
    let format = [None, Some(Format::Csv), Some(Format::Ndjson), Some(Format::Itch)][usize::from(choice & 3)];
    let options = Options { format, writes: key.map(|key| WriteText { key, value }).into_iter().collect(), time };
    let mut dialect = Dialect::default();
    dialect.date_order =
        [None, None, Some(DateOrder::DayFirst), Some(DateOrder::MonthFirst)][usize::from(choice >> 2 & 3)];
    let label = ["", "raw", "windows-1252", "utf-16le"][usize::from(choice >> 4 & 3)];
    dialect.encoding = Encoding::for_label(label).unwrap_or_default();
    let open = || Reader::from_read("input", Box::new(Cursor::new(body.to_vec())), &options, &dialect).ok();
    if let (Some(reader), Some(twin)) = (open(), open()) {
        check_rows(reader, twin);
    }
}

fn check_rows(mut reader: Reader, mut twin: Reader) {
    let (mut row, mut number) = (Row::default(), 0);
    loop {
        match (reader.read(&mut row), twin.next()) {
            (Ok(true), Some(Ok(fresh))) => {
                assert_eq!((row.writes(), row.time_ns, row.number), (fresh.writes(), fresh.time_ns, fresh.number));
                assert!(row.number > number, "row {} follows row {number}", row.number);
                assert!(row.writes().len() <= WRITES_MAX);
                assert!(row.writes().iter().all(|write| !write.key.is_empty()));
                number = row.number;
            }
            (Err(error), Some(Err(same))) => {
                assert_eq!(error.to_string(), same.to_string());
                if !matches!(error, FeedError::Row { .. }) {
                    return assert!(reader.next().is_none(), "a row follows: {error}");
                }
            }
            (Ok(false), None) => return,
            (one, other) => panic!("{one:?} and {other:?} from the same bytes"),
        }
    }
}
