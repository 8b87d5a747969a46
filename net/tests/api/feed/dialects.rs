//! Files as people and spreadsheets save them: each gives the clean file's rows, or an error with cause and line.

use std::io::{Cursor, Read, Write as _};

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use quorate::feed::{DateOrder, Dialect, Encoding, Options, Reader};

use super::{mapped, read, shown};

const CLEAN: &str = "k,v\na,Müller\nb,2\n";
const ROWS: [&str; 2] = ["- a=Müller", "- b=2"];

/// Delivers one byte per read, like a slow pipe.
struct Trickle(Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        (&mut self.0).take(1).read(buffer)
    }
}

/// Returns rows and errors, followed by warnings.
pub(super) fn read_with(bytes: impl AsRef<[u8]>, options: &Options, set: impl FnOnce(&mut Dialect)) -> Vec<String> {
    let mut dialect = Dialect::default();
    set(&mut dialect);
    let input = Box::new(Trickle(Cursor::new(bytes.as_ref().to_vec())));
    let mut reader = Reader::from_read("f", input, options, &dialect).expect("it has a header");
    let rows = reader.by_ref().map(|row| row.map_or_else(|error| error.to_string(), |row| shown(&row))).collect();
    [rows, reader.take_warnings()].concat()
}

fn pairs() -> Options {
    mapped("k", Some("v"), None)
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).expect("in memory");
    encoder.finish().expect("in memory")
}

#[test]
fn other_layouts_give_the_same_rows() {
    let replaced = [
        (",", ";"),
        (",", "\t"),
        (",", "|"),
        (",", " , "),
        ("\n", "\r"),
        ("\n", ",\r\n"),
        ("k,v", "K,V"),
        ("b,", " \n,\n\"b\" ,"),
    ];
    let titled = ["# a, b, c\n", "Prices,\n,\n", "sep=,\n", "\n\n", "\u{feff}"].map(|title| format!("{title}{CLEAN}"));
    for text in replaced.map(|(from, to)| CLEAN.replace(from, to)).iter().chain(&titled) {
        assert_eq!(read("f", text, &pairs()), ROWS, "{text:?}");
        // No template names a column here, so only the shape of the lines shows the header.
        assert_eq!(read("f", text, &mapped("r:", None, None)), ["- r:=a,Müller", "- r:=b,2"], "{text:?}");
    }
    assert_eq!(read("f", format!("Exported,today\n\n{CLEAN}"), &pairs()), ROWS);
    assert_eq!(read("f", format!("```csv\n{CLEAN}```\n"), &pairs()), ROWS);
    assert_eq!(read("f", "Team Id\n\nTeam Id;n\na;1\n", &mapped("team_id", None, None)), ["- a=a,1"]);
    let text = format!("k:v\n{}", CLEAN.replace(',', ":"));
    assert_eq!(
        read_with(text, &pairs(), |dialect| (dialect.delimiter, dialect.skip_lines) = (Some(b':'), Some(1))),
        ROWS
    );
}

#[test]
fn a_data_row_is_not_taken_for_the_header() {
    assert!(read("f", "x,y\nk,v\na,1\n", &pairs())[0].starts_with("f: has no column `k`"));
    assert_eq!(read("f", "k\na;b\nc;d\n", &mapped("k", None, None)), ["- a;b=a;b", "- c;d=c;d"]);
    for header in [",name", "#,name", "id,\"two\nlines\""] {
        assert_eq!(read("f", format!("{header}\na,b\nc,d\n"), &mapped("r:", None, None)), ["- r:=a,b", "- r:=c,d"]);
    }
}

#[test]
fn other_encodings_and_gzip_give_the_same_rows() {
    let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    let marked = utf16(&format!("\u{feff}{CLEAN}"), u16::to_le_bytes);
    let members = [gzip(&CLEAN[..5]), gzip(&CLEAN[5..])].concat();
    for bytes in [&marked, &utf16(CLEAN, u16::to_le_bytes), &utf16(CLEAN, u16::to_be_bytes), &members] {
        assert_eq!(read_with(bytes, &pairs(), |_| ()), ROWS);
    }
    let encoded = |label| {
        read_with(b"k,v\na,M\xfcller\nb,2\n", &pairs(), |dialect| {
            dialect.encoding = Encoding::for_label(label).expect(label)
        })
    };
    assert_eq!(encoded("windows-1252"), ROWS);
    assert_eq!(encoded("raw")[0], "- a=M\u{fffd}ller");
    assert!(read("f", &marked[..marked.len() - 1], &pairs())[1].starts_with("f:3: text cannot be decoded"));
    assert!(read("f", &members[..members.len() - 4], &pairs()).concat().contains("truncated or corrupt gzip"));
}

