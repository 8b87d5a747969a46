//! `NODE.STOP`: stops the process as SIGTERM does, if it can save its data.

use nix::sys::signal::{Signal, kill};
use nix::unistd::getpid;
use quorate_resp::Args;
use quorate_resp::table::{Argument, CommandRow, Flags};
use rustix::fs::{Access, access, statvfs};

use super::{Context, Family, Handler, Served, row};
use crate::context::stop::StopCommand;
use crate::cpu::env::Env;
use crate::wal::obstacle;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[row("node.stop", -1, &[Flags::ADMIN, Flags::LOADING, Flags::STALE])
    .docs("0.1.0", "O(1)", "Stops this node and saves its data; CHECK only tests that it could. Returns the admin port, which closes last.")
    .args(&[Argument::word("check", "CHECK").optional()])
    .handler(&Handler(stop))];

fn stop(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let env = cx.env();
    if args.len() > 2 || args.get(1).is_some_and(|word| !word.eq_ignore_ascii_case(b"check")) {
        return Err("ERR syntax error; use NODE.STOP [CHECK]".into());
    }
    check(env).map_err(|why| format!("ERR {why}"))?;
    if args.len() == 1 {
        env.shared.stop.record_caller();
        kill(getpid(), Signal::SIGTERM).map_err(|error| format!("ERR cannot signal the process: {error}"))?;
    }
    let port = env.facts.settings.listen().admin.port();
    cx.reply(|out| out.integer(port.into()));
    Ok(())
}

fn check(Env { facts, shared, .. }: &Env) -> Result<(), String> {
    let node = facts.settings.node();
    if shared.stop.command() == StopCommand::Disabled {
        return Err(String::from("this node is embedded; only its own process can stop it"));
    } else if !node.cache.is_empty() || facts.settings.wal_mode().is_some() {
        return Ok(());
    } else if let Some(why) = obstacle(facts) {
        return Err(format!("this node would not save its data: {why}; send SIGTERM to stop it anyway"));
    }
    let dir = node.data_dir.ancestors().find(|dir| dir.exists()).unwrap_or(".".as_ref());
    let disk = access(dir, Access::WRITE_OK).and_then(|()| statvfs(dir));
    let disk = disk.map_err(|error| format!("node.data_dir cannot be written: {error}"))?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let need = shared.sum(|counters| &counters.used_bytes) + facts.engine.log_bytes as u64 * u64::from(facts.cpu_count);
    if free < need {
        return Err(format!("saving may take {need} bytes, and node.data_dir has {free} free; free space there"));
    }
    Ok(())
}
