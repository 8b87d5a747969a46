//! The commands that change the password of `default`, and those about other users. `cpu::permissions` enforces their rules.

use std::sync::Arc;

use quorate_engine::control::operation::Operation;
use quorate_engine::control::passwords::Change;
use quorate_engine::control::users::{self, Rules, USERS_MAX, UserError};
use quorate_engine::feature::UpgradeStage;
use quorate_resp::Args;
use quorate_resp::plan::PlanError;
use quorate_resp::render::Shape;
use quorate_resp::session::{ConfigError, DEFAULT_USER, Password, default_password, described, shown_rule, write_user};
use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group, Property, is_missing, public};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::{CATALOG, Context, Family, Handler, Served, parse};
use crate::cpu::connections::permissions;
use crate::cpu::connections::view::HIDDEN;
use crate::io::security::keyring::digest;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    public("acl|getuser").handler(&Handler(get_user)),
    public("acl|list").handler(&Handler(|cx, _| list(cx, true))),
    public("acl|setuser").handler(&Handler(set_user)),
    public("config|set").handler(&Handler(configure_password)),
    admin("acl|deluser", -3)
        .docs("6.0.0", "O(N) in the users", "Deletes users and closes their connections on all nodes.")
        .args(&[Argument::string("username").multiple()])
        .handler(&Handler(delete_users)),
    admin("acl|dryrun", -4)
        .docs("7.0.0", "O(1)", "Returns whether a user may run a command, without running it.")
        .args(&[
            Argument::string("username"),
            Argument::string("command"),
            Argument::string("arg").optional().multiple(),
        ])
        .handler(&Handler(dry_run))
        .properties(&[Property::MayCompile]),
    CommandRow::new("acl|genpass", -2, Group::Server)
        .flags(&[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE])
        .docs("6.0.0", "O(1)", "Returns a random password in hexadecimal.")
        .args(&[Argument::integer("bits").optional()])
        .handler(&Handler(generate_password)),
    admin("acl|users", 2)
        .docs("6.0.0", "O(N) in the users", "Lists the names of all users.")
        .handler(&Handler(|cx, _| list(cx, false))),
];

/// Categories of Redis without any command here. Rules may name them, so that existing ones load.
const ABSENT_CATEGORIES: [&str; 1] = ["geo"];

pub(super) const fn admin(name: &'static str, arity: i16) -> CommandRow {
    CommandRow::new(name, arity, Group::Server).flags(&[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE])
}

/// `CONFIG SET requirepass password`. The session answers for all other settings.
fn configure_password(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let text = &args[3];
    if text == HIDDEN.as_bytes() {
        let expected = "this is the placeholder from CONFIG GET; give the actual password".to_owned();
        return Err(ConfigError::Value { name: "requirepass".to_owned(), expected }.into());
    }
    set_password(cx, (!text.is_empty()).then(|| Password::new(text)))
}

/// Connections that have logged in keep their rights.
fn set_password(cx: &mut Context<'_>, password: Option<Password>) -> Served {
    cx.env().check_started()?;
    if cx.env().shared.upgrade_stage() == UpgradeStage::Pending {
        return Err(PlanError::NeedsUpgrade.into());
    }
    submit(cx, Shape::Done, [Ok(Change::Set(password.map(digest)).operation())])
}

fn set_user(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    if &args[2] == DEFAULT_USER {
        return set_password(cx, default_password(args.skip(3)));
    }
    let rule = |rule| {
        let shown = shown_rule(rule).escape_ascii();
        checked_rule(rule).map_err(|why| format!("ERR Error in ACL SETUSER modifier '{shown}': {why}"))
    };
    let rules = args.skip(3).iter().map(rule).collect::<Result<Vec<_>, _>>()?;
    submit(cx, Shape::Done, [users::operation(&args[2], Some(rules.join(" ")))])
}

/// Returns a rule as the core takes it. A password leaves the node only as its hash.
fn checked_rule(rule: &[u8]) -> Result<String, &'static str> {
    let rule = match rule {
        [b'>', password @ ..] => format!("#{}", Password::new(password).to_hex()),
        [b'<', password @ ..] => format!("!{}", Password::new(password).to_hex()),
        [b'(', ..] => return Err("selectors are not supported; create one user for each"),
        [b'+' | b'-', name @ ..] if !is_known(name) => return Err("Unknown command or category name in ACL"),
        _ => String::from_utf8(rule.to_vec()).map_err(|_| "patterns must be UTF-8")?,
    };
    let is_one_rule = !rule.is_empty() && !rule.contains(' ') && Rules::default().with(&rule) != Err(UserError::Syntax);
    if is_one_rule { Ok(rule) } else { Err("Syntax error") }
}

