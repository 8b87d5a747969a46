//! `EVAL` and `SCRIPT`. The leader of the keys runs a script; the receiving node only looks up its source.

mod caller;
mod evaluator;
mod subscribers;
mod suspended;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::application::Contents;
use quorate_engine::machine::extension::evaluation::{Abort, Client, Invocation, Script};
use quorate_engine::machine::strings::parse_integer;
use quorate_resp::plan::{Context as PlanContext, Parts, Plan, PlanError, Request};
use quorate_resp::script_cache::{Cached, PUBLISH, ScriptCache, SentBy, Sha, parse_sha, sha_of};
use quorate_resp::table::needs::{Check, Checked, Denial, Need, Right, only};
use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group, KeyFlags, Property};
use quorate_resp::{Args, Encoder};

use super::run;
use crate::cpu::commands::{Context, Family, Handler, Served};
use crate::cpu::env::Env;
use crate::cpu::sources::{FLUSH_SCRIPTS, LOAD_SCRIPT};
use crate::io::clock;
use crate::script::{self, Source};
use caller::Caller;

pub use evaluator::run_script;
pub(crate) use evaluator::{Interpreter, Trial};
pub(crate) use subscribers::subscribers_of;

pub(crate) static FAMILY: Family = Family::of(ROWS);

pub(crate) const LOAD: &str = "script|load";

thread_local! {
    static TIME_SPENT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The last source that was hashed, and its digest.
    static LAST_HASHED: RefCell<(Vec<u8>, Sha)> = RefCell::new((Vec::new(), sha_of(b"")));
}

const DEPENDS: &str = "Depends on the script.";
const SOURCE: Argument = Argument::string("script");
const SHA: Argument = Argument::string("sha1");
const COUNT: Argument = Argument::integer("numkeys");
const KEYS: Argument = Argument::key("key").optional().multiple();
const ARGS: Argument = Argument::string("arg").optional().multiple();
const FLUSH_MODES: &[Argument] = &[Argument::word("async", "ASYNC"), Argument::word("sync", "SYNC")];

static ROWS: &[CommandRow] = &[
    eval("eval", Flags::MAY_REPLICATE)
        .docs("2.6.0", DEPENDS, "Runs a Lua script atomically on the keys of one slot.")
        .args(&[SOURCE, COUNT, KEYS, ARGS])
        .needs(|args, check| check_keys(Right::Both, args, check)),
    eval("evalsha", Flags::MAY_REPLICATE)
        .docs("2.6.0", DEPENDS, "Runs a script that this node has cached, by its SHA-1 digest.")
        .args(&[SHA, COUNT, KEYS, ARGS])
        .needs(|args, check| check_keys(Right::Both, args, check)),
    eval("eval_ro", Flags::READONLY)
        .docs("7.0.0", DEPENDS, "Runs a Lua script that only reads.")
        .args(&[SOURCE, COUNT, KEYS, ARGS])
        .needs(|args, check| check_keys(Right::Read, args, check)),
    eval("evalsha_ro", Flags::READONLY)
        .docs("7.0.0", DEPENDS, "Runs a cached script that only reads.")
        .args(&[SHA, COUNT, KEYS, ARGS])
        .needs(|args, check| check_keys(Right::Read, args, check)),
    CommandRow::new("script", -2, Group::Scripting).docs(
        "2.6.0",
        "Depends on subcommand.",
        "A container for commands on the script cache.",
    ),
    row("script|exists", -3, &[Flags::NOSCRIPT])
        .docs("2.6.0", "O(N) in the digests", "Tells which scripts this node has cached.")
        .args(&[SHA.multiple()])
        .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
        .handler(&Handler(exists)),
    row("script|flush", -2, &[Flags::NOSCRIPT])
        .docs("2.6.0", "O(N) in the cached scripts", "Empties the script cache.")
        .args(&[Argument::one_of("flush-type", FLUSH_MODES).optional()])
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .handler(&Handler(flush)),
    row("script|help", 2, &[Flags::LOADING, Flags::STALE]).docs("5.0.0", "O(1)", "Lists the subcommands."),
    row("script|kill", 2, &[Flags::NOSCRIPT, Flags::ALLOW_BUSY])
        .docs("2.6.0", "O(1)", "Aborts the long scripts that are running on any node. They have no effect.")
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .handler(&Handler(kill)),
    row(LOAD, 3, &[Flags::NOSCRIPT, Flags::STALE])
        .docs("2.6.0", "O(N) in the script", "Compiles a script, caches it and returns its digest.")
        .args(&[SOURCE])
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .handler(&Handler(serve_load))
        .properties(&[Property::MayCompile]),
];

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Scripting)
        .flags(flags)
        .category(Categories::SCRIPTING)
        .needs(|_, _| Ok(Checked::Fully))
}

