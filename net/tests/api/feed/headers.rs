//! Tables whose header is missing or short: every row is loaded, or the error names the option that helps.

use quorate::feed::{Dialect, Reader};

use super::dialects::read_with;
use super::{mapped, read};

#[test]
fn a_first_row_is_not_lost_as_a_header() {
    for text in ["36000.25,4,90\n36001,4,91\n", "ACME;1,5\nBOLT;2\n", "2024-03-04T09:00Z,on\n", "09:00,NA\n09:01,7\n"] {
        for key in ["@line", "id"] {
            let rows = read("f", text, &mapped(key, None, None));
            assert!(rows.len() == 1 && rows[0].contains("line 1 looks like data") && rows[0].contains("--columns"));
        }
    }
}

#[test]
fn the_first_message_of_a_log_is_not_lost_as_a_header() {
    let fix = "8=FIX.4.2|9=5|35=A|10=161|\n8=FIX.4.2|9=17|35=D|58=a, \"b\"|10=007|\n";
    for text in [
        fix,
        &fix.replace('|', "\u{1}"),
        &fix.replace('|', "^A"),
        &fix.replace("8=FIX", "IN 8=FIX"),
        &fix.replace("8=FIX", "20240304-09:30:59.123 : 8=FIX").replace('|', "\u{1}"),
        "Mar  4 09:30:59 host sshd: started\nMar  4 09:31:02 host cron: ran\n",
        "level=info msg=started\nlevel=warn msg=slow\n",
        "ORD-9,buy\nORD-10,sell\n",
    ] {
        let rows = read("f", text, &mapped("@line", None, None));
        assert!(rows.len() == 1 && rows[0].contains("line 1 looks like data"), "{text}: {rows:?}");
        let whole_lines = |dialect: &mut Dialect| (dialect.columns, dialect.delimiter) = (&["line"], Some(b'\t'));
        let expected: Vec<_> = text.lines().map(|line| format!("- k:={line}")).collect();
        assert_eq!(read_with(text, &mapped("k:", Some("line"), None), whole_lines), expected);
    }
}

#[test]
fn a_header_that_nothing_confirms_is_used_with_a_warning() {
    let by_line = mapped("@line", None, None);
    let lines = read_with("ACME\nBOLT\n", &by_line, |_| ());
    assert!(lines[0] == "- 2=BOLT" && lines[1].starts_with("f:1: using this line as the header; if it is data"));
    assert_eq!(read_with("address1,pm2.5_10min\n12 Main St,7\n", &by_line, |_| ()), ["- 2=12 Main St,7"]);
}

#[test]
fn a_header_with_numbers_is_confirmed_by_its_words_or_by_the_user() {
    let (years, by_line) = ("land,2023,2024\nFR,1,2\n", mapped("@line", None, None));
    assert_eq!(read("f", years, &mapped("land", Some("2024"), None)), ["- FR=2"]);
    assert_eq!(read_with(years, &by_line, |dialect| dialect.skip_lines = Some(0)), ["- 2=FR,1,2"]);
    assert_eq!(read("f", "id,2024\n7,1\n", &by_line), ["- 2=7,1"]);
}

