use std::cell::RefCell;
use std::collections::BTreeSet;

use quorate_engine::slots::SlotMap;
use quorate_resp::plan::Context;
use quorate_resp::table::CommandRow;
use quorate_resp::table::needs::Need;
use quorate_resp::{Args, Limits, Parsed, Parser, Trust};

use super::*;
use crate::access::needs;
use crate::cpu::commands::{CATALOG, log_args};

fn with_request<T>(line: &str, check: impl FnOnce(&'static CommandRow, Args<'_>) -> T) -> T {
    let (bytes, mut parser) = (redis_command(line), Parser::new(Limits { args_max: u32::MAX, ..Limits::default() }));
    assert_eq!(parser.parse(&bytes, Trust::Authenticated), Parsed::Complete { consumed: bytes.len() });
    let args = parser.args(&bytes);
    check(CATALOG.resolve(args).unwrap(), args)
}

fn redis_command(line: &str) -> Vec<u8> {
    redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>()).get_packed_command()
}

fn planned(line: &str) -> Result<(Plan, Parts), String> {
    let context = Context { map: SlotMap::new(4).unwrap(), wall_now_ns: 0, random: 7 };
    let mut parts = Parts::default();
    let plan = with_request(line, |row, args| row.plan(args, &context, &mut parts));
    Ok((plan.map_err(|error| error.to_string())?, parts))
}

/// Returns each part as `LOG READ` shows it.
fn shown(line: &str) -> Vec<String> {
    let (_, parts) = planned(line).unwrap();
    let words = parts.iter().map(|part| log_args(&Command::check(part.command).unwrap()).unwrap());
    words.map(|words| String::from_utf8(words.join(&b' ')).unwrap()).collect()
}

#[test]
fn every_command_of_the_engine_has_a_row_and_every_row_a_command() {
    let rows = [&BITMAPS, &HYPERLOGLOGS, &LISTS, &MOVES, &SETS, &SORTED_SETS, &STREAMS]
        .into_iter()
        .flat_map(|family| family.rows);
    let planned = rows.filter(|row| row.key_searches().next().is_some()).map(|row| row.name);
    assert_eq!(planned.chain(["xrange", "xread"]).collect::<BTreeSet<_>>(), collections::names().collect());
}

#[test]
fn writes_are_logged_with_the_arguments_of_the_client() {
    assert_eq!(shown("zadd z NX 1 a"), ["ZADD z NX 1 a"]);
    assert_eq!(shown("xgroup create s g $ MKSTREAM"), ["XGROUP CREATE s g $ MKSTREAM"]);
}

#[test]
fn only_blocking_pops_may_span_slots() {
    assert_eq!(shown("BLPOP {a}1 {a}2 b {a}3 5"), ["BLPOP {a}1 {a}2 5", "BLPOP b 5", "BLPOP {a}3 5"]);
    for line in ["SUNION a b", "RENAME a b", "BLMPOP 0 2 a b LEFT", "MSETNX a 1 b 2", "XREAD STREAMS a b 0 0"] {
        assert!(planned(line).unwrap_err().starts_with("CROSSSLOT"), "{line}");
    }
}

#[test]
fn what_cannot_be_planned_says_why() {
    let too_many = format!("SUNION m{}", " m".repeat(ELEMENTS_MAX));
    assert!(planned(too_many.strip_suffix(" m").unwrap()).is_ok());
    let too_long = format!("SADD s{}", " m".repeat(4 * ELEMENTS_MAX));
    assert!(planned(too_long.strip_suffix(" m").unwrap()).is_ok());
    for (line, part) in [
        (too_many.as_str(), "at most 131072 arguments"),
        (too_long.as_str(), "at most 524288 arguments"),
        ("SSCAN s x", "invalid cursor"),
        ("ZSCAN z 0 COUNT 0", "syntax error"),
        ("ZSCAN z 0 NOVALUES", "syntax error"),
        ("XADD log:0 * f v", "names a change stream"),
        ("XGROUP CREATE log:12:a g $ MKSTREAM", "names a change stream"),
        ("XREAD STREAMS log:0 jobs 0 0", "use two commands"),
        ("REQUEST.RUN l ID x DO BLPOP l 0", "no blocking command"),
    ] {
        assert!(planned(line).unwrap_err().contains(part), "{line:.40}");
    }
}

#[test]
fn only_numbered_logs_are_change_streams() {
    for name in ["log:0", "log:12:", "log:3:match:"] {
        assert_eq!(planned(&format!("XRANGE {name} - +")).unwrap().0, Plan::Elsewhere);
    }
    for name in ["log", "log:", "log:app", "log:3x", "log::3"] {
        assert_eq!(planned(&format!("XREAD STREAMS {name} 0")).unwrap().1.len(), 1, "{name}");
    }
}

#[test]
fn keys_are_found_wherever_they_are() {
    for (line, expected) in [
        ("RENAME a b", "a b"),
        ("SDIFFSTORE a b c", "a b c"),
        ("BITOP AND a b c", "a b c"),
        ("PFMERGE a b c", "a b c"),
        ("BLPOP a b 0", "a b"),
        ("ZUNIONSTORE a 2 b c WEIGHTS 1 2", "a b c"),
        ("BLMPOP 0 2 a b LEFT", "a b"),
        ("ZINTER 3 a b", ""),
        ("ZINTER -1 a", ""),
        ("XREAD COUNT 1 streams a b 0 0", "a b"),
        ("XREADGROUP GROUP streams c STREAMS a >", "a"),
        ("XINFO STREAM a FULL", "a"),
    ] {
        let keys = with_request(line, |row, args| row.keys(args).map(|(_, key)| key).collect::<Vec<_>>().join(&b' '));
        assert_eq!(keys, expected.as_bytes(), "{line}");
    }
}

#[test]
fn each_key_needs_the_right_for_what_is_done_with_it() {
    for (line, expected) in [
        ("SUNIONSTORE {t}to {t}from", &["{t}from Read", "{t}to Write"][..]),
        ("XRANGE jobs - +", &["jobs Read"]),
        ("XREAD STREAMS log:0:match: 0", &["match:* Read"]),
    ] {
        let found = RefCell::new(BTreeSet::new());
        let check = |need: Need<'_>| {
            found.borrow_mut().extend(match need {
                Need::Key(key, right) => Some(format!("{} {right:?}", key.escape_ascii())),
                Need::Prefix(prefix, right) => Some(format!("{}* {right:?}", prefix.escape_ascii())),
                _ => None,
            });
            Ok(())
        };
        assert!(!with_request(line, |row, args| row.check_needs(args, &check)).unwrap(), "{line}");
        for part in planned(line).unwrap().1.iter() {
            needs::of_command(&Command::check(part.command).unwrap(), &check).unwrap();
        }
        assert_eq!(Vec::from_iter(found.take()), expected, "{line}");
    }
}