/// As in Redis, these are in neither `@read` nor `@write`.
const fn eval(name: &'static str, access: Flags) -> CommandRow {
    let mut row = row(name, -3, &[Flags::NOSCRIPT, Flags::STALE, Flags::MOVABLEKEYS]);
    row.flags = row.flags.with(access);
    let flags: &[KeyFlags] = if access.contains(Flags::READONLY) {
        &[KeyFlags::RO, KeyFlags::ACCESS]
    } else {
        &[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE]
    };
    row.counted_keys(2, flags).planner(plan_eval).properties(&[Property::Script, Property::MayCompile])
}

/// The commands of a script are checked when it calls them.
fn check_keys(right: Right, args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    only(keys_of(args).into_iter().flat_map(Args::iter).map(|key| Need::Key(key, right)), check)
}

fn serve_load(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let sha = load(Some(&cx.env().shared.scripts), &args[2])?;
    cx.change_scripts((LOAD_SCRIPT, &args[2]), |_, sha, out| out.bulk(sha), &sha);
    Ok(())
}

fn exists(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let cache = Arc::clone(&cx.env().shared.scripts);
    cx.reply(|out| {
        out.array(args.len() - 2);
        args.skip(2).iter().for_each(|sha| out.integer(find(&cache, sha).is_some().into()));
    });
    Ok(())
}

fn flush(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let is_mode = |word: &[u8]| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    if args.len() > 3 || !args.get(2).is_none_or(is_mode) {
        return Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".into());
    }
    let time = cx.env().shared.scripts.now_ns().to_le_bytes();
    cx.change_scripts((FLUSH_SCRIPTS, time.as_slice()), |_, _, out| out.ok(), b"");
    Ok(())
}

fn kill(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    cx.kill_scripts(write_killed);
    Ok(())
}

/// Each node has answered with a position and the number of scripts that it has killed, or with an error.
fn write_killed(answers: &[&[u8]], _: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let has_killed = |answer: &&[u8]| {
        matches!(Answer::read(answer).and_then(|(_, count)| Answer::read(count)), Some((Answer::Int(1..), _)))
    };
    if answers.iter().any(has_killed) { out.ok() } else { out.error("NOTBUSY No scripts in execution right now.") }
}

/// Whether the command runs a script that may write.
#[inline]
pub(crate) fn may_write(row: &CommandRow) -> bool {
    row.has(Property::Script) && row.flags.contains(Flags::MAY_REPLICATE)
}

/// Whether the request runs a script that declares no keys.
#[inline]
pub(crate) fn is_keyless(row: &CommandRow, args: Args<'_>) -> bool {
    row.has(Property::Script) && args[2] == *b"0"
}

/// `SCRIPT LOAD`.
pub(crate) fn load(cache: Option<&ScriptCache>, source: &[u8]) -> Result<Sha, PlanError> {
    Source::parse(source).map_err(refusal)?;
    compile(cache, source, SentBy::Load).map(|(sha, _)| sha)
}

/// Compiles a script unless it is cached, and caches it. [`Source::parse`] must have accepted it.
fn compile(cache: Option<&ScriptCache>, source: &[u8], sent_by: SentBy) -> Result<(Sha, Arc<Cached>), PlanError> {
    // Clients that use `EVAL` repeat their script, and comparing is much faster than hashing.
    let sha = LAST_HASHED.with_borrow_mut(|(last, sha)| {
        if last.as_slice() != source {
            source.clone_into(last);
            *sha = sha_of(source);
        }
        *sha
    });
    let script = match cache.and_then(|cache| cache.get(&sha)) {
        Some(script) if sent_by == SentBy::Eval => return Ok((sha, script)),
        Some(script) => script,
        None => timed(|| script::compile(&sha, source).map(|()| Arc::new(Cached::new(source)))).map_err(refusal)?,
    };
    cache.inspect(|cache| cache.insert(sha, &script, sent_by));
    Ok((sha, script))
}

/// Returns what a retry of a script must repeat, which is the same for `EVAL` and `EVALSHA`; `None` for any other command.
pub(crate) fn contents_by_digest(row: &CommandRow, args: Args<'_>) -> Option<Contents> {
    let (row, args) = if row.name == run::NAME { run::write_in(args)? } else { (row, args) };
    let sha = match row.name {
        "eval" | "eval_ro" => sha_of(&args[1]),
        "evalsha" | "evalsha_ro" => parse_sha(&args[1])?,
        _ => return None,
    };
    let name: &[u8] = if row.name.ends_with("_ro") { b"evalsha_ro" } else { b"evalsha" };
    Some(args.skip(2).iter().fold(Contents::default().with(name).with(&sha), Contents::with))
}

