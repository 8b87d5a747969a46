//! Where a call names its [user](crate::machine::caller): in the item with the machine's name, behind [`SEPARATOR`].

use super::catalog::split_name;
use super::command::is_call;
use crate::machine::command::Command;
use crate::machine::keys::precopy::{push_item_with, split_item};

/// No UTF-8 text contains it.
const SEPARATOR: u8 = 0xff;

/// Splits the arguments of a call into machine, user and input.
pub(super) fn split(arguments: &[u8]) -> Option<(&[u8], Option<&str>, &[u8])> {
    let (names, input) = split_item(arguments)?;
    let Some(at) = names.iter().position(|byte| *byte == SEPARATOR) else { return Some((names, None, input)) };
    Some((&names[..at], Some(str::from_utf8(&names[at + 1..]).ok()?), input))
}

/// As [`split`], if the name of the machine is valid.
#[inline]
pub(super) fn split_valid(arguments: &[u8]) -> Option<(&[u8], Option<&str>, &[u8])> {
    let (names, input) = split_item(arguments)?;
    match split_name(names)? {
        (machine, []) => Some((machine, None, input)),
        (machine, [SEPARATOR, user @ ..]) => Some((machine, Some(str::from_utf8(user).ok()?), input)),
        _ => None,
    }
}

#[inline]
pub(in crate::machine) fn user_of<'a>(command: &Command<'a>) -> Option<&'a str> {
    if is_call(command) { user_in(command.arguments()) } else { None }
}

/// Returns the user in the arguments of a call. Most have none, and are asked each time that they are described.
#[inline]
pub(super) fn user_in(arguments: &[u8]) -> Option<&str> {
    let (names, _) = split_item(arguments)?;
    let at = names.iter().position(|byte| *byte == SEPARATOR)?;
    str::from_utf8(&names[at + 1..]).ok()
}

/// Returns the value of a call as sent by `user`; `None` for any other command.
pub(in crate::machine) fn value_for(command: &Command<'_>, user: Option<&str>) -> Option<Vec<u8>> {
    let (machine, _, input) = is_call(command).then(|| command.arguments()).and_then(split)?;
    let mut value = Vec::with_capacity(command.value.len() + user.map_or(0, |user| 1 + user.len()));
    push_item_with(&mut value, |arguments| {
        push_item_with(arguments, |names| {
            names.extend_from_slice(machine);
            if let Some(user) = user {
                names.push(SEPARATOR);
                names.extend_from_slice(user.as_bytes());
            }
        });
        arguments.extend_from_slice(input);
    });
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::push_item;

    #[test]
    fn only_a_valid_name_and_user_are_split() {
        let valid: [&[u8]; 4] = [b"aZ0-_.", b"book\xffalice", b"book\xff", &[b'a'; 64]];
        let invalid: [&[u8]; 6] = [b"", b"\xffalice", b"a b", b"a\x80\xffalice", b"book\xff\xff", &[b'a'; 65]];
        for names in valid.into_iter().chain(invalid) {
            let mut arguments = Vec::new();
            push_item(&mut arguments, names);
            arguments.extend_from_slice(b"input");
            let expected = valid.contains(&names).then(|| split(&arguments).unwrap());
            assert_eq!(split_valid(&arguments), expected, "{}", names.escape_ascii());
        }
    }
}
