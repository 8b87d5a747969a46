//! Our command table against the published schemas of the public commands.
//!
//! Clients rely on arity, key positions, flags and categories, so these must match, apart from the listed exceptions.
//! Every public command is either implemented or refused by name with advice.
//!
//! The schemas are read from `QUORATE_CASES`, or `shared/cases` beside the repository.

#![cfg(test)]

use std::collections::{BTreeMap, BTreeSet};

use quorate::families;
use quorate::resp::session::ClientRecord;
use quorate::resp::table::{self, Argument, ArgumentKind, CommandRow, NOT_BUILT_FAMILIES, REFUSED};
use redis_protocol::resp2::types::{OwnedFrame, Resp2Frame as _};
use serde_json::{Value, json};

use crate::support::{Connection, FakeServer};

/// What differs on purpose: full names, field, why.
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("client|kill client|list", "arguments", "no PRIMARY, and filters that are newer than the schemas"),
    ("client|tracking", "arguments", "names are lower case everywhere"),
    ("set", "arguments", "IFEQ and IFNE are newer than the schemas"),
    ("eval_ro evalsha_ro", "categories", "+@read does not allow scripts"),
    ("pfcount", "flags", "it caches no count, so it never writes"),
    ("pfcount", "keys", "it caches no count, so it never writes"),
    ("script|flush", "arguments", "no version for ASYNC and SYNC"),
    ("slowlog|get slowlog|len slowlog|reset", "flags", "scripts may call only commands on data"),
    ("slowlog|get slowlog|len slowlog|reset", "tips", "a node has several ports and one slow log"),
    ("acl|deluser", "tips", "one node deletes a user for the whole cluster"),
    ("multi exec discard watch unwatch", "group", "listed as generic"),
    ("multi discard watch unwatch", "flags", "no allow_busy: a node is never busy with a script"),
];

/// Registered commands of Redis or Valkey that are too new for the schemas.
const BUILT_AND_NEWER: &[&str] = &["delex", "delifeq"];

/// Public commands that are simply unknown, and why.
const UNKNOWN_ON_PURPOSE: &[(&str, &str)] =
    &[("debug", "reserved for tests of ourselves; not advertised and not explained")];

/// Refused with advice, and too new for the schemas: they came with 7.4.
const REFUSED_AND_NEWER: &[&str] =
    &["hexpire", "hexpireat", "hexpiretime", "hpersist", "hpexpire", "hpexpireat", "hpexpiretime", "hpttl", "httl"];

type Schemas = BTreeMap<String, Value>;

/// Reads all schemas, by the full lower-case name of the command. `None`: they are not here.
fn schemas() -> Option<Schemas> {
    let entries = std::fs::read_dir(crate::needs::cases("resp-commands/src/commands")?).unwrap();
    let mut schemas = Schemas::new();
    for path in entries.map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|e| e == "json"))
    {
        let text = std::fs::read_to_string(&path).unwrap();
        let file: BTreeMap<String, Value> =
            serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        for (name, schema) in file {
            let full = match schema.get("container").and_then(Value::as_str) {
                Some(container) => format!("{container}|{name}"),
                None => name,
            };
            schemas.insert(full.to_ascii_lowercase(), schema);
        }
    }
    assert!(schemas.len() >= 399, "only {} schemas", schemas.len());
    Some(schemas)
}

fn all_rows() -> impl Iterator<Item = &'static CommandRow> {
    table::commands().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands)).chain(families::specs())
}

/// Returns a node's reply to `COMMAND verb name`, in which maps are flat lists.
fn published(verb: &str, name: &str) -> Value {
    fn convert(frame: OwnedFrame) -> Value {
        match frame {
            OwnedFrame::Array(items) => items.into_iter().map(convert).collect(),
            OwnedFrame::Integer(number) => json!(number),
            other => json!(other.as_str()),
        }
    }
    let mut connection = Connection::new(FakeServer::new());
    connection.session = families::session(ClientRecord::new(9, String::new(), String::new(), 0), &connection.server);
    let (reply, _) = connection.exchange(format!("COMMAND {verb} {name}\r\n").as_bytes());
    convert(redis_protocol::resp2::decode::decode(&reply).unwrap().unwrap().0)
}

fn field<'a>(map: &'a Value, name: &str) -> &'a Value {
    &map.as_array().unwrap().chunks(2).find(|pair| pair[0] == name).unwrap()[1]
}

