//! Commands about state machines.

use quorate_engine::machine::automaton::{Chart, MachineVerb, Occurrence, Rule, TEXT_BYTES_MAX, shared, stamped};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::request::session_of;
use serde::Deserialize;

use super::error::RejectedWord;
use super::number::{check_float, integer};
use super::words::Word;
use super::{Parts, Plan, PlanError, Request, commit};
use crate::render::Shape;

/// A table as users write it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    initial: String,
    rule: Vec<Row>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    from: String,
    event: String,
    to: String,
    #[serde(default)]
    action: String,
    above: Option<f64>,
    below: Option<f64>,
    #[serde(default)]
    count: u32,
}

pub(crate) fn define(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let mut value = Vec::new();
    with_chart(request.arg(2), |chart| chart.encode(&mut value))?;
    request.one(on_machine(request, MachineVerb::Define, &value), Shape::Reply, parts)
}

/// Parses and checks a definition in TOML, and passes it to `then`.
pub fn with_chart<T>(text: &[u8], then: impl FnOnce(&Chart<'_>) -> T) -> Result<T, PlanError> {
    let text =
        std::str::from_utf8(text).map_err(|_| PlanError::Table { fault: "the definition is not UTF-8".to_owned() })?;
    let table: Table =
        toml::from_str(text).map_err(|error| PlanError::Table { fault: one_line(&error.to_string()) })?;
    let mut rules = Vec::new();
    for Row { from, event, to, action, above, below, count } in &table.rule {
        let [from, event, to, action] = [from, event, to, action].map(String::as_bytes);
        Rule { from, event, to, action, above: *above, below: *below, count: *count }.push_into(&mut rules);
    }
    let chart = Chart::new(table.initial.as_bytes(), &rules);
    if let Some(fault) = chart.fault() {
        return Err(PlanError::Table { fault });
    }
    Ok(then(&chart))
}

/// Checks the name of a shared definition.
pub fn definition_name(name: &[u8]) -> Result<&[u8], PlanError> {
    let fault = "the name of a shared definition has 1 to 256 bytes";
    if (1..=TEXT_BYTES_MAX).contains(&name.len()) { Ok(name) } else { Err(PlanError::Terms { fault }) }
}

pub(crate) fn apply(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let mut occurrence = Occurrence { event: request.arg(2), value: None, at_ns: 0 };
    let (mut args, mut has_time, mut using) = (request.args.skip(3).iter(), false, None);
    while let Some(word) = args.next() {
        let unknown = || PlanError::Word { word: RejectedWord::new(word), known: "VALUE, AT, ID and USING" };
        let text = args.next().ok_or_else(unknown)?;
        match Word::new(word).as_bytes() {
            b"VALUE" => {
                check_float(text, PlanError::NotFloat)?;
                occurrence.value = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
            }
            b"AT" => (occurrence.at_ns, has_time) = (integer(text)?, true),
            b"USING" => using = Some(definition_name(text)?),
            b"ID" if session_of(text).is_some() => parts.set_request(text),
            b"ID" => return Err(PlanError::RequestId),
            _ => return Err(unknown()),
        }
    }
    let mut value = Vec::new();
    occurrence.encode(&mut value);
    let command = on_machine(request, MachineVerb::Apply, &value);
    if command.validate().is_err() {
        return Err(PlanError::Terms { fault: "an event needs a name, and its VALUE is a finite number" });
    }
    let received_ns = request.context.wall_now_ns.cast_signed();
    if let Some(definition) = using {
        let received_ns = (!has_time).then_some(received_ns);
        parts.push_extension(&shared::apply_using(request.key(), &occurrence, definition, received_ns))?;
        return Ok(commit(Shape::Reply));
    }
    request.one(if has_time { command } else { stamped(command, received_ns) }, Shape::Reply, parts)
}

pub(crate) fn delete(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    request.one(on_machine(request, MachineVerb::Delete, b""), Shape::Reply, parts)
}

pub(crate) fn history(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let number = match (request.args.len(), request.args.get(2).map(Word::new)) {
        (2, _) => 0,
        (4, Some(word)) if word.as_bytes() == b"FROM" => integer(request.arg(3))?,
        _ => return Err(PlanError::Terms { fault: "SM.HISTORY takes FROM index, and nothing else" }),
    };
    request.one(Command { flags: Flags(1), number, ..request.command(Op::MachineInfo) }, Shape::Reply, parts)
}

fn on_machine<'a>(request: &Request<'a>, verb: MachineVerb, value: &'a [u8]) -> Command<'a> {
    Command { flags: Flags(verb as u8), value, ..request.command(Op::Machine) }
}

/// An error is one line.
fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
