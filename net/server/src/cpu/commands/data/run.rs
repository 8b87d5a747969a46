//! `REQUEST.RUN`: one write with its request id, fencing token and acknowledgement level.
//!
//! The command has a key, so cluster clients route and retry it as a whole.

use quorate_engine::Level;
use quorate_engine::machine::collections;
use quorate_engine::machine::command::{Command, Flags as CommandFlags, Op};
use quorate_engine::slots::slot_of;
use quorate_engine::versions::Request as Versioned;
use quorate_resp::Args;
use quorate_resp::plan::{Options, Parts, Plan, PlanError, Request, acknowledgement, contents_of, token};
use quorate_resp::table::needs::{Check, Checked, Denial, Need, Right};
use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group, KeyFlags, Property};

use crate::cpu::commands::{CATALOG, Family, scripts};

pub(crate) const NAME: &str = "request.run";

pub(crate) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[CommandRow::new(NAME, -4, Group::Request)
    .flags(&[Flags::WRITE, Flags::DENYOOM])
    .category(Categories::QUORATE)
    .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
    .docs(
        "0.1.0",
        "That of the command",
        "Runs one write in the key's slot and returns its reply. With an id, retries are safe.",
    )
    .args(&[
        Argument::key("key"),
        Argument::string("id").token("ID").optional(),
        Argument::string("token").token("FENCE").optional(),
        Argument::one_of("level", LEVELS).token("ACK").optional(),
        Argument::string("command").token("DO"),
        Argument::string("arg").optional().multiple(),
    ])
    .planner(plan_run)
    .needs(check_run)
    .properties(&[Property::Nests, Property::MayCompile])];

const LEVELS: &[Argument] = &[
    Argument::word("accepted", "ACCEPTED"),
    Argument::word("commit", "COMMIT"),
    Argument::word("coherent", "COHERENT"),
    Argument::word("sink", "SINK"),
];

fn check_run(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    // The id is stored under this key's hash tag, even if the write is to another key.
    check(Need::Key(&args[1], Right::Write))?;
    // A request that cannot be parsed is refused when it is planned.
    if let Ok(Wrapper { row, write, .. }) = Wrapper::parse(args) {
        row.check_needs(write, check)?;
    }
    Ok(Checked::Partly)
}

/// The arguments of `REQUEST.RUN` after its key.
struct Wrapper<'a> {
    id: Option<&'a [u8]>,
    fence: Option<&'a [u8]>,
    level: Option<&'a [u8]>,
    row: &'static CommandRow,
    write: Args<'a>,
}

impl<'a> Wrapper<'a> {
    fn parse(args: Args<'a>) -> Result<Self, PlanError> {
        let mut options = Options::new(args.skip(2), "ID, FENCE, ACK and DO command");
        let (mut id, mut fence, mut level) = (None, None, None);
        loop {
            let name = options.next_name().ok_or(PlanError::Terms { fault: "DO and a command are missing" })?;
            let option = match name.as_bytes() {
                b"ID" => &mut id,
                b"FENCE" => &mut fence,
                b"ACK" => &mut level,
                b"DO" => break,
                _ => return Err(options.unknown()),
            };
            if option.replace(options.value()?).is_some() {
                return Err(REPEATED);
            }
        }
        let write = options.rest()?;
        let fault = "DO names an unknown command, or one with the wrong number of arguments";
        let row = CATALOG.resolve(write).map_err(|_| PlanError::Terms { fault })?;
        // Also bounds the recursion.
        if row.name == NAME || !(row.flags.contains(Flags::WRITE) || scripts::may_write(row)) {
            return Err(NOT_A_WRITE);
        }
        Ok(Self { id, fence, level, row, write })
    }
}

/// Returns the write of a `REQUEST.RUN`.
pub(super) fn write_in(args: Args<'_>) -> Option<(&'static CommandRow, Args<'_>)> {
    Wrapper::parse(args).ok().map(|wrapper| (wrapper.row, wrapper.write))
}

fn plan_run(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let Wrapper { id, fence, level, row, write } = Wrapper::parse(request.args)?;
    parts.scripting.has_id = id.is_some();
    let plan = scripts::plan_routed((row, write), request.key(), request.context, parts);
    parts.scripting.has_id = false;
    let Plan::Parts { level: own_level, shape } = plan? else { return Err(NOT_A_WRITE) };
    if parts.iter().any(|part| part.slot != slot_of(request.key())) {
        return Err(PlanError::CrossSlot);
    }
    let command = Command::decode(parts.get(0).command).expect("planners encode commands");
    // Versioned writes are acknowledged before they are logged.
    if !command.op.is_write() || command.op.is_keyless() || Versioned::name_of(&command).is_some() {
        return Err(NOT_A_WRITE);
    }
    if collections::timeout_of(&command).is_some() {
        return Err(PlanError::Terms { fault: "DO takes no blocking command; use its non-blocking form" });
    }
    let level = match level.map(acknowledgement).transpose()? {
        Some(level) if own_level != Level::Commit && level != own_level => return Err(REPEATED),
        Some(Level::Accepted) if !is_unconditional(&command) => return Err(PlanError::AckAccepted),
        level => level.unwrap_or(own_level),
    };
    if level == Level::Accepted && (id.is_some() || fence.is_some()) {
        return Err(PlanError::AckAccepted);
    }
    if let Some(fence) = fence.map(token).transpose()? {
        if parts.fence().is_some_and(|own| own != fence) {
            return Err(REPEATED);
        }
        parts.set_fence(fence);
    }
    match id {
        Some(_) if parts.request().is_some() => return Err(REPEATED),
        Some(id) => {
            parts.set_application_id(request.key(), id, contents_of(row.name, write))?;
            if let Some(contents) = scripts::contents_by_digest(row, write) {
                parts.bind_id_to_user(contents);
            }
        }
        None => {}
    }
    Ok(Plan::Parts { level, shape })
}

/// Whether the reply is known before the write is executed.
fn is_unconditional(command: &Command<'_>) -> bool {
    let expiry = CommandFlags::TTL.with(CommandFlags::ABSOLUTE);
    command.op == Op::Delete || (command.op == Op::Set && command.flags.with(expiry) == expiry)
}

const REPEATED: PlanError = PlanError::Terms { fault: "ID, FENCE or ACK is given twice; give each once, before DO" };
const NOT_A_WRITE: PlanError =
    PlanError::Terms { fault: "DO takes one logged write to keys of one slot; send other commands directly" };
