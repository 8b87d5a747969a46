//! Commands for the consistent core: operator decisions and the core's own keys.
//!
//! A CPU validates the arguments, queues the operation for the control thread, and replies when the outcome arrives. If
//! a mutating operation times out, its outcome is unknown: it may still be executed.

use quorate_engine::control::keyspace::{self, KeyspaceError, Page};
use quorate_engine::control::operation::{Left, Loss, Operation, Outcome, Scope};
use quorate_engine::control::users;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::machine::answer::AnswerSink;

use super::{Context, Served};
use crate::protocol::resp::Args;
use crate::protocol::resp::render::Shape;
use crate::protocol::resp::table::CommandId;
use crate::server::cpu::connections::finish::Finish;

pub(super) fn serve(cx: &mut Context<'_>, id: CommandId, args: Args<'_>) -> Served {
    let env = cx.env();
    // A node that is starting leaves the check to the core.
    let version = env.own.map_or(FeatureVersion::LATEST, |_| env.shared.feature_version());
    let operation = operation(id, args, env.facts.placement.slots().group_count(), version)?;
    cx.submit_to_core(Finish::Render(Shape::Reply), vec![operation]);
    Ok(())
}

/// Encodes the outcome of an operation.
pub(crate) fn answer_of(outcome: &Outcome) -> Vec<u8> {
    let mut answer = Vec::new();
    let sink = &mut AnswerSink::into(&mut answer);
    match outcome {
        Outcome::LossAccepted(losses) => {
            sink.array(losses.len());
            losses.iter().for_each(|loss| write_loss(loss, sink));
        }
        Outcome::Stored { version } => sink.int(i64::try_from(*version).unwrap_or(i64::MAX)),
        Outcome::Deleted { was_there } => sink.int(i64::from(*was_there)),
        Outcome::Value(None) => sink.nil(),
        // Computed by the balancer: stored values have a version.
        Outcome::Value(Some(stored)) if stored.version == 0 => sink.bulk(&stored.value),
        Outcome::Value(Some(stored)) => {
            sink.map(2);
            sink.bulk(b"value");
            sink.bulk(&stored.value);
            sink.bulk(b"version");
            sink.int(i64::try_from(stored.version).unwrap_or(i64::MAX));
        }
        Outcome::Draining(Left { led, held }) => {
            sink.map(2);
            sink.bulk(b"led");
            sink.int(i64::try_from(*led).unwrap_or(i64::MAX));
            sink.bulk(b"held");
            sink.int(i64::try_from(*held).unwrap_or(i64::MAX));
        }
        // The control thread reports and announces for itself.
        Outcome::Reported | Outcome::Announced | Outcome::StoreReplaced { .. } | Outcome::Removed { .. } => {
            sink.ok();
        }
        Outcome::Refused(refusal) => sink.error(&refusal.to_string()),
    }
    answer
}

fn write_loss(loss: &Loss, sink: &mut AnswerSink<'_>) {
    sink.map(3);
    sink.bulk(b"group");
    sink.int(i64::from(loss.group.0));
    sink.bulk(b"loss_gen");
    sink.int(i64::try_from(loss.loss_gen).unwrap_or(i64::MAX));
    sink.bulk(b"missing");
    sink.array(loss.missing.len());
    for replica in &loss.missing {
        sink.bulk(format!("{}.{}", replica.node, replica.incarnation).as_bytes());
    }
}

/// Returns what a command asks for, or the error to answer with.
fn operation(id: CommandId, args: Args<'_>, group_count: u32, version: FeatureVersion) -> Result<Operation, String> {
    let text = |at: usize| std::str::from_utf8(&args[at]).ok();
    if id == CommandId::CoreAcceptloss {
        if args[2].eq_ignore_ascii_case(b"all") {
            return Ok(Operation::AcceptLoss(Scope::All));
        }
        // After a restore, only the core may know which successors there are.
        let group = text(2).and_then(|text| text.parse().ok());
        let group = group.filter(|group| *group < group_count || version >= FeatureVersion::V2);
        let last = group_count - 1;
        let group = group.ok_or(format!("ERR invalid group; use ALL or 0 to {last}"))?;
        return Ok(Operation::AcceptLoss(Scope::Group(GroupId(group))));
    }
    if let CommandId::CoreReplace | CommandId::CoreDrain | CommandId::CoreRemove = id {
        let node = text(2).and_then(|text| text.parse().ok());
        let node = NodeId(node.ok_or("ERR invalid node id; `quorate status` lists the nodes")?);
        return match (id, args.len()) {
            (CommandId::CoreReplace, _) => Ok(Operation::ReplaceStore { node }),
            (CommandId::CoreRemove, _) => Ok(Operation::Remove { node }),
            (_, 3) => Ok(Operation::Drain { node, is_wanted: true }),
            (_, 4) if args[3].eq_ignore_ascii_case(b"off") => Ok(Operation::Drain { node, is_wanted: false }),
            _ => Err(String::from("ERR syntax error: CORE DRAIN node [OFF]")),
        };
    }
    let key = text(1).ok_or("ERR keys of the consistent core must be UTF-8")?.to_owned();
    if users::name_in(&key).is_some() {
        return Err(String::from("ERR this key holds a user; use the ACL commands"));
    }
    if id == CommandId::CoreGet && Page::is_key(&key) {
        return Err(String::from("ERR this key is reserved; use BACKUP.KEYS"));
    }
    if id == CommandId::CoreGet {
        return Ok(Operation::Get { key });
    }
    if keyspace::is_own(&key) {
        return Err(String::from("ERR the key prefix quorate: is reserved; use another name"));
    }
    let is_deletion = id == CommandId::CoreDel;
    let names = if is_deletion { 2 } else { 3 };
    let version = match args.len() - names {
        0 => None,
        2 if args[names].eq_ignore_ascii_case(b"if") => {
            let version = text(names + 1).and_then(|text| text.parse().ok());
            Some(version.ok_or(
                "ERR the IF version is not an integer or out of range; use 0 to require that the key \
                            does not exist",
            )?)
        }
        _ => return Err(String::from("ERR syntax error")),
    };
    if is_deletion {
        return Ok(Operation::Delete { key, version });
    }
    let value = args[2].to_vec();
    keyspace::check(&key, &value).map_err(|error: KeyspaceError| error.to_string())?;
    Ok(Operation::Set { key, value, version })
}
