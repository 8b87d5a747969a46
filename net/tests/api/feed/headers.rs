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
        let error = Reader::from_read_with("f", Box::new(text.as_bytes()), &options, &dialect).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn row_names_are_a_column_but_a_stray_delimiter_shifts_nothing() {
    let text = "\"k\",\"v\"\n\"140\",\"a\",1.5\n\"141\",\"b\",2\n";
    assert_eq!(read("f", text, &mapped("k", Some("{row_name}:{v}"), None)), ["- a=140:1.5", "- b=141:2"]);
    for text in ["k,v\n1,2,5\n2,3,5\n", "\"k\",\"v\"\n\"1\",2,\n", "\"k\",\"v\"\n\"1\",2,5\n\"2\",3\n"] {
        let lines = read_with(text, &mapped("k", Some("v"), None), |_| ());
        assert!(lines[0].starts_with("f:2: expected 2 fields"), "{lines:?}");
        assert!(lines.concat().contains("--skip-lines 1 --columns"), "{lines:?}");
    }
}