/// Like [`CommandRow::plan`]. If the command is a script that declares no keys, the leader of `route` runs it.
pub(crate) fn plan_routed(
    (row, args): (&'static CommandRow, Args<'_>),
    route: &[u8],
    context: &PlanContext,
    parts: &mut Parts,
) -> Result<Plan, PlanError> {
    if is_keyless(row, args) {
        parts.scripting.route = route.to_vec();
    }
    let planned = row.plan(args, context, parts);
    parts.scripting.route.clear();
    planned
}

/// Runs a script that declares no keys, up to the first key that it uses.
pub(crate) fn try_out(env: &Env, row: &CommandRow, args: Args<'_>, parts: &Parts) -> Result<Trial, PlanError> {
    with_script(row, args, parts, |script, _| {
        let (args, budget) = (args.skip(3).iter().collect(), env.facts.settings.script_trial_time());
        let invocation = Invocation { script, keys: Vec::new(), args, budget };
        timed(|| Interpreter::new(&env.shared, &env.facts).try_out(&invocation))
    })
}

/// Returns how long this thread has compiled and tried out scripts since the last call.
#[inline]
pub(crate) fn take_time_spent() -> Duration {
    TIME_SPENT.take()
}

fn timed<T>(work: impl FnOnce() -> T) -> T {
    let (began, result) = (clock::now(), work());
    TIME_SPENT.set(TIME_SPENT.get() + clock::now().since(began));
    result
}

fn plan_eval(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    keys_of(request.args)?;
    let route = match parts.database {
        Some(database) => database.prefix(),
        None => &parts.scripting.route[..],
    };
    let encode = |script: Script<'_>, cached: &Cached| {
        let args = request.args.skip(3);
        let may_publish = cached.mentions_publish || args.iter().any(|arg| arg.eq_ignore_ascii_case(PUBLISH));
        let subscribers = parts.subscribers().map(|node| if may_publish { node.summary(args) } else { Vec::new() });
        let wants_report = parts.scripting.is_tracking;
        let client = subscribers.as_deref().map(|subscribers| Client { wants_report, subscribers });
        script.encode(client, route, request.args.skip(2).iter())
    };
    super::plan_one(&with_script(request.row, request.args, parts, encode)?, parts)
}

fn with_script<T>(
    row: &CommandRow,
    args: Args<'_>,
    parts: &Parts,
    then: impl FnOnce(Script<'_>, &Cached) -> T,
) -> Result<T, PlanError> {
    let scripting = &parts.scripting;
    let by_digest = if row.name.starts_with("evalsha") {
        // The leader needs no source to repeat a stored reply, and otherwise answers `NOSCRIPT` itself.
        let may_be_retry = scripting.has_id && parts.subscribers().is_some();
        let sha_alone = || parse_sha(&args[1]).filter(|sha| may_be_retry && *sha != sha_of(b""));
        let found = scripting.cache.as_ref().and_then(|cache| find(cache, &args[1]));
        Some(found.or_else(|| Some((sha_alone()?, Arc::new(Cached::new(b""))))).ok_or(PlanError::NoScript)?)
    } else {
        None
    };
    let source = by_digest.as_ref().map_or(&args[1], |(_, cached)| &cached.source[..]);
    let may_write = Source::parse(source).map_err(refusal)?.may_write;
    let (sha, cached) = by_digest.map_or_else(|| compile(scripting.cache.as_deref(), &args[1], SentBy::Eval), Ok)?;
    let is_read_only = match (may_write, row.flags.contains(Flags::READONLY)) {
        (Some(true), true) => {
            return Err(PlanError::Terms { fault: "Can not execute a script with write flag using *_ro command." });
        }
        (may_write, is_read_only) => is_read_only || may_write == Some(false),
    };
    let caller = Caller { database: parts.database, user: scripting.caller.as_deref().unwrap_or_default().as_bytes() };
    Ok(then(Script { sha: &sha, source: &cached.source, caller: &caller.encode(), is_read_only }, &cached))
}

fn find(cache: &ScriptCache, sha: &[u8]) -> Option<(Sha, Arc<Cached>)> {
    parse_sha(sha).and_then(|sha| Some((sha, cache.get(&sha)?)))
}

fn keys_of(args: Args<'_>) -> Result<Args<'_>, PlanError> {
    match usize::try_from(parse_integer(&args[2]).ok_or(PlanError::NotInteger)?) {
        Ok(count) if count <= args.len() - 3 => Ok(args.skip(3).take(count)),
        Ok(_) => Err(PlanError::Terms { fault: "Number of keys can't be greater than number of args" }),
        Err(_) => Err(PlanError::Terms { fault: "Number of keys can't be negative" }),
    }
}

fn refusal(Abort(reply): Abort) -> PlanError {
    PlanError::Script { reply }
}
