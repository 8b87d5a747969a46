//! Times as markets and sensors write them.

use quorate::feed::{DateOrder, Dialect, Reader};

use super::dialects::read_with;
use super::mapped;

/// Returns the time of each row in milliseconds, and the warnings.
fn read(column: &str, times: &[&str]) -> (Vec<Option<i64>>, String) {
    let text = std::io::Cursor::new(format!("id;{column}\n1;{}\n", times.join("\n1;")));
    let mut reader = Reader::from_read("f", Box::new(text), &mapped("id", None, Some(column)), &Dialect::default())
        .expect("it has a header");
    (reader.by_ref().map(|row| Some(row.ok()?.time_ns? / 1_000_000)).collect(), reader.take_warnings().concat())
}

#[track_caller]
fn expect<const N: usize>(column: &str, times: [&str; N], expected_ms: [i64; N]) {
    assert_eq!(read(column, &times), (expected_ms.map(Some).to_vec(), String::new()), "{column} {times:?}");
}

#[test]
fn the_unit_is_found_in_any_spelling_of_the_name() {
    for name in
        ["videoTimeMs", "Time [ms]", "t (msec)", "TIME_MS", "millis", "timems", "ms_of_day", "inMilliSeconds", "t/mS"]
    {
        expect(name, ["1000", "3000"], [1_000, 3_000]);
    }
    for (name, time) in [("TimeUS", "90000000"), ("t [µs]", "90000000"), ("Time (min)", "1.5"), ("hours", "0.025")] {
        expect(name, [time], [90_000]);
    }
}

#[test]
fn a_name_that_only_resembles_a_unit_changes_nothing() {
    for name in ["items", "timestamps", "us_time", "eventTs", "time_min", "time_of_day"] {
        expect(name, ["1709544659000"], [1_709_544_659_000]);
    }
    expect("Date (US)", ["2024-03-04 09:30:59"], [1_709_544_659_000]);
}

#[test]
fn a_guessed_or_changing_unit_is_reported() {
    assert!(read("t", &["1000", "3000"]).1.starts_with("f:2: 1000 in `t` was read as a number of seconds"));
    assert!(read("t", &["1709544659", "1709544661000"]).1.contains("unlike the first row"));
}

#[test]
fn dates_without_separators_are_dates() {
    for form in ["20240304-09:M:S.000", "2024030409MS", "2024030409MS000", "20240304T10MS+01", "2024.03.04D09:M:S"] {
        let [first, second] = [("30", "59"), ("31", "01")].map(|(m, s)| form.replace('M', m).replace('S', s));
        expect("t", [&first, &second], [1_709_544_659_000, 1_709_544_661_000]);
    }
    expect("t", ["20240304", "202403040930"], [1_709_510_400_000, 1_709_544_600_000]);
}

#[test]
fn the_first_row_decides_between_date_and_number() {
    assert_eq!(read("t", &["20240300", "20240301"]).0, [Some(20_240_300_000), Some(20_240_301_000)]);
    assert_eq!(read("t", &["20240331", "20240332"]).0[1], None);
    expect("t_ms", ["20240304"], [20_240_304]);
}

#[test]
fn times_of_day_continue_past_midnight() {
    expect("t", ["09:30:59.000", "9:31:01", "11:00 pm"], [34_259_000, 34_261_000, 82_800_000]);
    expect("t", ["23:59:58", "00:00:01", "23:59:59", "00:00:02"], [86_398_000, 86_401_000, 86_399_000, 86_402_000]);
    expect("t", ["23:00:00", "24:00:00", "01:00:00", "24:00:00"], [82_800_000, 86_400_000, 90_000_000, 172_800_000]);
}

#[test]
fn elapsed_times_exceed_a_day_and_do_not_wrap() {
    expect("t", ["39:34:40", "1:00:00", "300:00:00.5"], [142_480_000, 3_600_000, 1_080_000_500]);
    expect("t", ["23:00:00", "25:00:00", "2:00:00"], [82_800_000, 90_000_000, 7_200_000]);
    assert_eq!(read("t", &["39:34", "39:60:00", "39:00:60"]).0, [None; 3]);
}

#[test]
fn a_weekday_is_read_and_a_short_year_needs_an_order() {
    expect("t", ["Fri Aug 9 2019", "Fri\u{a0}9 Aug 2019", "August 9 2019"], [1_565_308_800_000; 3]);
    let options = mapped("@line", Some("@time_ms"), Some("t"));
    let row = |order| read_with("id;t\n1;01/03/16 23:43:11\n", &options, |it| it.date_order = order).concat();
    assert!(row(Some(DateOrder::MonthFirst)).ends_with("=1451864591000"));
    assert!(row(None).contains("choose --date-order"));
}

