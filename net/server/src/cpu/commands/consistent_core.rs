//! Commands for the consistent core: operator decisions and the core's own keys.
//!
//! A CPU validates the arguments, queues the operation for the control thread, and replies when the outcome arrives. If
//! a mutating operation times out, its outcome is unknown: it may still be executed.

use quorate_engine::control::keyspace::{self, KeyspaceError, Page};
use quorate_engine::control::operation::{Left, Loss, Operation, Outcome, Scope};
use quorate_engine::control::users;
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::machine::answer::AnswerSink;
use quorate_resp::Args;
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{Need, Right, only};
use quorate_resp::table::{CommandRow, public};

use super::{Context, Family, Handler, Served, parse};
use crate::cpu::connections::resp::finish::Finish;
use crate::cpu::introspection::core_status;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    public("core|acceptloss").handler(&Handler(accept_loss)),
    public("core|drain").handler(&Handler(drain)),
    public("core|events").handler(&Handler(|cx, args| cx.read_core_events(args))),
    public("core|remove").handler(&Handler(|cx, args| submit(cx, Operation::Remove { node: node_in(args)? }))),
    public("core|replace").handler(&Handler(|cx, args| submit(cx, Operation::ReplaceStore { node: node_in(args)? }))),
    public("core|status").handler(&Handler(core_status::serve)),
    public("core.del").handler(&Handler(delete)).needs(|args, check| only([Need::Key(&args[1], Right::Write)], check)),
    public("core.get").handler(&Handler(get)).needs(|args, check| only([Need::Key(&args[1], Right::Read)], check)),
    public("core.set").handler(&Handler(set)).needs(|args, check| only([Need::Key(&args[1], Right::Write)], check)),
    public("core.watch")
        .handler(&Handler(|cx, args| cx.watch_core(args)))
        .needs(|args, check| only([Need::Prefix(&args[1], Right::Read)], check)),
];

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

fn submit(cx: &mut Context<'_>, operation: Operation) -> Served {
    cx.submit_to_core(Finish::Render(Shape::Reply), vec![operation]);
    Ok(())
}

fn accept_loss(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    if args[2].eq_ignore_ascii_case(b"all") {
        return submit(cx, Operation::AcceptLoss(Scope::All));
    }
    // After a restore, only the core may know which successors there are.
    let last = cx.env().facts.placement.slots().group_count() - 1;
    let group = parse(&args[2]).ok_or_else(|| format!("ERR invalid group; use ALL or 0 to {last}"))?;
    submit(cx, Operation::AcceptLoss(Scope::Group(GroupId(group))))
}

fn drain(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let node = node_in(args)?;
    match args.len() {
        3 => submit(cx, Operation::Drain { node, is_wanted: true }),
        4 if args[3].eq_ignore_ascii_case(b"off") => submit(cx, Operation::Drain { node, is_wanted: false }),
        _ => Err("ERR syntax error: CORE DRAIN node [OFF]".into()),
    }
}

fn get(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let key = key_in(args)?;
    if Page::is_key(&key) {
        return Err("ERR this key is reserved; use BACKUP.KEYS".into());
    }
    submit(cx, Operation::Get { key })
}

fn set(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let (key, version, value) = (writable_key_in(args)?, version_in(args.skip(3))?, args[2].to_vec());
    keyspace::check(&key, &value).map_err(|error: KeyspaceError| error.to_string())?;
    submit(cx, Operation::Set { key, value, version })
}

fn delete(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    submit(cx, Operation::Delete { key: writable_key_in(args)?, version: version_in(args.skip(2))? })
}

fn node_in(args: Args<'_>) -> Served<NodeId> {
    Ok(NodeId(parse(&args[2]).ok_or("ERR invalid node id; `quorate status` lists the nodes")?))
}

fn key_in(args: Args<'_>) -> Served<String> {
    let key = str::from_utf8(&args[1]).map_err(|_| "ERR keys of the consistent core must be UTF-8")?;
    if users::name_in(key).is_some() {
        return Err("ERR this key holds a user; use the ACL commands".into());
    }
    Ok(key.to_owned())
}

fn writable_key_in(args: Args<'_>) -> Served<String> {
    let key = key_in(args)?;
    if keyspace::is_own(&key) {
        return Err("ERR the key prefix quorate: is reserved; use another name".into());
    }
    Ok(key)
}

/// Parses `[IF version]`.
fn version_in(options: Args<'_>) -> Served<Option<u64>> {
    let invalid = "ERR the IF version is not an integer or out of range; use 0 to require that the key does not exist";
    match options.len() {
        0 => Ok(None),
        2 if options[0].eq_ignore_ascii_case(b"if") => Ok(Some(parse(&options[1]).ok_or(invalid)?)),
        _ => Err("ERR syntax error".into()),
    }
}
