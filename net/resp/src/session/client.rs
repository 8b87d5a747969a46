//! `CLIENT` and its subcommands.

use std::collections::BTreeSet;

use thiserror::Error;

use super::client_filter::{Filter, FilterError};
use super::view::Pause;
use super::{Call, Outcome, Reply, SYNTAX_ERROR, parse_integer};
use crate::Protocol;

pub(crate) fn name(Call { session, out, .. }: Call<'_, '_>) {
    if session.record.name.is_empty() { out.null() } else { out.text(&session.record.name) }
}

pub(crate) fn info(Call { session, row, view, out, .. }: Call<'_, '_>) {
    out.verbatim(&format!("{}\n", session.line(row.name, view.now_us())));
}

/// Validates a client or library name. An empty one clears the name.
pub(super) fn checked_name(name: &[u8]) -> Result<String, NameError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(NameError::TooLong);
    }
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err(NameError::Characters);
    }
    String::from_utf8(name.to_vec()).map_err(|_| NameError::Characters)
}

/// What is wrong with such a name.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(super) enum NameError {
    #[error("cannot contain spaces, newlines or special characters.")]
    Characters,
    #[error("cannot be longer than {NAME_BYTES_MAX} bytes.")]
    TooLong,
}

impl NameError {
    /// Writes the error; `what` is the subject of the sentence.
    pub(super) fn write(self, what: &str, out: &mut Reply<'_>) {
        out.error_args(format_args!("ERR {what} {self}"));
    }
}

pub(crate) fn set_name(Call { session, args, view, out, .. }: Call<'_, '_>) {
    match checked_name(&args[2]) {
        Ok(name) => {
            session.record.name = name;
            view.record_client(&session.record);
            out.ok();
        }
        Err(error) => error.write("Client names", out),
    }
}

/// `CLIENT SETINFO LIB-NAME name | LIB-VER version`.
pub(crate) fn set_info(Call { session, args, view, out, .. }: Call<'_, '_>) {
    let attribute = args[2].to_ascii_lowercase();
    let field = match attribute.as_slice() {
        b"lib-name" => &mut session.record.library_name,
        b"lib-ver" => &mut session.record.library_version,
        _ => return out.error_bytes(&[b"ERR Unrecognized option '", &args[2], b"'"]),
    };
    match checked_name(&args[3]) {
        Ok(value) => {
            *field = value;
            view.record_client(&session.record);
            out.ok();
        }
        Err(error) => error.write(&String::from_utf8_lossy(&attribute), out),
    }
}

/// `CLIENT LIST [filter value ...]`.
pub(crate) fn list(Call { session, args, view, out, .. }: Call<'_, '_>) {
    let filter = match Filter::read(args, view) {
        Ok(filter) => filter,
        Err(FilterError::Id) => return out.error("ERR Invalid client ID"),
        Err(error) => return error.write(out),
    };
    let (now_us, mut text) = (view.now_us(), String::new());
    let skipped = (filter.skips_caller == Some(true)).then_some(session.record.id);
    view.visit_clients(&mut |record| {
        if Some(record.id) != skipped && filter.matches(record, view) {
            let user = view.user_of(record.id);
            let state =
                (record.flags(view.is_blocked(record.id)), view.database_of(record.id), view.command_of(record.id));
            text.push_str(&format!("{}\n", record.line(user.as_deref(), state, now_us)));
        }
    });
    out.verbatim(&text);
}

/// `CLIENT KILL address` answers OK; `CLIENT KILL filter value ...` answers how many.
pub(crate) fn kill(Call { session, args, view, out, outcome, .. }: Call<'_, '_>) {
    let is_old_form = args.len() == 3;
    let filter = match if is_old_form { Ok(Filter::of_address(&args[2])) } else { Filter::read(args, view) } {
        Ok(filter) => filter,
        Err(error) => return error.write(out),
    };
    let is_me_meant = filter.skips_caller == Some(false) && filter.matches(&session.record, view);
    let (mut ids, clients) = (BTreeSet::new(), &*view);
    clients.visit_clients(&mut |record| ids.extend(filter.matches(record, clients).then_some(record.id)));
    let count = view.close_clients(session.record.id, &|record| ids.contains(&record.id)) + usize::from(is_me_meant);
    match (is_old_form, count) {
        (true, 0) => out.error("ERR No such client"),
        (true, _) => out.ok(),
        (false, _) => out.count(count as u64),
    }
    if is_me_meant {
        *outcome = Some(Outcome::Close);
    }
}

/// `CLIENT META ON|OFF`: whether replies include their log position.
pub(crate) fn meta(Call { session, args, view, out, .. }: Call<'_, '_>) {
    let is_wanted = match args[2].to_ascii_lowercase().as_slice() {
        b"on" if session.protocol() == Protocol::V2 => {
            return out.error("ERR CLIENT META requires RESP3; send HELLO 3 first");
        }
        b"on" => true,
        b"off" => false,
        _ => return out.error(SYNTAX_ERROR),
    };
    session.record.has_meta = is_wanted;
    view.record_client(&session.record);
    out.ok();
}

/// Accepts `ON` or `OFF` for an option that has no effect here.
pub(crate) fn switch(Call { args, out, .. }: Call<'_, '_>) {
    if args[2].eq_ignore_ascii_case(b"on") || args[2].eq_ignore_ascii_case(b"off") {
        out.ok();
    } else {
        out.error(SYNTAX_ERROR);
    }
}

/// `CLIENT PAUSE timeout [WRITE|ALL]`.
pub(crate) fn pause(Call { args, view, out, .. }: Call<'_, '_>) {
    let is_writes_only = match args.get(3) {
        _ if args.len() > 4 => return out.error(SYNTAX_ERROR),
        None => false,
        Some(mode) if mode.eq_ignore_ascii_case(b"ALL") => false,
        Some(mode) if mode.eq_ignore_ascii_case(b"WRITE") => true,
        Some(_) => return out.error("ERR CLIENT PAUSE mode must be WRITE or ALL"),
    };
    let Some(timeout_ms) = parse_integer(&args[2]) else {
        return out.error("ERR timeout is not an integer or out of range");
    };
    let Ok(timeout_ms) = u64::try_from(timeout_ms) else {
        return out.error("ERR timeout is negative");
    };
    let until_us = view.now_us().saturating_add(timeout_ms.saturating_mul(1000));
    view.pause(Pause { until_us, is_writes_only });
    out.ok();
}

pub(crate) fn unpause(Call { view, out, .. }: Call<'_, '_>) {
    view.unpause();
    out.ok();
}

/// Longer than any name seen in the field.
const NAME_BYTES_MAX: usize = 512;
