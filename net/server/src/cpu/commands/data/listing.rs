//! `SM LIST`, `EVENT LIST`, `MACHINE LIST`, `VV LIST` and `SM.INFO`.

use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::listing::{COUNT_MAX, Listed, Listing, machine_info};
use quorate_engine::slots::slot_of;
use quorate_resp::plan::{Options, Parts, Plan, PlanError, Request};
use quorate_resp::render::{Shape, write_one};
use quorate_resp::table::needs::{Check, Checked, Denial, Need, Right, only};
use quorate_resp::table::{Argument, Barrier, CommandRow, Flags, KeyFlags};
use quorate_resp::{Args, Encoder};

use crate::access::User;
use crate::access::needs::of_shared_definitions;
use crate::cpu::commands::{CATALOG, Context, Family, Handler, Served, container, help, row};
use crate::cpu::connections::resp::finish::Finish;

const COUNT_DEFAULT: usize = 100;

pub(crate) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    container("event", "0.1.0", "A container for commands on all streams of the delay buffer."),
    help("event|help", "0.1.0"),
    list("event|list", "Lists a page of the cluster's streams by name, with their counters.")
        .handler(&Handler(|cx, args| read_page(cx, Listed::Streams, args))),
    list("machine|list", "Lists a page of the instances of the application's state machines by key.")
        .handler(&Handler(|cx, args| read_page(cx, Listed::Instances, args))),
    list("sm|list", "Lists a page of the cluster's state machines by name, with their states.")
        .handler(&Handler(|cx, args| read_page(cx, Listed::Machines, args))),
    list("vv|list", "Lists a page of the cluster's versioned keys by name, with their sibling counts.")
        .handler(&Handler(|cx, args| read_page(cx, Listed::VersionedKeys, args))),
    row("sm.info", 2, &[Flags::READONLY])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs("0.1.0", "O(N) in the rules", "Returns a state machine's state, and its definition as TOML.")
        .args(&[Argument::key("key")])
        .planner(plan_info)
        .handler(&Handler(serve_info))
        .barrier(Barrier::All)
        // Whether it needs more depends on the machine; see `plan_info`.
        .needs(|args, check| only([Need::Key(&args[1], Right::Read)], check)),
];

const OPTIONS: &[Argument] = &[
    Argument::string("prefix").token("PREFIX").optional(),
    Argument::string("name").token("AFTER").optional(),
    Argument::integer("count").token("COUNT").optional(),
];

const fn list(name: &'static str, summary: &'static str) -> CommandRow {
    row(name, -2, &[Flags::READONLY])
        .docs("0.1.0", "O(N) in the count, for each group", summary)
        .args(OPTIONS)
        .barrier(Barrier::All)
        .needs(check_prefix)
}

fn check_prefix(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    only([Need::Prefix(Page::read(args).map_or(&[][..], |page| page.prefix), Right::Read)], check)
}

fn read_page(cx: &mut Context<'_>, listed: Listed, args: Args<'_>) -> Served {
    let Page { prefix, after, count } = Page::read(args)?;
    // Each partition gets a copy of them.
    if prefix.len().max(after.map_or(0, <[u8]>::len)) > cx.env().facts.settings.limits().key_bytes_max {
        return Err(PlanError::Terms { fault: "PREFIX or AFTER is longer than any key; shorten it" }.into());
    }
    let listing = Listing::new(prefix, after, count, cx.env().facts.groups().count());
    let reply = (Finish::With(write_page), &count.to_le_bytes()[..]);
    super::submit_to_partitions(cx, reply, |slots| listing.build(listed, slots))
}

fn serve_info(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let (info, slot) = (machine_info(&args[1]), slot_of(&args[1]));
    let group = cx.table().group_of(slot);
    cx.submit(Finish::With(write_unless_shared), b"", &[(group, slot, info.command())]);
    Ok(())
}

/// Leaves it to `serve_info` for a user who may not read shared definitions, since only the answer shows whether it has one.
fn plan_info(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let plan = super::plan_one(&machine_info(request.key()), parts)?;
    let may_read = parts.scripting.caller.as_ref().is_none_or(|caller| {
        let user = User::from_caller(caller.as_bytes(), &CATALOG);
        user.is_some_and(|user| of_shared_definitions(&|need| user.check(need)).is_ok())
    });
    Ok(if may_read { plan } else { Plan::Elsewhere })
}

fn write_unless_shared(answers: &[&[u8]], _: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let answer = answers.first().copied().unwrap_or_default();
    let nodes = std::iter::successors(Answer::read(answer), |(_, rest)| Answer::read(rest)).map(|(node, _)| node);
    if let Some(Answer::Bulk(_)) = nodes.skip_while(|node| *node != Answer::Word(b"using")).nth(1) {
        out.error("NOPERM the machine has a shared definition, which needs the permissions of SM SHARED; use SM.STATE");
    } else {
        write_one(Shape::Reply, answer, b"", 0, out);
    }
}

/// The options of a listing.
struct Page<'a> {
    prefix: &'a [u8],
    after: Option<&'a [u8]>,
    count: usize,
}

impl<'a> Page<'a> {
    fn read(args: Args<'a>) -> Result<Self, PlanError> {
        let mut page = Self { prefix: b"", after: None, count: COUNT_DEFAULT };
        let mut options = Options::new(args.skip(2), "PREFIX, AFTER and COUNT");
        while let Some(name) = options.next_name() {
            match name.as_bytes() {
                b"PREFIX" => page.prefix = options.value()?,
                b"AFTER" => page.after = Some(options.value()?),
                b"COUNT" => {
                    let count =
                        usize::try_from(options.unsigned()?).ok().filter(|count| (1..=COUNT_MAX).contains(count));
                    page.count = count.ok_or(PlanError::Terms { fault: "COUNT is out of range; use 1 to 1000" })?;
                }
                _ => return Err(options.unknown()),
            }
        }
        Ok(page)
    }
}

fn write_page(answers: &[&[u8]], count: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let count = count.try_into().map_or(COUNT_DEFAULT, usize::from_le_bytes);
    write_one(Shape::Reply, &Listing::merge(answers, count), b"", 0, out);
}
