//! `ACL` and its subcommands, as far as they concern this node or the user `default`.

use super::hello::DEFAULT_USER;
use super::{AclLogRecord, Call, Password, Reply, parse_integer};
use crate::table::Categories;
use crate::{Args, Encoder, ReplyBuffer};

pub(crate) fn who_am_i(Call { session, out, .. }: Call<'_, '_>) {
    out.bulk(session.user().map_or(DEFAULT_USER, str::as_bytes));
}

pub(crate) fn list(Call { session, view, out, outcome, .. }: Call<'_, '_>) {
    if view.has_users() {
        *outcome = None;
        return;
    }
    out.array(1);
    out.text(&described(view.password(), session.user()));
}

/// `ACL CAT [category]`.
pub(crate) fn categories(Call { session, args, out, .. }: Call<'_, '_>) {
    if args.len() > 3 {
        return out.error("ERR wrong number of arguments for 'acl|cat' command");
    }
    let Some(name) = args.get(2) else {
        out.array(Categories::all_names().len());
        return Categories::all_names().for_each(|name| out.text(name));
    };
    let Some(category) = Categories::named(name) else {
        return out.error_bytes(&[b"ERR Unknown category '", name, b"'"]);
    };
    let members = || session.catalog.all().filter(|spec| spec.categories.contains(category));
    out.array(members().count());
    members().for_each(|spec| out.text(spec.name));
}

/// Returns the digest of the default user's password, unless `reader` is another user: nodes prove their membership with it.
fn shown_digest(password: Option<Password>, reader: Option<&str>) -> Option<String> {
    password.filter(|_| reader.is_none()).map(|password| password.to_hex())
}

/// Returns the `ACL LIST` line of the default user, for `reader`.
pub fn described(password: Option<Password>, reader: Option<&str>) -> String {
    let flag = if password.is_none() { " nopass" } else { "" };
    let digest = shown_digest(password, reader).map_or_else(String::new, |digest| format!(" #{digest}"));
    format!("user default on{flag} sanitize-payload{digest} ~* &* +@all")
}

/// `ACL GETUSER username`.
pub(crate) fn user(Call { session, args, view, out, outcome, .. }: Call<'_, '_>) {
    if &args[2] != DEFAULT_USER && view.has_users() {
        *outcome = None;
        return;
    } else if &args[2] != DEFAULT_USER {
        return out.null();
    }
    let password = view.password();
    let flags: &[&str] =
        if password.is_none() { &["on", "nopass", "sanitize-payload"] } else { &["on", "sanitize-payload"] };
    write_user(flags, shown_digest(password, session.user()).as_slice(), ["~*", "&*", "+@all"], out);
}

/// Writes the reply to `ACL GETUSER`.
pub fn write_user<B: ReplyBuffer + ?Sized>(
    flags: &[&str],
    passwords: &[String],
    [keys, channels, commands]: [&str; 3],
    out: &mut Encoder<'_, B>,
) {
    out.map(6);
    out.text("flags");
    out.set(flags.len());
    flags.iter().for_each(|flag| out.text(flag));
    out.text("passwords");
    out.array(passwords.len());
    passwords.iter().for_each(|digest| out.text(digest));
    for (field, rule) in [("commands", commands), ("keys", keys), ("channels", channels)] {
        out.text(field);
        out.text(rule);
    }
    out.text("selectors");
    out.array(0);
}

/// Returns as much of a rule as an error may quote: none of a password or its hash.
pub fn shown_rule(rule: &[u8]) -> &[u8] {
    let is_secret = matches!(rule, [b'>' | b'<' | b'!' | b'#', ..]);
    &rule[..if is_secret { 1 } else { rule.len().min(RULE_BYTES_SHOWN) }]
}

