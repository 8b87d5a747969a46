//! An interpreter, with its compiled scripts. It runs one script at a time, on a coroutine that it reuses.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::LazyLock;

use mlua::chunk::{ChunkMode, Compiler};
use mlua::{Error, Function, Lua, LuaOptions, LuaString, Result, StdLib, Table, Thread, Value};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::extension::evaluation::{Abort, Invocation};
use quorate_engine::scheduler::Budget;
use quorate_resp::Protocol;
use quorate_resp::script_cache::{Sha, parse_sha, sha_of};

use super::call::Call;
use super::headroom::Headroom;
use super::meter::Meter;
use super::result::Converter;
use super::sort::try_sort_numbers;
use super::{Commands, MEMORY_BYTES_MAX, Source, dialect, libraries, raw};

/// Memory of compiled scripts at which all are dropped, to be compiled again when they are used.
const COMPILED_BYTES_MAX: usize = 8 << 20;
/// Garbage that is worth a collection, unless more than this is alive.
const GARBAGE_BYTES_MIN: usize = 1 << 20;
/// An interpreter with so much more is not used until its collection has ended.
const CLOGGING_BYTES: usize = 4 << 20;
/// What one step of Luau's collector costs.
const COLLECTOR_STEPS: usize = 4;

/// The bytecode that every interpreter begins with. Compiling it takes several times as long as all else in [`Vm::new`].
static BUILTIN: LazyLock<[Vec<u8>; 3]> = LazyLock::new(|| {
    // Higher levels inline functions and assume that built-in ones are not replaced.
    let compiler = Compiler::new().set_optimization_level(1).set_debug_level(1);
    [include_str!("sort.lua"), include_str!("standard.lua"), include_str!("prelude.lua")]
        .map(|source| compiler.compile(source).expect("it is our own source"))
});

pub(super) struct Vm {
    lua: Lua,
    /// The results of `prelude.lua`.
    environment: Table,
    run: Function,
    forget: Function,
    /// Finished, or suspended in a script. One that has failed is dropped: resetting it could run out of memory unprotected.
    coroutine: Option<Thread>,
    /// Of the current script.
    sha: Sha,
    meter: Rc<Meter>,
    /// Set by `redis.setresp`.
    protocol: Rc<Cell<Protocol>>,
    compiled: BTreeMap<Sha, Function>,
    compiled_bytes: usize,
    collect_at_bytes: usize,
    /// The cycles of the collector that have yet to end.
    cycles_left: u8,
    /// Whether the collector may be within a cycle that began while a script ran, and so has marked its garbage.
    has_stale_cycle: bool,
    call: Call,
    converter: Converter,
}

/// How a slice has ended, unless the script was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Answered,
    Suspended,
}

/// What the first slice of a script needs.
struct Start<'a> {
    script: Function,
    invocation: &'a Invocation<'a>,
    budget: Budget,
}

