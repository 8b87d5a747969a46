//! Settings for text files whose layout cannot be detected.

/// How a text file is written. The default detects what it can and reports the rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Dialect {
    /// The field delimiter of a CSV file.
    pub delimiter: Option<u8>,
    /// The character encoding. A byte-order mark overrides it.
    pub encoding: Encoding,
    /// The number of lines above the header. Setting it turns off the detection of title lines.
    pub skip_lines: Option<u64>,
    /// How to read a date like `01/02/2024`. Without it such a date is an error.
    pub date_order: Option<DateOrder>,
    /// The column names of a CSV file that has no header; empty if it has one.
    pub columns: &'static [&'static str],
    /// Whether a CSV field like `13,6` or `1.234,5` is a number, which templates then give with a decimal point.
    pub has_decimal_comma: bool,
    /// Whether a CSV field like `1,234.5` is a number, which templates then give without commas.
    pub has_thousands_comma: bool,
}

/// The order of day and month in a date that ends with the year.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DateOrder {
    /// `31/01/2024`.
    DayFirst,
    /// `01/31/2024`.
    MonthFirst,
}

/// A character encoding. The default accepts UTF-8 and UTF-16.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Encoding {
    charset: Option<&'static encoding_rs::Encoding>,
    is_raw: bool,
}

impl Encoding {
    /// Looks up a WHATWG label such as `windows-1252` or `shift_jis`. With `raw`, CSV fields are copied byte for byte.
    #[must_use]
    pub fn for_label(label: &str) -> Option<Self> {
        if label == "raw" {
            return Some(Self { charset: Some(encoding_rs::UTF_8), is_raw: true });
        }
        let charset = encoding_rs::Encoding::for_label_no_replacement(label.as_bytes())?;
        Some(Self { charset: Some(charset), is_raw: false })
    }

    pub(super) fn charset(self) -> Option<&'static encoding_rs::Encoding> {
        self.charset
    }

    pub(super) fn is_raw(self) -> bool {
        self.is_raw
    }
}