#[test]
fn exponents_and_decimal_commas_are_read_and_ambiguous_ones_reported() {
    expect("t_s", ["-2.5e-02", "0e0", "3.42015E+04", "34202,5"], [-25, 0, 34_201_500, 34_202_500]);
    expect("t", ["1.709544659123000000e+09"], [1_709_544_659_123]);
    assert!(read("t", &["1.70954E+12"]).1.contains("rounded"));
    assert_eq!(read("t_ms", &["1.000", "3.000"]).1.matches("thousands").count(), 1);
    assert_eq!(read("t_s", &["1e127", "1e", "e5", "1.000,5"]).0, [None; 4]);
    assert!(super::read("f", "t_s,k\n\"1,500\",a\n", &mapped("k", None, Some("t_s")))[0].contains("expected a time"));
}

#[test]
fn a_date_column_and_a_time_column_are_joined() {
    let rows = |text: &str, time, order| {
        read_with(text, &mapped("@line", Some("@time_ms"), Some(time)), |dialect| dialect.date_order = order)
    };
    let log = "Logger 7\nDate;Time;T\n10/03/2024;23:00:00;13,6\n11/03/2024;;13,5\n;01:00:00;13,4\n";
    for time in ["Date,Time", "date + time"] {
        let read = rows(log, time, Some(DateOrder::DayFirst));
        assert_eq!(read[0], "1710111600000000000 3=1710111600000");
        assert!(read[1..3].iter().all(|row| row.contains("expected both a date and a time of day")), "{read:?}");
    }
    assert_eq!(rows(log, "Date,Time", Some(DateOrder::MonthFirst))[0], "1727996400000000000 3=1727996400000");
    assert!(rows(log, "Date,Time", None)[0].contains("\"10/03/2024 23:00:00\"; choose --date-order"));
    assert_eq!(rows("Time, s;Time;s\n2;0;0\n", "Time, s", None), ["2000000000 2=2000"]);
    let json = "{\"d\": \"2024-03-10\", \"t\": \"11:00 PM\"}\n";
    assert_eq!(rows(json, "d,t", None), ["1710111600000000000 1=1710111600000"]);
}

#[test]
fn decimal_commas_become_points_on_request() {
    let value = |field: &str, has_decimal_comma| {
        let text = format!("k;v\na;{field}\n");
        read_with(text, &mapped("k", Some("v"), None), |it| it.has_decimal_comma = has_decimal_comma).concat()
    };
    for (field, number) in [
        ("13,6", "13.6"),
        ("-0,125", "-0.125"),
        ("1,234", "1.234"),
        ("1.234,5", "1234.5"),
        ("1\u{a0}234,5", "1234.5"),
        ("1,5E-3", "1.5E-3"),
    ] {
        assert_eq!([value(field, true), value(field, false)], [number, field].map(|text| format!("- a={text}")));
    }
    for text in ["7", "13.6", "0.125", "1,2,3", "a,b", "1, 2", "12.34,5", "1,234.5", "10.03.2024", "192.168.100.200"] {
        assert_eq!(value(text, true), format!("- a={text}"));
    }
    assert!(value("1.234", true).contains("f:2: column `v`: expected a decimal comma or no point"));
}

#[test]
fn thousands_commas_are_removed_on_request() {
    for (field, number) in
        [("117,695.2", "117695.2"), ("-1,234", "-1234"), ("1,17,695", "117695"), ("1,2", "1,2"), ("0,125", "0,125")]
    {
        let text = format!("k,v\na,\"{field}\"\n");
        let rows = read_with(text, &mapped("k", Some("v"), None), |it| it.has_thousands_comma = true);
        assert_eq!(rows, [format!("- a={number}")]);
    }
}

#[test]
fn an_offset_in_the_name_applies_to_times_without_their_own() {
    for name in ["Date Time, GMT-04:00", "Time (UTC-4)", "t [gmt -0400]"] {
        let times = ["2016-06-21 12:50:13", "2016-06-21 16:50:13Z", "2016-06-21 18:50:13+02:00", "2016-06-22"];
        expect(name, times, [1_466_527_813_000, 1_466_527_813_000, 1_466_527_813_000, 1_466_568_000_000]);
        expect(name, ["20160621125013"], [1_466_527_813_000]);
        expect(name, ["1466527813"], [1_466_527_813_000]);
    }
    expect("Time (UTC-4)", ["23:00:00", "24:00:00", "01:00:00"], [10_800_000, 14_400_000, 18_000_000]);
    assert!(read("Time (EST)", &["2016-06-21 12:50:13"]).1.contains("the zone in the name is ambiguous"));
}

#[test]
fn falling_times_of_a_stream_are_reported() {
    assert!(read("Date", &["2025-08-16", "2025-08-15", "2025-08-14"]).1.contains("the times fall"));
}
