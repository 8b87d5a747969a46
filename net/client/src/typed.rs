//! The typed methods of the blocking and the Tokio client, which differ only in their receiver and in `async`.

use std::time::Duration;

use quorate_engine::machine::command::{Command, Flags, Op, push_item};
use quorate_engine::machine::custom::Call;
use quorate_engine::time::nanos;

use crate::Token;
use crate::blocking::{FieldList, RequestError, Value};
use crate::follow::{StreamCursor, split_positions};

macro_rules! typed_methods {
    ($client:ty, [$($mut:tt)?] $(, $async:tt, $await:tt)?) => {
        /// Typed methods for common commands.
        ///
        /// # Errors
        /// As `execute`.
        impl $client {
            /// Gives an input to the instance of `machine` under `key`, and returns its reply.
            pub $($async)? fn call(&$($mut)? self, key: &[u8], machine: &str, input: &[u8]) -> Result<Vec<u8>, RequestError> {
                self.optional(&Call::new(key, machine, input).command(&mut Vec::new()))$(.$await)??.ok_or(RequestError::Unexpected)
            }

            /// Queries the instance of `machine` under `key`, if there is one.
            pub $($async)? fn query(&$($mut)? self, key: &[u8], machine: &str, input: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
                self.optional(&Call::query(key, machine, input).command(&mut Vec::new()))$(.$await)?
            }

            /// As `query`, with a cursor for each output stream, in the order of their declaration. Following it gives exactly the
            /// events that the reply does not reflect.
            pub $($async)? fn query_with_cursors(
                &$($mut)? self,
                key: &[u8],
                machine: &str,
                input: &[u8],
            ) -> Result<Option<(Vec<u8>, Vec<StreamCursor>)>, RequestError> {
                let query = Call::query(key, machine, input).with_positions();
                match self.execute(&query.command(&mut Vec::new()))$(.$await)??.value {
                    Some(Value::Nil) => Ok(None),
                    value => value.and_then(split_positions).map(Some).ok_or(RequestError::Unexpected),
                }
            }

            /// Returns the string under `key`.
            pub $($async)? fn get(&$($mut)? self, key: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
                self.optional(&Command::new(Op::Get, key))$(.$await)?
            }

            /// Sets `key` to `value` and clears any expiry.
            pub $($async)? fn set(&$($mut)? self, key: &[u8], value: &[u8]) -> Result<Token, RequestError> {
                Ok(self.execute(&Command { value, ..Command::new(Op::Set, key) })$(.$await)??.token)
            }

            /// Sets `key` to `value`, to expire after `ttl`.
            pub $($async)? fn set_for(&$($mut)? self, key: &[u8], value: &[u8], ttl: Duration) -> Result<Token, RequestError> {
                let (flags, time) = (Flags::TTL, ttl_ns(ttl));
                Ok(self.execute(&Command { value, flags, time, ..Command::new(Op::Set, key) })$(.$await)??.token)
            }

            /// Sets `key` to `value` if it does not exist. Returns whether it did so.
            pub $($async)? fn set_if_absent(&$($mut)? self, key: &[u8], value: &[u8]) -> Result<bool, RequestError> {
                let command = Command { value, flags: Flags::IF_ABSENT, ..Command::new(Op::Set, key) };
                Ok(self.execute(&command)$(.$await)??.value != Some(Value::Nil))
            }

            /// Deletes keys of one slot. Returns how many there were.
            pub $($async)? fn del(&$($mut)? self, keys: &[&[u8]]) -> Result<i64, RequestError> {
                self.integer(&Command { value: &packed(keys), ..Command::new(Op::Delete, b"") })$(.$await)?
            }

            /// Counts how many of these keys of one slot exist, with repetition.
            pub $($async)? fn exists(&$($mut)? self, keys: &[&[u8]]) -> Result<i64, RequestError> {
                self.integer(&Command { value: &packed(keys), ..Command::new(Op::Exists, b"") })$(.$await)?
            }

            /// Adds `by` to the number under `key`, 0 if there is none. Returns the sum.
            pub $($async)? fn incr(&$($mut)? self, key: &[u8], by: i64) -> Result<i64, RequestError> {
                self.integer(&Command { number: by, ..Command::new(Op::Increment, key) })$(.$await)?
            }

            /// Makes `key` expire after `ttl`. Returns whether the key exists.
            pub $($async)? fn expire(&$($mut)? self, key: &[u8], ttl: Duration) -> Result<bool, RequestError> {
                let (flags, time) = (Flags::TTL, ttl_ns(ttl));
                Ok(self.integer(&Command { flags, time, ..Command::new(Op::Expire, key) })$(.$await)?? != 0)
            }

            /// Sets fields of the hash under `key`. Returns how many are new.
            pub $($async)? fn hset(&$($mut)? self, key: &[u8], fields: &[(&[u8], &[u8])]) -> Result<i64, RequestError> {
                let items: Vec<&[u8]> = fields.iter().flat_map(|(field, value)| [*field, *value]).collect();
                self.integer(&Command { value: &packed(&items), ..Command::new(Op::HashSet, key) })$(.$await)?
            }

            /// Returns a field of the hash under `key`.
            pub $($async)? fn hget(&$($mut)? self, key: &[u8], field: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
                self.optional(&Command { value: field, ..Command::new(Op::HashGet, key) })$(.$await)?
            }

            /// Deletes fields of the hash under `key`. Returns how many there were.
            pub $($async)? fn hdel(&$($mut)? self, key: &[u8], fields: &[&[u8]]) -> Result<i64, RequestError> {
                self.integer(&Command { value: &packed(fields), ..Command::new(Op::HashDelete, key) })$(.$await)?
            }

            /// Returns all fields and values of the hash under `key`.
            pub $($async)? fn hgetall(&$($mut)? self, key: &[u8]) -> Result<FieldList, RequestError> {
                let value = self.execute(&Command::new(Op::HashGetAll, key))$(.$await)??.value;
                let Some(Value::Map(pairs)) = value else { return Err(RequestError::Unexpected) };
                let bytes = |value| if let Value::Bulk(bytes) = value { Some(bytes) } else { None };
                let pairs = pairs.into_iter().map(|(field, value)| bytes(field).zip(bytes(value)));
                pairs.collect::<Option<_>>().ok_or(RequestError::Unexpected)
            }

            $($async)? fn optional(&$($mut)? self, command: &Command<'_>) -> Result<Option<Vec<u8>>, RequestError> {
                self.execute(command)$(.$await)??.into_optional()
            }

            $($async)? fn integer(&$($mut)? self, command: &Command<'_>) -> Result<i64, RequestError> {
                let value = self.execute(command)$(.$await)??.value;
                if let Some(Value::Int(number)) = value { Ok(number) } else { Err(RequestError::Unexpected) }
            }
        }
    };
}

typed_methods!(crate::blocking::Client, [mut]);
#[cfg(feature = "tokio")]
typed_methods!(crate::tokio::Client, [], async, await);

fn packed(items: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    items.iter().for_each(|item| push_item(&mut out, item));
    out
}

pub(crate) fn ttl_ns(ttl: Duration) -> i64 {
    i64::try_from(nanos(ttl)).unwrap_or(i64::MAX)
}