/// `ACL SETUSER username [rule ...]`. Only the password of the default user can change; its other rules are accepted only
/// if they have no effect. A change concerns the whole cluster, so it is forwarded.
pub(crate) fn set_user(Call { args, view, out, outcome, .. }: Call<'_, '_>) {
    if &args[2] != DEFAULT_USER && view.has_users() {
        *outcome = None;
    } else if &args[2] != DEFAULT_USER {
        out.error("ERR only the user 'default' exists so far");
    } else if let Some(rule) = args.skip(3).iter().find(|rule| change_for(rule).is_none()) {
        out.error_bytes(&[
            b"ERR Error in ACL SETUSER modifier '",
            shown_rule(rule),
            b"': Syntax error, or not supported: only the password of the default user can change; to lock it, set one that nobody else knows",
        ]);
    } else if args.skip(3).iter().all(|rule| matches!(change_for(rule), Some(Change::Nothing))) {
        out.ok();
    } else {
        *outcome = None;
    }
}

/// Returns the password that the rules of a forwarded `ACL SETUSER default` leave.
#[must_use]
pub fn default_password(rules: Args<'_>) -> Option<Password> {
    rules.iter().filter_map(change_for).fold(None, |password, change| match change {
        Change::Nothing => password,
        Change::Password(new) => Some(new),
        Change::NoPassword => None,
    })
}

enum Change {
    Nothing,
    Password(Password),
    NoPassword,
}

fn change_for(rule: &[u8]) -> Option<Change> {
    match rule {
        [b'>', text @ ..] => Some(Change::Password(Password::new(text))),
        [b'#', hex @ ..] => Password::from_hex(hex).map(Change::Password),
        b"nopass" => Some(Change::NoPassword),
        b"on" | b"~*" | b"allkeys" | b"&*" | b"allchannels" | b"+@all" | b"allcommands" | b"sanitize-payload" => {
            Some(Change::Nothing)
        }
        _ => None,
    }
}

/// `ACL LOG [count | RESET]`.
pub(crate) fn log(Call { args, view, out, .. }: Call<'_, '_>) {
    let count = match args.get(2) {
        _ if args.len() > 3 => return out.error("ERR wrong number of arguments for 'acl|log' command"),
        None => LOG_ENTRIES_SHOWN,
        Some(word) if word.eq_ignore_ascii_case(b"RESET") => {
            view.forget_denials();
            return out.ok();
        }
        Some(number) => match parse_integer(number) {
            Some(count) => usize::try_from(count).unwrap_or(0),
            None => return out.error("ERR value is not an integer or out of range"),
        },
    };
    let now_us = view.now_us();
    let entries = view.denials(count);
    out.array(entries.len());
    entries.iter().for_each(|entry| write_entry(entry, now_us, out));
}

/// Redis has `count` first. Here it follows the fields that earlier releases had, so that those keep their positions.
fn write_entry(record: &AclLogRecord, now_us: u64, out: &mut Reply<'_>) {
    let entry = &record.latest;
    let age_ms = now_us.saturating_sub(entry.at_us) / 1000;
    out.map(10);
    for (field, value) in [
        ("reason", entry.reason.as_bytes()),
        ("context", record.context.as_bytes()),
        ("object", &record.object),
        ("username", entry.username.as_bytes()),
    ] {
        out.text(field);
        out.bulk(value);
    }
    out.text("age-seconds");
    // Milliseconds since a refusal are far below 2^53, where doubles are exact.
    out.double(u32::try_from(age_ms).map_or(f64::INFINITY, f64::from) / 1000.0);
    out.text("client-info");
    out.text(&entry.client);
    for (field, number) in [
        ("timestamp-created", record.created_us / 1000),
        ("timestamp-last-updated", entry.at_us / 1000),
        ("entry-id", record.id),
        ("count", record.count),
    ] {
        out.text(field);
        out.count(number);
    }
}

/// Entries of `ACL LOG` without a count.
const LOG_ENTRIES_SHOWN: usize = 10;

/// Bytes of a wrong rule that are shown.
const RULE_BYTES_SHOWN: usize = 128;
