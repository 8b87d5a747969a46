//! An interpreter, with its compiled scripts. It runs one script at a time, on a coroutine that it reuses.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::chunk::Compiler;
use mlua::{Error, Function, Lua, LuaOptions, LuaString, Result, StdLib, Table, Thread, Value, VmState};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::extension::evaluation::{Abort, Invocation};
use quorate_resp::Protocol;
use quorate_resp::script_cache::{Sha, parse_sha, sha_of};

use super::budget::{Budget, out_of_memory};
use super::call::Call;
use super::headroom::Headroom;
use super::result::Converter;
use super::{Commands, MEMORY_BYTES_MAX, Source, dialect, libraries};

/// Memory of compiled scripts at which all are dropped, to be compiled again when they are used.
const COMPILED_BYTES_MAX: usize = 8 << 20;
/// Garbage that is worth a collection, unless more than this is alive.
const GARBAGE_BYTES_MIN: usize = 1 << 20;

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
    budget: Rc<Budget>,
    /// Set by `redis.setresp`.
    protocol: Rc<Cell<Protocol>>,
    compiled: BTreeMap<Sha, Function>,
    compiled_bytes: usize,
    collect_at_bytes: usize,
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
    is_sliced: bool,
}

impl Vm {
    pub(super) fn new() -> Result<Self> {
        // Otherwise mlua replaces `pcall` by one that cannot yield. Converting the argument of `caught` resumes a panic.
        let options = LuaOptions::new().catch_rust_panics(true);
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::DEBUG, options)?;
        // Higher levels inline functions and assume that built-in ones are not replaced.
        lua.set_compiler(Compiler::new().set_optimization_level(1).set_debug_level(1));
        let (budget, protocol) = (Rc::new(Budget::default()), Rc::default());
        let [for_errors, for_natives, for_steps] = [(); 3].map(|()| Rc::clone(&budget));
        // Scripts cannot reach these globals, so the functions below may use Luau's fast calls.
        lua.globals().set_safeenv(true);
        let reserve = lua.create_function(move |_, work| for_natives.reserve(work))?;
        let standard = lua.load(include_str!("standard.lua")).set_name("=builtin");
        let (standard, generator): (Table, Table) = standard.call((reserve, Value::NULL))?;
        let prelude = (
            standard,
            generator,
            libraries::create(&lua, &budget, &protocol)?,
            lua.create_function(move |lua, error| caught(lua, &for_errors, error))?,
            Call::create_function(&lua, Rc::clone(&budget), Rc::clone(&protocol))?,
        );
        let (environment, run, forget) = lua.load(include_str!("prelude.lua")).set_name("=builtin").call(prelude)?;
        let converter = Converter::new(&lua)?;
        // Within a native function or a metamethod, mlua ignores the yield.
        lua.set_interrupt(move |_| {
            for_steps.step().map(|()| if for_steps.is_slice_over() { VmState::Yield } else { VmState::Continue })
        });
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        lua.gc_stop();
        let (compiled, compiled_bytes, collect_at_bytes, call) = Default::default();
        Ok(Self {
            lua,
            environment,
            run,
            forget,
            coroutine: None,
            sha: [0; 40],
            budget,
            protocol,
            compiled,
            compiled_bytes,
            collect_at_bytes,
            call,
            converter,
        })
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

    /// Runs a script to its end, or for one slice if it `is_sliced`.
    pub(super) fn start(
        &mut self,
        (invocation, is_sliced): (&Invocation<'_>, bool),
        commands: &mut dyn Commands,
        answer: &mut AnswerSink<'_>,
    ) -> std::result::Result<Outcome, Abort> {
        let sha = parse_sha(invocation.script.sha).ok_or_else(wrong_digest)?;
        let script = self.compile(&sha, invocation.script.source)?;
        self.sha = sha;
        self.protocol.set(Protocol::V2);
        let start = Start { script, invocation, is_sliced };
        let result = self.prepare().and_then(|()| self.execute(Some(start), commands));
        let outcome = self.end_slice(result, answer);
        if outcome == Ok(Outcome::Suspended) {
            // A long script would fill its memory with garbage. It has this interpreter to itself, and pays only for its own.
            self.lua.gc_restart();
        }
        outcome
    }

    /// Runs the next slice of a suspended script.
    pub(super) fn resume(
        &mut self,
        commands: &mut dyn Commands,
        answer: &mut AnswerSink<'_>,
    ) -> std::result::Result<Outcome, Abort> {
        self.budget.resume();
        let result = self.execute(None, commands);
        let outcome = self.end_slice(result, answer);
        if outcome != Ok(Outcome::Suspended) {
            self.lua.gc_stop();
        }
        outcome
    }

    pub(super) fn collect_garbage(&mut self) {
        if self.lua.used_memory() < self.collect_at_bytes {
            return;
        }
        // With the heap full, even these could fail. The next script then fails for lack of memory, and they run again.
        let is_collected = self.forget.call::<()>(()).is_ok() & self.lua.gc_collect().is_ok();
        self.lua.gc_stop();
        let alive = self.lua.used_memory();
        let limit = (alive + alive.max(GARBAGE_BYTES_MIN)).min(3 * COMPILED_BYTES_MAX);
        self.collect_at_bytes = if is_collected { limit } else { 0 };
    }

    fn prepare(&mut self) -> Result<()> {
        match &self.coroutine {
            Some(coroutine) => coroutine.reset(self.run.clone())?,
            None => self.coroutine = Some(self.lua.create_thread(self.run.clone())?),
        }
        Ok(())
    }

    /// Runs a slice. If the script ends, leaves its result or its error in the converter.
    fn execute(&mut self, start: Option<Start<'_>>, commands: &mut dyn Commands) -> Result<Outcome> {
        let Self { lua, coroutine, sha, budget, protocol, call, converter, .. } = self;
        let coroutine = coroutine.as_ref().expect("`prepare` has run");
        let (value, line): (Value, Option<i64>) = call.serve(commands, || {
            let Some(Start { script, invocation, is_sliced }) = start else { return coroutine.resume(()) };
            let headroom = Headroom::try_new(lua, encoded_bytes(invocation));
            let (keys, args) = (list_of(lua, &invocation.keys)?, list_of(lua, &invocation.args)?);
            drop(headroom);
            budget.begin(invocation.budget, is_sliced);
            coroutine.resume((&script, &keys, &args))
        })?;
        if budget.is_slice_over() && coroutine.is_resumable() {
            return Ok(Outcome::Suspended);
        }
        match line {
            None => converter.collect(&value, protocol.get(), budget)?,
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
    ) -> std::result::Result<Outcome, Abort> {
        let outcome = match (self.budget.end(), result) {
            (Some(abort), _) => Err(abort),
            (None, Err(error)) if matches!(cause_of(&error), Error::MemoryError(_)) => Err(out_of_memory()),
            (None, Err(error)) => Err(Abort(format!("ERR the script failed without effect: {}", message_of(&error)))),
            (None, Ok(outcome)) => Ok(outcome),
        };
        match outcome {
            Ok(Outcome::Answered) => self.converter.write(answer),
            Ok(Outcome::Suspended) => self.budget.suspend(),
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
fn caught(lua: &Lua, budget: &Budget, error: Value) -> Result<Value> {
    let is_out_of_memory = match &error {
        Value::Error(error) => matches!(cause_of(error), Error::MemoryError(_)),
        Value::String(text) => *text == "not enough memory",
        _ => false,
    };
    match error {
        _ if is_out_of_memory => Err(budget.abort(out_of_memory())),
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