impl Vm {
    pub(super) fn new() -> Result<Self> {
        // Otherwise mlua replaces `pcall` by one that cannot yield. Converting the argument of `caught` resumes a panic.
        let options = LuaOptions::new().catch_rust_panics(true);
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::DEBUG, options)?;
        let (meter, protocol) = (Rc::new(Meter::default()), Rc::default());
        let [for_errors, for_natives, for_sorting, for_steps] = [(); 4].map(|()| Rc::clone(&meter));
        // Scripts cannot reach these globals, so the functions below may use Luau's fast calls.
        lua.globals().set_safeenv(true);
        let reserve = lua.create_function(move |_, work| for_natives.reserve(work))?;
        let sort_numbers = lua.create_function(move |lua, args| try_sort_numbers(lua, &for_sorting, args))?;
        let [sort, standard, prelude] =
            BUILTIN.each_ref().map(|bytecode| lua.load(&bytecode[..]).set_mode(ChunkMode::Binary).set_name("=builtin"));
        let (standard, generator): (Table, Table) =
            standard.call((reserve, Value::NULL, sort.call::<Function>(sort_numbers)?))?;
        let parts = (
            standard,
            generator,
            libraries::create(&lua, &meter, &protocol)?,
            lua.create_function(move |lua, error| caught(lua, &for_errors, error))?,
            Call::create_function(&lua, Rc::clone(&meter), Rc::clone(&protocol))?,
        );
        let (environment, run, forget) = prelude.call(parts)?;
        let converter = Converter::new(&lua)?;
        raw::set_interrupt(&lua, move |lua| for_steps.end_stride(lua.used_memory()))?;
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        lua.gc_stop();
        let (lua_bytes, (compiled, compiled_bytes, call)) = (lua.used_memory(), Default::default());
        Ok(Self {
            lua,
            environment,
            run,
            forget,
            coroutine: None,
            sha: [0; 40],
            meter,
            protocol,
            compiled,
            compiled_bytes,
            collect_at_bytes: lua_bytes + GARBAGE_BYTES_MIN,
            cycles_left: 0,
            has_stale_cycle: false,
            call,
            converter,
        })
    }

    /// Does what would make the first call of [`Vm::new`] long.
    pub(super) fn preload() {
        LazyLock::force(&BUILTIN);
    }

    pub(super) fn compile(&mut self, sha: &Sha, source: &[u8]) -> std::result::Result<Function, Abort> {
        if let Some(function) = self.compiled.get(sha) {
            return Ok(function.clone());
        }
        // Comments before the first statement could set compiler options.
        let code = [b"do end ", &dialect::translate(Source::parse(source)?.code)[..]].concat();
        if sha_of(source) != *sha {
            return Err(wrong_digest());
        }
        let before = self.lua.used_memory();
        let chunk = super::checkpoints::compile(&self.lua, &code).set_name("=user_script");
        let function = chunk.set_environment(self.environment.clone()).into_function();
        let function = function
            .map_err(|error| Abort(format!("ERR Error compiling script (new function): {}", message_of(&error))))?;
        if self.compiled_bytes > COMPILED_BYTES_MAX {
            self.compiled.clear();
            self.compiled_bytes = 0;
        }
        self.compiled_bytes += self.lua.used_memory().saturating_sub(before);
        self.compiled.insert(*sha, function.clone());
        Ok(function)
    }

    /// Runs a script to its end, or until the budget is spent.
    pub(super) fn start(
        &mut self,
        (invocation, budget): (&Invocation<'_>, &mut Budget),
        commands: &mut dyn Commands,
        answer: &mut AnswerSink<'_>,
    ) -> std::result::Result<Outcome, Abort> {
        let sha = parse_sha(invocation.script.sha).ok_or_else(wrong_digest)?;
        let script = self.compile(&sha, invocation.script.source)?;
        self.sha = sha;
        self.protocol.set(Protocol::V2);
        let start = Start { script, invocation, budget: *budget };
        self.meter.set_spare_bytes(commands.spare_bytes());
        let result = self.prepare().and_then(|()| self.execute(Some(start), commands));
        let outcome = self.end_slice(result, answer, budget);
        if outcome == Ok(Outcome::Suspended) {
            // A long script would fill its memory with garbage. It has this interpreter to itself, and pays only for its own.
            self.lua.gc_restart();
            self.has_stale_cycle = true;
        }
        outcome
    }

    /// Runs the next slice of a suspended script.
    pub(super) fn resume(
        &mut self,
        commands: &mut dyn Commands,
        answer: &mut AnswerSink<'_>,
        budget: &mut Budget,
    ) -> std::result::Result<Outcome, Abort> {
        self.meter.resume(*budget);
        let result = self.execute(None, commands);
        let outcome = self.end_slice(result, answer, budget);
        match outcome {
            Ok(Outcome::Answered) => self.lua.gc_stop(),
            Ok(Outcome::Suspended) => {}
            Err(_) => self.abandon(),
        }
        outcome
    }

    /// Ends a suspended script.
    pub(super) fn abandon(&mut self) {
        // Lua's count of its memory lacks the buffer of a paused `cjson.encode`.
        (self.coroutine, self.collect_at_bytes) = (None, 0);
        self.lua.gc_stop();
    }

    /// Ends the memory limit of a script, which may leave no room to collect its garbage or to compile the next.
    pub(super) fn restore_memory_limit(&self) {
        self.lua.set_memory_limit(MEMORY_BYTES_MAX).expect("`Vm::new` could set it");
    }

    /// Decides, after a script, whether there is enough garbage for a collection.
    pub(super) fn plan_collection(&mut self) {
        let used_bytes = self.lua.used_memory();
        if used_bytes >= self.collect_at_bytes {
            // It counts once, or frequent scripts would keep the collection from ending.
            let has_stale_cycle = core::mem::take(&mut self.has_stale_cycle);
            let is_stale = has_stale_cycle || used_bytes >= self.collect_at_bytes + CLOGGING_BYTES;
            self.cycles_left = self.cycles_left.max(1 + u8::from(is_stale));
        }
    }

    pub(super) fn has_garbage(&self) -> bool {
        self.cycles_left > 0
    }

    /// Whether its garbage would leave a script noticeably less memory.
    pub(super) fn is_clogged(&self) -> bool {
        self.has_garbage() && self.lua.used_memory() >= self.collect_at_bytes + CLOGGING_BYTES
    }

    pub(super) fn collect_garbage(&mut self, budget: &mut Budget) {
        // With the heap full, even these calls could fail. The next script then fails for lack of memory, and they run again.
        let mut is_collected = self.forget.call::<()>(()).is_ok();
        while self.cycles_left > 0 {
            let step = raw::step_collector(&self.lua);
            is_collected &= step.is_ok();
            self.cycles_left -= u8::from(step.unwrap_or(true));
            if !budget.spend(COLLECTOR_STEPS) {
                break;
            }
        }
        self.lua.gc_stop();
        if self.cycles_left == 0 {
            let alive = self.lua.used_memory();
            let limit = (alive + alive.max(GARBAGE_BYTES_MIN)).min(3 * COMPILED_BYTES_MAX);
            (self.collect_at_bytes, self.has_stale_cycle) = (if is_collected { limit } else { 0 }, false);
        }
    }

    fn prepare(&mut self) -> Result<()> {
        match &self.coroutine {
            Some(coroutine) => coroutine.reset(self.run.clone())?,
            None => self.coroutine = Some(self.lua.create_thread(self.run.clone())?),
        }
        // Compiled scripts and the garbage of earlier ones are resident already.
        let limit = self.lua.used_memory() + self.meter.memory_bytes_max();
        self.lua.set_memory_limit(limit.min(MEMORY_BYTES_MAX)).map(drop)
    }

    /// Runs a slice. If the script ends, leaves its result or its error in the converter.
    fn execute(&mut self, start: Option<Start<'_>>, commands: &mut dyn Commands) -> Result<Outcome> {
        let Self { lua, coroutine, sha, meter, protocol, call, converter, .. } = self;
        let coroutine = coroutine.as_ref().expect("`prepare` has run");
        let (value, line): (Value, Option<i64>) = call.serve(commands, || {
            let Some(Start { script, invocation, budget }) = start else { return coroutine.resume(()) };
            let argument_bytes = encoded_bytes(invocation);
            let headroom = Headroom::try_new(lua, argument_bytes);
            let (keys, args) = (list_of(lua, &invocation.keys)?, list_of(lua, &invocation.args)?);
            drop(headroom);
            meter.begin(invocation.budget, budget, argument_bytes);
            coroutine.resume((&script, &keys, &args))
        })?;
        if meter.is_slice_over() && coroutine.is_resumable() {
            return Ok(Outcome::Suspended);
        }
        match line {
            None => converter.collect(&value, protocol.get(), meter)?,
            Some(line) => {
                let place = format!(" script: {}, on @user_script:{line}.", sha.escape_ascii());
                converter.collect_error(&[error_text(&value)?, place.into_bytes()].concat());
            }
        }
        Ok(Outcome::Answered)
    }

    fn end_slice(
        &mut self,
        result: Result<Outcome>,
        answer: &mut AnswerSink<'_>,
        budget: &mut Budget,
    ) -> std::result::Result<Outcome, Abort> {
        let outcome = match (self.meter.end(budget), result) {
            (Some(abort), _) => Err(abort),
            (None, Err(error)) if matches!(cause_of(&error), Error::MemoryError(_)) => Err(self.meter.out_of_memory()),
            (None, Err(error)) => Err(Abort(format!("ERR the script failed without effect: {}", message_of(&error)))),
            (None, Ok(outcome)) => Ok(outcome),
        };
        match outcome {
            Ok(Outcome::Answered) => self.converter.write(answer),
            Ok(Outcome::Suspended) => self.meter.suspend(),
            Err(_) => self.coroutine = None,
        }
        self.converter.clear();
        self.call.shrink();
        outcome
    }
}