fn is_known(name: &[u8]) -> bool {
    let is = |known: &&str, name: &[u8]| known.as_bytes().eq_ignore_ascii_case(name);
    match name {
        [b'@', category @ ..] => {
            Categories::named(category).is_some()
                || ABSENT_CATEGORIES.iter().chain(&["all"]).any(|known| is(known, category))
        }
        _ => CATALOG.find_full(name).is_some() || is_missing(&String::from_utf8_lossy(name).to_ascii_lowercase()),
    }
}

fn delete_users(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let names = args.skip(2);
    if names.iter().any(|name| name == DEFAULT_USER) {
        return Err("ERR The 'default' user cannot be removed".into());
    }
    if names.len() > USERS_MAX {
        return Err(format!("ERR more than {USERS_MAX} users").into());
    }
    submit(cx, Shape::Sum, names.iter().map(|name| users::operation(name, None)))
}

/// Submits all operations, or none.
fn submit(
    cx: &mut Context<'_>,
    shape: Shape,
    operations: impl IntoIterator<Item = Result<Operation, UserError>>,
) -> Served {
    cx.env().check_started()?;
    let operations = operations.into_iter().collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
    cx.change_users(shape, operations);
    Ok(())
}

fn dry_run(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.env().check_started()?;
    let user = cx.env().users.get(&args[2]).cloned();
    if user.is_none() && &args[2] != DEFAULT_USER {
        return Err(format!("ERR User '{}' not found", shown_rule(&args[2]).escape_ascii()).into());
    }
    let request = args.skip(3);
    let (mut rights, mut parts) = Default::default();
    let denial = |row| {
        permissions::check_request(cx.env(), (&*user?, &mut rights), (row, request), (Ok(request), &mut parts)).err()
    };
    match CATALOG.resolve(request).map(denial) {
        Ok(None) => cx.reply(|out| out.ok()),
        Ok(Some(denial)) => cx.reply(|out| out.text(&denial.text)),
        Err(unresolved) if unresolved.closes() => return Err("ERR unknown command".into()),
        Err(unresolved) => cx.reply(|out| unresolved.write(request, out)),
    }
    Ok(())
}

fn generate_password(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let bits = args.get(2).map_or(Some(256), parse::<usize>);
    let bits = bits.filter(|bits| (1..=4096).contains(bits) && args.len() <= 3);
    let mut bytes = vec![0; bits.ok_or("ERR ACL GENPASS takes a number of bits from 1 to 4096")?.div_ceil(4)];
    SystemRandom::new().fill(&mut bytes).map_err(|_| "ERR the system gives no random numbers")?;
    let password: String = bytes.iter().filter_map(|byte| char::from_digit(u32::from(byte % 16), 16)).collect();
    cx.reply(|out| out.text(&password));
    Ok(())
}

fn get_user(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.env().check_started()?;
    let Some(user) = cx.env().users.get(&args[2]).cloned() else {
        cx.reply(|out| out.null());
        return Ok(());
    };
    let (rules, sections) = (user.rules(), user.rules().sections());
    let flags = [if rules.is_enabled { "on" } else { "off" }, "nopass"];
    let flags = &flags[..=usize::from(rules.needs_no_password)];
    cx.reply(|out| write_user(flags, &rules.passwords, sections.each_ref().map(String::as_str), out));
    Ok(())
}

fn list(cx: &mut Context<'_>, has_rules: bool) -> Served {
    cx.env().check_started()?;
    let (users, password) = (Arc::clone(&cx.env().users), cx.env().shared.password());
    let reader = cx.user_name();
    cx.reply(|out| {
        out.array(1 + users.iter().len());
        if has_rules {
            out.text(&described(password, reader.as_deref()));
            users.iter().for_each(|user| out.text(&format!("user {} {}", user.name(), user.rules())));
        } else {
            out.bulk(DEFAULT_USER);
            users.iter().for_each(|user| out.text(user.name()));
        }
    });
    Ok(())
}
