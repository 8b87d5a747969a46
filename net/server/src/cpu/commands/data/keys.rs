//! Strings, hashes, and the commands on keys of any type.

use std::borrow::Cow;

use quorate_engine::machine::command::{Command, Flags, Op, items};
use quorate_engine::machine::database;
use quorate_resp::Args;
use quorate_resp::plan::deadline_ms;
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{Check, Checked, Denial, Need, only};
use quorate_resp::table::{Barrier, CommandRow, public};

use crate::cpu::commands::{Context, Family, Handler, LogArgs, Served, pairs, parse, text};
use crate::cpu::connections::resp::finish::Finish;

pub(crate) static STRINGS: Family = Family { log_args: show_string, ..Family::of(&[]) };

fn show_string<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let (key, value) = (Cow::Borrowed(command.key), Cow::Borrowed(command.value));
    Some(match command.op {
        Op::Set => {
            let known = [
                (Flags::IF_ABSENT, "NX"),
                (Flags::IF_PRESENT, "XX"),
                (Flags::GET, "GET"),
                (Flags::KEEP_TTL, "KEEPTTL"),
            ];
            [text("SET"), key, value].into_iter().chain(options(command.flags, known)).chain(end(command)).collect()
        }
        Op::SetMany => with_items([text("MSET")], command),
        Op::SetRange => vec![text("SETRANGE"), key, text(command.number), value],
        Op::Append => vec![text("APPEND"), key, value],
        Op::Increment => vec![text("INCRBY"), key, text(command.number)],
        Op::IncrementFloat => vec![text("INCRBYFLOAT"), key, value],
        Op::GetDelete => vec![text("GETDEL"), key],
        Op::GetExpire if command.flags.has(Flags::TTL) => [vec![text("GETEX"), key], end(command)].concat(),
        Op::GetExpire => vec![text("GETEX"), key, text("PERSIST")],
        _ => return None,
    })
}

pub(crate) static HASHES: Family = Family { log_args: show_hash, ..Family::of(&[]) };

fn show_hash<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let key = Cow::Borrowed(command.key);
    Some(match command.op {
        Op::HashSet if command.flags.has(Flags::IF_ABSENT) => with_items([text("HSETNX"), key], command),
        Op::HashSet => with_items([text("HSET"), key], command),
        Op::HashDelete => with_items([text("HDEL"), key], command),
        Op::HashIncrement => vec![text("HINCRBY"), key, command.value.into(), text(command.number)],
        Op::HashIncrementFloat => with_items([text("HINCRBYFLOAT"), key], command),
        _ => return None,
    })
}

pub(crate) static KEYS: Family = Family { log_args: show_key, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[
    public("keys").barrier(Barrier::All).needs(|args, check| only([Need::Matching(&args[1])], check)),
    public("scan").needs(check_scan),
    // It needs the entries of the writes before it.
    public("wait").handler(&Handler(wait)).barrier(Barrier::Writes),
];

fn check_scan(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    let patterns = pairs(args.skip(2)).filter(|(name, _)| name.eq_ignore_ascii_case(b"match"));
    only([Need::Matching(patterns.last().map_or(b"*", |(_, pattern)| pattern))], check)
}

/// `WAIT numreplicas timeout`: how many followers hold the last write of this connection.
fn wait(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let number = |at: usize| parse::<i64>(&args[at]);
    let need = number(1).ok_or("ERR value is not an integer or out of range")?.max(0);
    let timeout_ms = number(2).ok_or("ERR timeout is not an integer or out of range")?;
    let timeout_ns = u64::try_from(timeout_ms).map_err(|_| "ERR timeout is negative")?.saturating_mul(1_000_000);
    if let Some((group, index)) = cx.last_write() {
        let (time, value) = (i64::try_from(index.0).unwrap_or(i64::MAX), &timeout_ns.to_le_bytes());
        let command = Command { number: need, time, value, ..Command::new(Op::WaitAcks, b"") };
        cx.submit(Finish::Render(Shape::Reply), b"", &[(group, cx.table().slots_around(group).first, command)]);
    } else {
        let connected = cx.view().peers.cpu_counts().count() as u64;
        cx.reply(|out| out.count(connected));
    }
    Ok(())
}

fn show_key<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    Some(match command.op {
        Op::Delete => with_items([text("DEL")], command),
        Op::Expire => {
            let name = if command.flags.has(Flags::TTL) && command.number != 0 { "PEXPIREAT" } else { "PEXPIRE" };
            let mut args = vec![text(name), command.key.into(), end(command).pop().unwrap_or_else(|| text(0))];
            args.extend(options(command.flags, [(Flags::IF_ABSENT, "NX"), (Flags::IF_PRESENT, "XX")]));
            args.extend(options(command.flags, [(Flags::IF_LATER, "GT"), (Flags::IF_EARLIER, "LT")]));
            args
        }
        Op::Persist => vec![text("PERSIST"), command.key.into()],
        _ if database::is_flush(command) => vec![text("FLUSHDB"), command.key.into()],
        _ => return None,
    })
}

