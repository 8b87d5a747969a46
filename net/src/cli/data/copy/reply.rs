//! Takes RESP2 replies apart.

use redis::Value;

use super::fault::Fault;

pub(super) type Bytes = Vec<u8>;

pub(super) fn bytes(value: Value) -> Result<Bytes, Fault> {
    match value {
        Value::BulkString(bytes) => Ok(bytes),
        Value::SimpleString(text) => Ok(text.into_bytes()),
        _ => Err(unexpected()),
    }
}

pub(super) fn text(value: Value) -> Result<String, Fault> {
    Ok(String::from_utf8_lossy(&bytes(value)?).into_owned())
}

pub(super) fn integer(value: &Value) -> Result<i64, Fault> {
    if let Value::Int(number) = value { Ok(*number) } else { Err(unexpected()) }
}

pub(super) fn count(value: &Value) -> Result<usize, Fault> {
    usize::try_from(integer(value)?).map_err(|_| unexpected())
}

pub(super) fn list(value: Value) -> Result<Vec<Value>, Fault> {
    if let Value::Array(items) = value { Ok(items) } else { Err(unexpected()) }
}

pub(super) fn strings(value: Value) -> Result<Vec<Bytes>, Fault> {
    list(value)?.into_iter().map(bytes).collect()
}

/// Returns the first `N` items of an array.
pub(super) fn tuple<const N: usize>(value: Value) -> Result<[Value; N], Fault> {
    let mut items = list(value)?;
    items.truncate(N);
    items.try_into().map_err(|_| unexpected())
}

/// Returns the value after `name` among alternating names and values, or nil.
pub(super) fn field(pairs: &[Value], name: &str) -> Value {
    let is_named = |value: &Value| bytes(value.clone()).is_ok_and(|found| found == name.as_bytes());
    pairs.as_chunks::<2>().0.iter().find(|[key, _]| is_named(key)).map_or(Value::Nil, |[_, value]| value.clone())
}

/// Returns the next cursor, unless the scan is complete, and the names.
pub(super) fn page(value: Value) -> Result<(Option<Bytes>, Vec<Bytes>), Fault> {
    let [cursor, names] = tuple(value)?;
    Ok((Some(bytes(cursor)?).filter(|cursor| cursor != b"0"), strings(names)?))
}

pub(super) fn unexpected() -> Fault {
    Fault::Fatal("a reply has an unexpected form; check that both URLs name Redis-compatible servers".to_owned())
}