/// Returns about how long the keys and arguments are in RESP.
fn encoded_bytes(invocation: &Invocation<'_>) -> usize {
    invocation.keys.iter().chain(&invocation.args).map(|item| item.len() + b"$0\r\n\r\n".len()).sum()
}

fn list_of(lua: &Lua, items: &[&[u8]]) -> Result<Table> {
    // mlua pushes a `str` directly, and takes a reference to any other string first.
    if items.iter().all(|item| item.is_ascii()) {
        lua.create_sequence_from(items.iter().map(|item| str::from_utf8(item).expect("it is ASCII")))
    } else {
        lua.create_sequence_from(items.iter().map(LuaString::wrap))
    }
}

/// Returns what a script sees of an error that it has caught.
fn caught(lua: &Lua, meter: &Meter, error: Value) -> Result<Value> {
    let is_out_of_memory = match &error {
        Value::Error(error) => matches!(cause_of(error), Error::MemoryError(_)),
        Value::String(text) => *text == "not enough memory",
        _ => false,
    };
    match error {
        _ if is_out_of_memory => Err(meter.abort(meter.out_of_memory())),
        Value::Error(error) => lua.create_string(message_of(&error)).map(Value::String),
        _ => Ok(error),
    }
}

fn error_text(error: &Value) -> Result<Vec<u8>> {
    Ok(match error {
        Value::Table(table) => match table.raw_get("err")? {
            Value::String(text) => text.as_bytes().to_vec(),
            _ => b"ERR unknown error".to_vec(),
        },
        Value::String(text) => [b"ERR ", &text.as_bytes()[..]].concat(),
        _ => format!("ERR {}", error.to_string()?).into_bytes(),
    })
}

fn cause_of(error: &Error) -> &Error {
    if let Error::CallbackError { cause, .. } = error { cause_of(cause) } else { error }
}

fn message_of(error: &Error) -> String {
    match cause_of(error) {
        Error::RuntimeError(message) | Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    }
}

fn wrong_digest() -> Abort {
    Abort("ERR the digest is not that of the script".to_owned())
}
