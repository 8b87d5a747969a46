//! The keyspace section of `INFO` on the standalone listener.
//!
//! A request that names the section has the leader of each database count its keys, and fails if one cannot. Any other gets the
//! counts of this node's replicas: clients and health checks send `INFO`, which must not wait for another node. A database
//! without a line is taken for empty, so those without a replica here are listed.

use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::database::Database;
use quorate_resp::{Args, Encoder};

use super::CpuView;
use crate::cpu::commands::{Context, Served};
use crate::cpu::connections::resp::finish::Finish;
use crate::cpu::connections::resp::gates::names_keyspace;
use crate::cpu::peers::links::RecordKind;

/// Stands for the section's lines until the counts have arrived.
pub(super) const PLACEHOLDER: char = '\0';

/// The length of [`Database::figures`].
const FIGURES_LEN: usize = 3;

/// Replies with `text`, the other sections around [`PLACEHOLDER`].
pub(super) fn reply_with_counts(cx: &mut Context<'_>, text: &str, args: Args<'_>) -> Served {
    if !names_keyspace(args) {
        cx.ask_all_cpus(RecordKind::Databases, write_held, text.as_bytes());
        return Ok(());
    }
    let mut commands = Vec::new();
    for database in Database::all() {
        let (group, slot) = (cx.table().group_of(database.slot()), database.slot());
        commands.extend(database.figures().map(|read| (group, slot, read)));
    }
    cx.submit(Finish::With(write_all), text.as_bytes(), &commands);
    Ok(())
}

/// Answers with the figures of each database, which are nil if this CPU has no full replica of it.
pub(crate) fn count_held(cpu: CpuView<'_>, answer: &mut Vec<u8>) {
    let (table, engine) = (cpu.shard.table(), cpu.shard.engine());
    AnswerSink::into(answer).array(usize::from(Database::COUNT) * FIGURES_LEN);
    for database in Database::all() {
        let group = table.group_of(database.slot());
        let is_member =
            table.config_update(group).zip(cpu.env.own).is_some_and(|(update, own)| update.active.counts(own));
        let is_held = is_member && cpu.env.owns(group);
        for (at, read) in database.figures().iter().enumerate() {
            let mut out = AnswerSink::into(answer);
            if is_held && engine.peek(group, read, &mut out).is_some() {
                continue;
            }
            // The keys cannot be read while an entry is half applied.
            let stats = if is_held { engine.database_stats(group, database) } else { None };
            match stats.map(|it| [it.keys.into(), it.expiring.into(), it.mean_ttl().as_millis()][at]) {
                Some(figure) => out.int(i64::try_from(figure).unwrap_or(i64::MAX)),
                None => out.nil(),
            }
        }
    }
}

fn write_all(answers: &[&[u8]], text: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    if answers.iter().any(|answer| count_in(answer).is_none()) {
        return out.error("ERR a database could not be counted; DBSIZE in it shows why");
    }
    write(&answers.iter().map(|answer| count_in(answer)).collect::<Vec<_>>(), text, out);
}

fn write_held(answers: &[&[u8]], text: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let mut counts = vec![None; usize::from(Database::COUNT) * FIGURES_LEN];
    for answer in answers {
        let mut rest = skip_head(answer);
        for count in &mut counts {
            *count = count_in(rest).or(*count);
            rest = skip_head(rest);
        }
    }
    write(&counts, text, out);
}

fn skip_head(answer: &[u8]) -> &[u8] {
    Answer::read(answer).map(|(_, rest)| rest).unwrap_or_default()
}

fn count_in(answer: &[u8]) -> Option<i64> {
    if let (Answer::Int(count), _) = Answer::read(answer)? { Some(count) } else { None }
}

/// `counts` has [`FIGURES_LEN`] figures for each database.
fn write(counts: &[Option<i64>], text: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let (mut lines, mut uncounted) = (String::new(), Vec::new());
    let by_database = counts.as_chunks::<FIGURES_LEN>().0;
    for (number, figures) in Database::all().map(Database::number).zip(by_database) {
        let [expiring, ttl_ms] = [1_usize, 2].map(|at| figures[at].unwrap_or(0));
        match figures[0] {
            Some(0) => {}
            Some(keys) => lines.push_str(&format!("db{number}:keys={keys},expires={expiring},avg_ttl={ttl_ms}\r\n")),
            None => uncounted.push(number.to_string()),
        }
    }
    if !uncounted.is_empty() {
        lines.push_str(&format!("quorate_uncounted_databases:{}\r\n", uncounted.join(" ")));
    }
    out.verbatim(&String::from_utf8_lossy(text).replacen(PLACEHOLDER, &lines, 1));
}