fn with_items<'a, const N: usize>(head: [Cow<'a, [u8]>; N], command: &Command<'a>) -> LogArgs<'a> {
    head.into_iter().chain(items(command.value).map(Cow::Borrowed)).collect()
}

fn options<'a, const N: usize>(flags: Flags, known: [(Flags, &str); N]) -> impl Iterator<Item = Cow<'a, [u8]>> {
    known.into_iter().filter(move |(flag, _)| flags.has(*flag)).map(|(_, word)| text(word))
}

/// Returns the expiry arguments of `SET`, if any. The time is absolute if the writer gave it that way.
fn end<'a>(command: &Command<'_>) -> Vec<Cow<'a, [u8]>> {
    if !command.flags.has(Flags::TTL) {
        return Vec::new();
    }
    match command.number {
        // `SET` rejects 0, so an elapsed time to live becomes 1 ms.
        0 => vec![text("PX"), text(command.time.div_euclid(MILLISECOND_NS).max(1))],
        until => vec![text("PXAT"), text(deadline_ms(until).max(1))],
    }
}

const MILLISECOND_NS: i64 = 1_000_000;

#[cfg(test)]
mod tests {
    use quorate_engine::slots::SlotMap;
    use quorate_resp::plan::{Context, Parts};
    use quorate_resp::{Limits, Parser, Trust, table};

    use super::*;
    use crate::cpu::commands::log_args;

    fn planned(request: &[&str], parts: &mut Parts) {
        let mut bytes = format!("*{}\r\n", request.len()).into_bytes();
        request.iter().for_each(|word| bytes.extend(format!("${}\r\n{word}\r\n", word.len()).bytes()));
        let mut parser = Parser::new(Limits::default());
        let _ = parser.parse(&bytes, Trust::Authenticated);
        let args = parser.args(&bytes);
        let context = Context { map: SlotMap::new(1).expect("in range"), wall_now_ns: 5_000_000_000, random: 0 };
        table::resolve(args).expect("a command").plan(args, &context, parts).expect("a plan");
        assert_eq!(parts.len(), 1);
    }

    fn words_of(parts: &Parts) -> Vec<String> {
        let command = Command::check(parts.get(0).command).expect("parts are commands");
        let words = log_args(&command).expect("a client command");
        words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect()
    }

    #[test]
    fn logged_writes_are_shown_as_equivalent_commands() {
        let (mut parts, mut again) = (Parts::default(), Parts::default());
        for (request, expected) in [
            ("SET k v", "SET k v"),
            ("SET k v NX GET", "SET k v NX GET"),
            ("SET k v XX KEEPTTL", "SET k v XX KEEPTTL"),
            ("SETNX k v", "SET k v NX"),
            ("GETSET k v", "SET k v GET"),
            ("MSET {a}1 x {a}2 y", "MSET {a}1 x {a}2 y"),
            ("SETRANGE k 3 v", "SETRANGE k 3 v"),
            ("APPEND k v", "APPEND k v"),
            ("DECRBY k 3", "INCRBY k -3"),
            ("INCRBYFLOAT k 1.5", "INCRBYFLOAT k 1.5"),
            ("GETDEL k", "GETDEL k"),
            ("GETEX k PERSIST", "GETEX k PERSIST"),
            ("UNLINK k", "DEL k"),
            ("PERSIST k", "PERSIST k"),
            ("HSET k f v g w", "HSET k f v g w"),
            ("HSETNX k f v", "HSETNX k f v"),
            ("HDEL k f g", "HDEL k f g"),
            ("HINCRBY k f 3", "HINCRBY k f 3"),
            ("HINCRBYFLOAT k f 1.5", "HINCRBYFLOAT k f 1.5"),
        ] {
            planned(&request.split(' ').collect::<Vec<_>>(), &mut parts);
            assert_eq!(words_of(&parts).join(" "), expected);
            planned(&expected.split(' ').collect::<Vec<_>>(), &mut again);
            assert_eq!(again.get(0).command, parts.get(0).command, "{request}");
        }
    }

    #[test]
    fn expiry_is_shown_as_an_absolute_time() {
        let mut parts = Parts::default();
        for (request, expected) in [
            ("SET k v EX 2", "SET k v PXAT 7000"),
            ("PSETEX k 1500 v", "SET k v PXAT 6500"),
            ("GETEX k PX 10", "GETEX k PXAT 5010"),
            ("EXPIRE k 2 GT", "PEXPIREAT k 7000 GT"),
        ] {
            planned(&request.split(' ').collect::<Vec<_>>(), &mut parts);
            assert_eq!(words_of(&parts).join(" "), expected);
        }
        // A native client need not say when it ends.
        let nameless = Command { flags: Flags::TTL, time: 1_999_999, ..Command::new(Op::Expire, b"k") };
        let words = log_args(&nameless).expect("a client command");
        assert_eq!(words.concat(), b"PEXPIREk1");
    }
}
