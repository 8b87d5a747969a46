//! `TIME`, `ROLE` and `CONFIG`.

use super::{Call, ConfigError, RoleReport};
use crate::glob;

/// `TIME`: seconds and microseconds.
pub(crate) fn time(Call { view, out, .. }: Call<'_, '_>) {
    let now_us = view.host_time_us();
    out.array(2);
    out.text(&(now_us / 1_000_000).to_string());
    out.text(&(now_us % 1_000_000).to_string());
}

/// `ROLE`, in the shape Redis gives it.
pub(crate) fn role(Call { view, out, .. }: Call<'_, '_>) {
    let report = view.role();
    match &report {
        RoleReport::Leader { offset, followers } => {
            out.array(3);
            out.text(report.word());
            out.count(*offset);
            out.array(followers.len());
            for (address, port, index) in followers {
                out.array(3);
                out.text(address);
                out.text(&port.to_string());
                out.text(&index.to_string());
            }
        }
        RoleReport::Follower { leader, port, is_connected, offset } => {
            out.array(5);
            out.text(report.word());
            out.text(leader);
            out.integer(i64::from(*port));
            out.text(if *is_connected { "connected" } else { "connect" });
            out.count(*offset);
        }
    }
}

/// `CONFIG GET pattern ...`: a map of the settings that match any of the patterns.
pub(crate) fn config_get(Call { args, view, out, .. }: Call<'_, '_>) {
    let patterns = args.skip(2);
    let mut found = Vec::new();
    view.visit_settings(&mut |name, value| {
        if patterns.iter().any(|pattern| glob::matches_in_any_case(pattern, name.as_bytes())) {
            found.push((name.to_owned(), value.to_owned()));
        }
    });
    out.map(found.len());
    for (name, value) in &found {
        out.text(name);
        out.text(value);
    }
}

/// `CONFIG SET name value ...`: all or none. The password concerns the whole cluster, so its change is forwarded.
pub(crate) fn config_set(Call { args, view, out, outcome, .. }: Call<'_, '_>) {
    let given = args.skip(2);
    if !given.len().is_multiple_of(2) {
        return out.error("ERR wrong number of arguments for 'config|set' command");
    }
    let names: Vec<String> = given
        .iter()
        .step_by(2)
        .map(|name| String::from_utf8_lossy(&name[..name.len().min(SETTING_BYTES_MAX)]).to_ascii_lowercase())
        .collect();
    if names == [PASSWORD_SETTING] {
        *outcome = None;
        return;
    }
    let values = given.iter().skip(1).step_by(2);
    let settings: Vec<(&str, &[u8])> = names.iter().map(String::as_str).zip(values).collect();
    match check_once(&names).and_then(|()| check_local(&names)).and_then(|()| view.change_settings(&settings)) {
        Ok(()) => out.ok(),
        Err(error) => out.error_args(format_args!("{error}")),
    }
}

pub(crate) fn reset_statistics(Call { view, out, .. }: Call<'_, '_>) {
    view.reset_statistics();
    out.ok();
}

fn check_once(names: &[String]) -> Result<(), ConfigError> {
    let mut sorted: Vec<&String> = names.iter().collect();
    sorted.sort_unstable();
    match sorted.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(ConfigError::Duplicate { name: pair[0].clone() }),
        None => Ok(()),
    }
}

/// The password is changed by the consistent core, which can fail after the other settings have taken effect.
fn check_local(names: &[String]) -> Result<(), ConfigError> {
    names.iter().find(|name| *name == PASSWORD_SETTING).map_or(Ok(()), |name| {
        let expected = "it changes on all nodes; set it in a command of its own".to_owned();
        Err(ConfigError::Value { name: name.clone(), expected })
    })
}

const PASSWORD_SETTING: &str = "requirepass";
/// No setting has a longer name.
const SETTING_BYTES_MAX: usize = 128;