#[test]
fn errors_name_the_cause_and_the_line() {
    for (text, expected) in [
        (&b"k,v\na,\"1\nb,2\n"[..], "f:2: unclosed quote"),
        (b"k,v,w\r\n\r\na,\"1,x\r\nb,\"2\",y\r\n", "f:3: unclosed quote"),
        (b"k,v\na,\"1\"2\n", "f:2: text after a closing quote"),
        (b"k,v\nk,v\n", "f:2: the row repeats the header"),
        (b"k,v,v\na,1,2\n", "f: the header on line 1 has more than one column `v`"),
        (b"k,v\na,M\xfcller\n", "f:2: text cannot be decoded to UTF-8"),
        (b"[\n{\"k\":1}]", "f:1: found a JSON array"),
        (b"{\n\"k\":1}", "f:1: found multi-line JSON"),
        (br#"{"k":1,"v":null}"#, "f:1: field `v` is null"),
        (br#"{"k":1,"v":"\ud800"}"#, "f:1: text cannot be decoded"),
        (b"PK\x03\x04", "f: cannot be read: it is a ZIP archive"),
    ] {
        let rows = read("f", text, &pairs());
        assert!(rows.len() == 1 && rows[0].starts_with(expected), "{rows:?}");
    }
}

#[test]
fn odd_columns_lose_no_data() {
    let lines = read_with("text\nx\na; b\nc; d\n", &mapped("r:", None, None), |_| ());
    assert_eq!(lines[..3], ["- r:=x", "- r:=a; b", "- r:=c; d"]);
    assert!(lines[3].contains("--skip-lines"), "{lines:?}");
    let (latin, json) = (b"k,v,Gr\xf6\xdfe\na,1,2\n", mapped("k", Some("{@json}"), None));
    assert_eq!(read("f", latin, &pairs()), ["- a=1"]);
    assert!(read("f", latin, &json)[0].contains("UTF-8"));
    assert_eq!(read("f", "k,,\na,1,2\n", &json), [r#"- a={"":"1","@3":"2","k":"a"}"#]);
}

#[test]
fn guesses_are_reported() {
    let lines = read_with("Title\nk,t\na,45364.5\nTotal,1\n", &mapped("k", None, Some("t")), |_| ()).join("\n");
    for expected in ["f:2: using this line as the header", "f:3: 45364.5 in `t`", "f:4: the last row looks like"] {
        assert!(lines.contains(expected), "{lines}");
    }
}

#[test]
fn date_spellings_give_the_same_time() {
    let time = |date: &str, order| {
        let options = mapped("k:", Some("v:"), Some("t"));
        read_with(format!("t\n\"{date}\"\n"), &options, |dialect| dialect.date_order = order).concat()
    };
    for (date, order) in [
        ("2024-03-04 14:00:00+00", None),
        ("2024-03-04T15:30:00,000+0130", None),
        ("2024/3/4 9:00 -05", None),
        ("04.03.2024 14:00", None),
        ("4 March 2024 14:00 UTC", None),
        ("Mar 4, 2024, 2:00 pm", None),
        ("Mon, 04 Mar 2024 14:00:00 GMT", None),
        ("04.03.2024 15:00:00.000 GMT+0100", None),
        ("04.03.2024 09:00:00.000 GMT-0500", None),
        ("2024-03-04 16:00 UTC+2", None),
        ("2024-03-04 7:30 PM GMT+5:30", None),
        ("2024-03-04 10:30 UTC \u{2212}03:30", None),
        ("20240304 150000 GMT+01:00", None),
        ("Mon Mar 04 2024 15:00:00 GMT+0100 (Central European Standard Time)", None),
        ("2024-03-04 15:00:00 +0100 CET", None),
        ("2024-03-04T15:00+01:00[Europe/Paris]", None),
        ("04/03/2024 14:00", Some(DateOrder::DayFirst)),
        ("3/4/2024 2:00:00 PM", Some(DateOrder::MonthFirst)),
    ] {
        assert_eq!(time(date, order), "1709560800000000000 k:=v:", "{date}");
    }
    assert!(time("04/03/2024", None).starts_with("f:2: cannot tell day from month"));
    assert_eq!(time("01.12.2017 00:00:00.192 GMT+0100", None), "1512082800192000000 k:=v:");
    for zone in ["CST", "GMT+", "GMT+100", "GMT+2500", "+0160", "+1", "CET+1", "+01 PM", "GMT+01 00"] {
        assert!(time(&format!("2024-03-04 02:00 {zone}"), None).starts_with("f:2: expected a time"), "{zone}");
    }
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn what_the_csv_crate_writes_is_read_back(
        values in prop::collection::vec("[aü,;|\"\t\r\n #]{0,6}", 1..5),
        delimiter in prop::sample::select(&b",;\t|"[..]),
    ) {
        // Spaces around a field survive only inside quotes.
        let is_padded = values.iter().any(|value| value.trim() != value);
        let style = if is_padded { csv::QuoteStyle::Always } else { csv::QuoteStyle::Necessary };
        let mut writer = csv::WriterBuilder::new().delimiter(delimiter).quote_style(style).from_writer(Vec::new());
        writer.write_record(["v", "k"])?;
        values.iter().try_for_each(|value| writer.write_record([value, "x"]))?;
        let expected: Vec<String> = values.iter().map(|value| format!("- x={value}")).collect();
        prop_assert_eq!(read_with(writer.into_inner()?, &pairs(), |_| ()), expected);
    }
}