#[test]
fn named_columns_load_every_row() {
    let options = mapped("k", Some("v"), None);
    for text in ["a;1,5\nb;2\n", "\na,\"1,5\",\nb,2,\n", "K\tV\na\t1,5\nb\t2"] {
        assert_eq!(read_with(text, &options, |dialect| dialect.columns = &["k", "v"]), ["- a=1,5", "- b=2"], "{text}");
    }
    let mut dialect = Dialect::default();
    dialect.columns = &["k", "v"];
    for (text, expected) in [("a,1,2\n", "2 names, but line 1 has 3 fields"), ("{\"k\":1}\n", "only to CSV")] {
        let error = Reader::from_read("f", Box::new(text.as_bytes()), &options, &dialect).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn row_names_are_a_column_but_a_stray_delimiter_shifts_nothing() {
    let text = "\"k\",\"v\"\n\"140\",\"a\",1.5\n\"141\",\"b\",2\n";
    assert_eq!(read("f", text, &mapped("k", Some("{row_name}:{v}"), None)), ["- a=140:1.5", "- b=141:2"]);
    for text in ["k,v\n1,2,5\n2,3,5\n", "\"k\",\"v\"\n\"1\",2,5\n\"2\",3\n"] {
        let lines = read_with(text, &mapped("k", Some("v"), None), |_| ());
        assert!(lines[0].starts_with("f:2: expected 2 fields"), "{lines:?}");
        assert!(lines.concat().contains("--skip-lines 1 --columns"), "{lines:?}");
    }
    assert_eq!(read("f", "\"k\",\"v\"\n\"1\",2,\n", &mapped("k", Some("v"), None)), ["- 1=2"]);
}

#[test]
fn a_bare_name_is_a_column_whatever_its_characters() {
    for name in ["Adj Close", "Price ($)", "bid/ask", "px:last"] {
        let options = mapped("px:{d}", Some(name), None);
        assert_eq!(read("f", format!("d,{name}\n1,7.5\n"), &options), ["- px:1=7.5"]);
        assert_eq!(read("f", format!("{{\"d\":1,\"{name}\":7.5}}\n"), &options), ["- px:1=7.5"]);
        assert_eq!(read("f", "d,other\n1,7.5\n", &options), [format!("- px:1={name}")]);
    }
    let rows = read("f", "{\"d\":1}\n{\"d\":2,\"a b\":3}\n{\"d\":4}\n", &mapped("d", Some("a b"), None));
    assert!(rows[1] == "- 2=3" && rows[2].contains("`a b`"), "{rows:?}");
}

#[test]
fn a_bare_name_in_another_encoding_is_not_stored_as_text() {
    let rows = read("f", b"d,Temp \xb0C\n1,7.5\n", &mapped("px:{d}", Some("Temp \u{b0}C"), None));
    assert!(rows[0].contains("has no column `Temp "), "{rows:?}");
}

#[test]
fn the_head_of_a_campbell_logger_is_not_data() {
    let names = "\"TIMESTAMP\",\"AirT\"\n\"TS\",\"Deg C\"\n\"\",\"Avg\"\n\"1970-01-01 00:00:01\",21.5\n";
    for text in [format!("\"TOA5\",\"site\",\"CR1000\",\"1234\"\n{names}"), names.to_owned()] {
        assert_eq!(read_with(text, &mapped("t:", Some("AirT"), None), |_| ()), ["- t:=21.5"]);
    }
    let rows = read_with("t,v\ns,Deg C\n1,21.5\n", &mapped("t", Some("v"), None), |_| ());
    assert!(rows[2].starts_with("f:2: this row looks like units"), "{rows:?}");
}

#[test]
fn no_reading_is_skipped_if_lines_of_a_logger_head_were_removed() {
    let rows = "\"1970-01-01 00:00:01\",21.5\n\"1970-01-01 00:00:02\",22\n";
    for head in ["\"TOA5\",\"site\"\n\"TIMESTAMP\",\"AirT\"\n", "\"TIMESTAMP\",\"AirT\"\n\"TS\",\"Deg C\"\n"] {
        let text = format!("{head}{rows}");
        assert_eq!(read("f", text, &mapped("t:", Some("AirT"), None)), ["- t:=21.5", "- t:=22"]);
    }
}

#[test]
fn empty_fields_beyond_the_header_are_ignored() {
    let rows = read_with("Home,FTHG\nLeeds,2,\nHull,1,,,\nBury,1,,x\n", &mapped("Home", Some("FTHG"), None), |_| ());
    assert_eq!(rows, ["- Leeds=2", "- Hull=1", "f:4: expected 2 fields as in the header, found 4"]);
}
