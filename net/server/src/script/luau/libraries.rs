//! The libraries that Redis gives to scripts. `prelude.lua` adds `redis.call` and `redis.pcall`.

mod bit;
mod json;
mod msgpack;
mod structs;

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Error, FromLua, FromLuaMulti, IntoLuaMulti, Lua, LuaString, Result, Table, Value, Variadic};
use quorate_resp::Protocol;
use quorate_resp::script_cache::sha_of;
use quorate_resp::session::REDIS_VERSION;

use super::meter::Meter;
use super::number;
use super::reply::tagged;

/// The most values that a function returns, as for `unpack`.
const RESULTS_MAX: usize = 8000;
const LOGGED_BYTES_MAX: usize = 1024;

/// Returns the libraries by name.
pub(super) fn create(lua: &Lua, meter: &Rc<Meter>, protocol: &Rc<Cell<Protocol>>) -> Result<Table> {
    let library = || lua.create_table().map(|table| Library { lua, meter, table });
    let [redis, bit, json, msgpack, structs] = [library()?, library()?, library()?, library()?, library()?];
    add_redis(&redis, Rc::clone(protocol))?;
    bit::add(&bit)?;
    json::add(&json)?;
    msgpack::add(&msgpack)?;
    structs::add(&structs)?;
    let all = [("redis", redis), ("bit", bit), ("cjson", json), ("cmsgpack", msgpack), ("struct", structs)];
    lua.create_table_from(all.map(|(name, library)| (name, library.table)))
}

/// A table that is being filled with functions.
struct Library<'a> {
    lua: &'a Lua,
    meter: &'a Rc<Meter>,
    table: Table,
}

impl Library<'_> {
    fn add<A: FromLuaMulti, R: IntoLuaMulti>(
        &self,
        name: &str,
        function: impl Fn(&Lua, &Meter, A) -> Result<R> + 'static,
    ) -> Result<()> {
        let meter = Rc::clone(self.meter);
        self.table.raw_set(name, self.lua.create_function(move |lua, args| function(lua, &meter, args))?)
    }
}

/// An argument that is a string, or a number in the format of Lua 5.1.
struct Text(LuaString);

impl FromLua for Text {
    fn from_lua(value: Value, lua: &Lua) -> Result<Self> {
        match number::of(&value).filter(|number| number.is_finite()) {
            Some(number) => {
                let mut text = Vec::new();
                number::write_rounded(number, &mut text);
                lua.create_string(text).map(Self)
            }
            None => LuaString::from_lua(value, lua).map(Self),
        }
    }
}

fn add_redis(redis: &Library<'_>, protocol: Rc<Cell<Protocol>>) -> Result<()> {
    let levels = [("LOG_DEBUG", 0), ("LOG_VERBOSE", 1), ("LOG_NOTICE", 2), ("LOG_WARNING", 3)];
    let modes = [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_SLAVE", 2), ("REPL_REPLICA", 2), ("REPL_ALL", 3)];
    levels.into_iter().chain(modes).try_for_each(|(name, value)| redis.table.raw_set(name, value))?;
    redis.table.raw_set("REDIS_VERSION", REDIS_VERSION)?;
    let version = REDIS_VERSION.split('.').flat_map(str::parse::<u32>).fold(0, |version, part| version << 8 | part);
    redis.table.raw_set("REDIS_VERSION_NUM", version)?;
    redis.add("status_reply", |lua, _, text: Value| match text {
        Value::String(text) => tagged(lua, "ok", text),
        _ => tagged(lua, "err", WRONG_ARGUMENTS),
    })?;
    redis.add("error_reply", |lua, _, text: Value| {
        let Value::String(text) = text else { return tagged(lua, "err", WRONG_ARGUMENTS) };
        let text = text.as_bytes();
        let text = text.strip_prefix(b"-").unwrap_or(&text);
        let code: &[u8] = if text.contains(&b' ') { b"" } else { b"ERR " };
        tagged(lua, "err", lua.create_string([code, text].concat())?)
    })?;
    redis.add("sha1hex", |lua, meter, Text(text): Text| {
        reserve_bytes(meter, &text.as_bytes())?;
        lua.create_string(sha_of(&text.as_bytes()))
    })?;
    redis.add("setresp", move |_, _, version: i64| {
        let known = [Protocol::V2, Protocol::V3].into_iter().find(|known| known.number() == version);
        known.map(|known| protocol.set(known)).ok_or_else(|| Error::runtime("RESP version must be 2 or 3."))
    })?;
    redis.add("log", |_, _, (level, words): (f64, Variadic<Value>)| log(level, &words))?;
    // Effects are always replicated, to all replicas.
    redis.add("replicate_commands", |_, _, ()| Ok(true))?;
    redis.add("set_repl", |_, _, mode: i64| match mode {
        0..=3 => Ok(()),
        _ => Err(Error::runtime("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")),
    })
}

const WRONG_ARGUMENTS: &str = "ERR wrong number or type of arguments";

/// Logs at debug level whatever the script asks for, since any client could flood the log otherwise.
fn log(level: f64, words: &[Value]) -> Result<()> {
    if words.is_empty() {
        return Err(Error::runtime("redis.log() requires two arguments or more."));
    } else if !(0.0..=3.0).contains(&level) {
        return Err(Error::runtime("Invalid debug level."));
    }
    let mut text = Vec::new();
    for word in words {
        match (word, number::of(word)) {
            (Value::String(word), _) => text.extend(word.as_bytes().iter().take(LOGGED_BYTES_MAX)),
            (_, Some(number)) => number::write_shortest(number, &mut text),
            _ => continue,
        }
        text.push(b' ');
        text.truncate(LOGGED_BYTES_MAX);
    }
    tracing::debug!(target: "quorate_server::script::libraries", level, text = %text.trim_ascii_end().escape_ascii(), "a script has logged");
    Ok(())
}

/// Admits a function that looks at each byte of `text`.
fn reserve_bytes(meter: &Meter, text: &[u8]) -> Result<()> {
    if text.len() < 1 << 16 { Ok(()) } else { meter.reserve(8.0 * text.len() as f64) }
}

/// Limits the output of an encoder, which is outside Lua's heap.
fn check_output(meter: &Meter, out: &[u8]) -> Result<()> {
    if out.len() > meter.memory_bytes_max() / 2 { Err(meter.abort(meter.out_of_memory())) } else { Ok(()) }
}

/// Returns the number of keys and the largest one, if all are positive integers.
fn array_shape(table: &Table, meter: &Meter) -> Result<Option<(usize, usize)>> {
    let (mut count, mut last) = (0, 0);
    for pair in table.pairs::<Value, Value>() {
        meter.step()?;
        let index = number::of(&pair?.0).and_then(number::exact).and_then(|index| usize::try_from(index).ok());
        let Some(index @ 1..) = index else { return Ok(None) };
        (count, last) = (count + 1, last.max(index));
    }
    Ok(Some((count, last)))
}
