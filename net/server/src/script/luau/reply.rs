//! Converts the RESP reply of a command into a Lua value, by Redis's rules.

use mlua::{Error, IntoLua, Lua, Result, Table, Value};
use quorate_engine::machine::strings::parse_integer;

use super::meter::Meter;

/// A cursor over a reply of this node's own encoder.
pub(super) struct Reader<'a> {
    pub(super) lua: &'a Lua,
    pub(super) meter: &'a Meter,
    pub(super) rest: &'a [u8],
}

impl Reader<'_> {
    pub(super) fn value(&mut self) -> Result<Value> {
        self.meter.step()?;
        let end = self.rest.iter().position(|byte| *byte == b'\r').ok_or_else(malformed)?;
        let (&kind, line) = self.rest[..end].split_first().ok_or_else(malformed)?;
        self.rest = self.rest.get(end + 2..).ok_or_else(malformed)?;
        let lua = self.lua;
        match kind {
            b'+' => tagged(lua, "ok", lua.create_string(line)?),
            b'-' => tagged(lua, "err", lua.create_string(line)?),
            b':' => parse_integer(line).map_or_else(|| parse(line), |whole| Ok(whole as f64)).map(Value::Number),
            b',' => tagged(lua, "double", parse(line)?),
            b'#' => Ok(Value::Boolean(line == b"t")),
            b'_' => Ok(Value::Nil),
            b'$' | b'*' if line == b"-1" => Ok(Value::Boolean(false)),
            b'$' => {
                let (bytes, rest) = self.rest.split_at_checked(parse_len(line)?).ok_or_else(malformed)?;
                self.rest = rest.get(2..).ok_or_else(malformed)?;
                lua.create_string(bytes).map(Value::String)
            }
            b'*' => {
                let len = parse_len(line)?;
                let table = lua.create_table_with_capacity(len, 0)?;
                (1..=len).try_for_each(|index| table.raw_seti(index, self.value()?))?;
                Ok(Value::Table(table))
            }
            b'%' => tagged(lua, "map", self.keyed(parse_len(line)?, Self::value)?),
            b'~' => tagged(lua, "set", self.keyed(parse_len(line)?, |_| Ok(Value::Boolean(true)))?),
            _ => Err(malformed()),
        }
    }

    fn keyed(&mut self, len: usize, value: fn(&mut Self) -> Result<Value>) -> Result<Table> {
        let table = self.lua.create_table_with_capacity(0, len)?;
        (0..len).try_for_each(|_| table.raw_set(self.value()?, value(self)?))?;
        Ok(table)
    }
}

/// Returns a table with one field.
pub(super) fn tagged(lua: &Lua, name: &str, value: impl IntoLua) -> Result<Value> {
    lua.create_table_from([(name, value)]).map(Value::Table)
}

fn parse_len(line: &[u8]) -> Result<usize> {
    parse_integer(line).and_then(|len| usize::try_from(len).ok()).ok_or_else(malformed)
}

fn parse(line: &[u8]) -> Result<f64> {
    str::from_utf8(line).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

fn malformed() -> Error {
    Error::runtime("the reply of this command cannot be converted")
}
