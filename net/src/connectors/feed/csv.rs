//! A [`Table`] as a source of rows.
//!
//! The header of the exchange recordings that come with the tests is recognised; see [`CsvSource::recognised`].

use super::error::{FeedError, MappingProblem};
use super::input::Lines;
use super::mapping::{Recognised, WriteText, columns_used};
use super::time::Notation;
use super::{CommandTemplate, Dialect, Field, Options, Slot, Source, Table, numbers};

/// A CSV file at one of its lines.
pub(super) struct CsvSource {
    table: Table,
    /// Whether fields may hold bytes that are not UTF-8.
    is_raw: bool,
    has_decimal_comma: bool,
    has_thousands_comma: bool,
}

impl CsvSource {
    /// Reads the header.
    pub(super) fn new(
        lines: Lines,
        (options, commands): (&Options, &[CommandTemplate]),
        dialect: &Dialect,
    ) -> Result<Self, FeedError> {
        let used = columns_used(options, commands);
        let mut wanted: Vec<&str> = used.iter().map(String::as_str).collect();
        if options.writes.is_empty() && commands.is_empty() {
            wanted.extend(RECORDING_COLUMNS);
        }
        Ok(Self {
            table: Table::new(lines, &wanted, dialect)?,
            is_raw: dialect.encoding.is_raw(),
            has_decimal_comma: dialect.has_decimal_comma,
            has_thousands_comma: dialect.has_thousands_comma,
        })
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        let mut object = serde_json::Map::new();
        for (index, (name, field)) in self.table.entries().enumerate() {
            // Only unnamed columns at the end can repeat a name; they go by their position.
            let name = if object.contains_key(name) { format!("@{}", index + 1) } else { name.clone() };
            object.insert(name, String::from_utf8_lossy(field).into());
        }
        serde_json::to_writer(out, &object).expect("strings are always JSON, and memory takes all bytes");
    }
}

impl Source for CsvSource {
    fn resolve(&mut self, name: &str) -> Option<Slot> {
        self.table.find(name).ok().map(Slot::Column)
    }

    fn check_unique(&self, name: &str) -> Result<(), MappingProblem> {
        if Slot::common(name) == Some(Slot::Json) {
            let mut seen = std::collections::HashSet::new();
            let repeated = self.table.columns().iter().find(|column| !seen.insert(*column));
            return repeated.map_or(Ok(()), |column| self.table.find(column).map(drop));
        }
        match self.table.find(name) {
            Err(problem @ MappingProblem::DuplicateColumn { .. }) => Err(problem),
            _ => Ok(()),
        }
    }

    fn columns(&self) -> Vec<String> {
        self.table.columns().to_vec()
    }

    /// The recordings of an exchange's best prices and trades: each row is stored under its own number, and as the
    /// latest price of its symbol.
    fn recognised(&self, name: &str) -> Option<Recognised> {
        let has = |columns: &[&str]| RECORDING_COLUMNS.iter().chain(columns).all(|name| self.table.find(name).is_ok());
        let (key, value) = if has(&["update_id", "bid", "bid_qty", "ask", "ask_qty"]) {
            ("tick:{update_id}", "{bid},{bid_qty},{ask},{ask_qty}")
        } else if has(&["trade_id", "price", "qty", "buyer_is_maker"]) {
            ("trade:{trade_id}", "{price},{qty},{buyer_is_maker}")
        } else {
            return None;
        };
        let write = |key: &str| WriteText { key: key.to_owned(), value: Some(value.to_owned()) };
        let latest = format!("px:{}", symbol_of(name));
        Some(Recognised { writes: vec![write(key), write(&latest)], time: Some("local_ns:ns".to_owned()) })
    }

    fn advance(&mut self) -> Result<bool, FeedError> {
        self.table.advance()
    }

    fn number(&self) -> u64 {
        self.table.line()
    }

    fn write_field(&self, slot: Slot, out: &mut Vec<u8>) -> Field {
        let start = out.len();
        match slot {
            Slot::Line => out.extend_from_slice(self.number().to_string().as_bytes()),
            Slot::Row => {
                for (index, field) in self.table.fields().enumerate() {
                    if index > 0 {
                        out.push(b',');
                    }
                    write_quoted(field, out);
                }
            }
            Slot::Json if self.table.columns().iter().any(|name| name.contains('\u{fffd}')) => return Field::NotUtf8,
            Slot::Json if self.table.is_utf8() => self.write_json(out),
            Slot::Json => return Field::NotUtf8,
            Slot::Column(index) if self.has_decimal_comma => {
                let field = self.table.field(index);
                out.extend_from_slice(numbers::to_point(field).as_ref().map_or(field, String::as_bytes));
                if numbers::is_ambiguous(field) {
                    return Field::Ambiguous;
                }
            }
            Slot::Column(index) if self.has_thousands_comma => {
                let field = self.table.field(index);
                out.extend_from_slice(
                    numbers::without_thousands_commas(field).as_ref().map_or(field, String::as_bytes),
                );
            }
            Slot::Column(index) => out.extend_from_slice(self.table.field(index)),
        }
        if self.is_raw || std::str::from_utf8(&out[start..]).is_ok() { Field::Written } else { Field::NotUtf8 }
    }

    fn notation(&self) -> Notation {
        if self.table.allows_decimal_comma() && !self.has_decimal_comma {
            Notation::PointOrComma
        } else {
            Notation::Point
        }
    }

    fn take_warnings(&mut self) -> Vec<String> {
        self.table.take_warnings()
    }
}

/// The columns that all exchange recordings have.
const RECORDING_COLUMNS: [&str; 3] = ["local_ns", "event_ms", "txn_ms"];

/// Writes a field as it has to stand in a CSV line.
fn write_quoted(field: &[u8], out: &mut Vec<u8>) {
    if !field.iter().any(|byte| b",\"\r\n".contains(byte)) {
        return out.extend_from_slice(field);
    }
    out.push(b'"');
    for byte in field {
        if *byte == b'"' {
            out.push(b'"');
        }
        out.push(*byte);
    }
    out.push(b'"');
}

/// Returns the symbol of a recording from its name, like `spot_btcusdt_trades.csv`; the recordings are of Bitcoin in
/// dollars if the name does not say otherwise.
fn symbol_of(name: &str) -> String {
    let file = name.rsplit('/').next().unwrap_or(name);
    let mut parts = file.split('_');
    match (parts.next(), parts.next(), parts.next(), parts.next()) {
        (Some(_), Some(symbol), Some(_), None) if symbol.bytes().all(|b| b.is_ascii_alphanumeric()) => {
            symbol.to_ascii_uppercase()
        }
        _ => "BTCUSDT".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_symbol_comes_from_the_name() {
        assert_eq!(symbol_of("data/spot_ethusdt_bookticker.csv"), "ETHUSDT");
        assert_eq!(symbol_of("copy.csv"), "BTCUSDT");
        assert_eq!(symbol_of("a_{b}_c.csv"), "BTCUSDT");
    }

    #[test]
    fn fields_are_quoted_where_they_must_be() {
        let quoted = |field: &str| {
            let mut out = Vec::new();
            write_quoted(field.as_bytes(), &mut out);
            String::from_utf8(out).expect("it was text")
        };
        assert_eq!(quoted("plain"), "plain");
        assert_eq!(quoted("a,\"b\""), "\"a,\"\"b\"\"\"");
    }
}