#[test]
fn public_commands_match_their_published_schemas() {
    let Some(schemas) = schemas() else { return };
    let mut differences = Vec::new();
    let mut used = BTreeSet::new();
    for spec in all_rows().filter(|spec| spec.group.is_public() && !BUILT_AND_NEWER.contains(&spec.name)) {
        let Some(schema) = schemas.get(spec.name) else {
            differences.push(format!("{}: no such public command", spec.name));
            continue;
        };
        for (field, ours, theirs) in fields(spec, schema) {
            if ours == theirs {
                continue;
            }
            let is_among = |names: &str| names.split(' ').any(|name| name == spec.name);
            match EXCEPTIONS.iter().position(|(names, known, _)| is_among(names) && *known == field) {
                Some(index) => _ = used.insert(index),
                None => differences.push(format!("{} {field}:\n  ours   {ours}\n  theirs {theirs}", spec.name)),
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    for (index, exception) in EXCEPTIONS.iter().enumerate() {
        assert!(used.contains(&index), "this exception is not needed: {exception:?}");
    }
}

#[test]
fn every_public_command_is_built_or_refused_by_name() {
    let Some(schemas) = schemas() else { return };
    let refused: BTreeSet<&str> = REFUSED.iter().flat_map(|family| family.names).copied().collect();
    let mut silent = Vec::new();
    for name in schemas.keys().filter(|name| !name.contains('|')) {
        let is_explained = all_rows().any(|spec| spec.name == name) || refused.contains(name.as_str());
        if !is_explained && !UNKNOWN_ON_PURPOSE.iter().any(|(known, _)| known == name) {
            silent.push(name);
        }
    }
    assert!(silent.is_empty(), "unknown without advice: {silent:?}");
    for name in &refused {
        let is_newer = REFUSED_AND_NEWER.contains(name);
        assert!(schemas.contains_key(*name) != is_newer, "{name} is refused; is it newer than the schemas: {is_newer}");
    }
}

#[test]
fn our_own_names_are_no_public_names() {
    let Some(schemas) = schemas() else { return };
    for spec in table::commands().filter(|spec| !spec.group.is_public()) {
        assert!(!schemas.contains_key(spec.name), "{}", spec.name);
    }
    for family in NOT_BUILT_FAMILIES {
        assert!(!schemas.contains_key(*family), "{family}");
    }
}

/// Returns each field's name, our value and theirs, as text.
fn fields(spec: &CommandRow, schema: &Value) -> Vec<(&'static str, String, String)> {
    // ACK is our extension; the other arguments are compared.
    let our_arguments: Vec<String> =
        spec.arguments.iter().filter(|argument| argument.token != Some("ACK")).map(our_argument).collect();
    let their_arguments: Vec<String> = items(schema, "arguments").map(their_argument).collect();
    let group = field(&published("DOCS", spec.name)[1], "group").as_str().unwrap().to_owned();
    vec![
        ("arity", spec.arity.to_string(), schema["arity"].to_string()),
        ("group", group, text(schema, "group").replace('_', "-")),
        ("since", spec.since.to_owned(), text(schema, "since")),
        ("flags", sorted(spec.flags.names().map(str::to_owned)), sorted(their_flags(schema))),
        ("categories", sorted(spec.categories.names().map(str::to_owned)), sorted(their_categories(schema))),
        ("keys", our_keys(spec), their_keys(schema)),
        (
            "tips",
            sorted(spec.tips.iter().map(|tip| (*tip).to_owned())),
            sorted(items(schema, "command_tips").map(|tip| tip.as_str().unwrap().to_ascii_lowercase())),
        ),
        ("deprecated", spec.deprecated.map_or("", |d| d.since).to_owned(), text(schema, "deprecated_since")),
        ("arguments", our_arguments.join(" "), their_arguments.join(" ")),
    ]
}

fn text(schema: &Value, field: &str) -> String {
    schema.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn items<'a>(schema: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> {
    schema.get(field).and_then(Value::as_array).into_iter().flatten()
}

fn sorted(names: impl Iterator<Item = String>) -> String {
    names.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(" ")
}

/// Flags as `COMMAND` publishes them; those that no command of ours has are left out.
fn their_flags(schema: &Value) -> impl Iterator<Item = String> {
    let is_movable = |keys: &Value| keys["begin_search"]["index"].is_null() || keys["find_keys"]["range"].is_null();
    let movable = items(schema, "key_specs").any(is_movable).then(|| "movablekeys".to_owned());
    items(schema, "command_flags")
        .map(|flag| flag.as_str().unwrap())
        .filter(|flag| !matches!(*flag, "SENTINEL" | "NO_ASYNC_LOADING" | "NO_MANDATORY_KEYS" | "NO_MULTI"))
        .filter(|flag| !matches!(*flag, "SKIP_MONITOR" | "SKIP_SLOWLOG"))
        .map(|flag| match flag {
            "TOUCHES_ARBITRARY_KEYS" => "touches-arbitrary-keys".to_owned(),
            other => other.to_ascii_lowercase(),
        })
        .chain(movable)
}

/// The categories written down, and those that the server derives from the flags.
fn their_categories(schema: &Value) -> impl Iterator<Item = String> {
    let flags: BTreeSet<String> = their_flags(schema).collect();
    let implied = [
        ("write", "write"),
        ("readonly", "read"),
        ("admin", "admin"),
        ("admin", "dangerous"),
        ("pubsub", "pubsub"),
        ("blocking", "blocking"),
        ("fast", "fast"),
    ];
    let slow = (!flags.contains("fast")).then(|| "slow".to_owned());
    items(schema, "acl_categories")
        .map(|category| category.as_str().unwrap().to_ascii_lowercase())
        .chain(implied.into_iter().filter(move |(flag, _)| flags.contains(*flag)).map(|(_, name)| name.to_owned()))
        .chain(slow)
}

/// The key specifications as a client reads them.
fn our_keys(spec: &CommandRow) -> String {
    let entry = published("INFO", spec.name);
    let specs = entry[0][8].as_array().unwrap().iter().map(|keys| {
        let [begin, find] = ["begin_search", "find_keys"].map(|step| {
            let pairs = field(field(keys, step), "spec").as_array().unwrap().chunks(2).map(|pair| {
                let name = pair[0].as_str().unwrap();
                let in_schema = [("index", "pos"), ("keystep", "step")].into_iter().find(|(ours, _)| *ours == name);
                (in_schema.map_or(name, |(_, theirs)| theirs), pair[1].clone())
            });
            json!({ field(field(keys, step), "type").as_str().unwrap(): pairs.collect::<Value>() })
        });
        json!({ "begin_search": begin, "find_keys": find, "flags": field(keys, "flags") })
    });
    specs.map(|keys| shown_keys(&keys)).collect()
}

fn their_keys(schema: &Value) -> String {
    items(schema, "key_specs").map(shown_keys).collect()
}

fn shown_keys(keys: &Value) -> String {
    let [begin, find] = ["begin_search", "find_keys"].map(|step| {
        let (kind, fields) = keys[step].as_object().unwrap().iter().next().unwrap();
        format!("{kind} {}", sorted(fields.as_object().unwrap().iter().map(|(name, value)| format!("{name}={value}"))))
    });
    let flags = sorted(items(keys, "flags").map(|flag| flag.as_str().unwrap().to_ascii_lowercase()));
    format!("{begin}, {find}, {flags}; ")
}

fn our_argument(argument: &Argument) -> String {
    let kind = argument.kind.name();
    let inner: Vec<String> = argument.arguments.iter().map(our_argument).collect();
    let key = match argument.kind {
        ArgumentKind::Key(index) => index.to_string(),
        _ => String::new(),
    };
    shape(
        [argument.name, kind, argument.token.unwrap_or_default(), argument.since.unwrap_or_default(), &key],
        [argument.is_optional, argument.is_multiple, argument.is_multiple_token],
        &inner,
    )
}

fn their_argument(argument: &Value) -> String {
    let is_set = |field: &str| argument.get(field).and_then(Value::as_bool).unwrap_or_default();
    let inner: Vec<String> = items(argument, "arguments").map(their_argument).collect();
    let key = argument.get("key_spec_index").map(Value::to_string).unwrap_or_default();
    shape(
        [
            &text(argument, "name"),
            &text(argument, "type"),
            &text(argument, "token").to_ascii_uppercase(),
            &text(argument, "since"),
            &key,
        ],
        [is_set("optional"), is_set("multiple"), is_set("multiple_token")],
        &inner,
    )
}

fn shape(words: [&str; 5], flags: [bool; 3], inner: &[String]) -> String {
    let flags: String =
        flags.iter().zip(['?', '*', '+']).filter(|(is_set, _)| **is_set).map(|(_, sign)| sign).collect();
    format!("{}{flags}({})", words.join(":"), inner.join(" "))
}
