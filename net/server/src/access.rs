//! Users as a node enforces them: who may log in, and what each may do.
//!
//! The consistent core holds the [rules](quorate_engine::control::users) and sends them to every node. The user `default` is not
//! among them: it may do everything, and its password belongs to the node.
//!
//! # Threads
//! The control thread publishes immutable snapshots. A CPU checks for a newer one before it handles what it has received.

pub(crate) mod in_use;
pub(crate) mod log;
pub(crate) mod needs;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_engine::control::users::{KeyRule, Rules};
use quorate_engine::flat::FlatMap;
use quorate_resp::catalog::Catalog;
use quorate_resp::glob;
use quorate_resp::session::Password;
use quorate_resp::table::needs::{Denial, Need, READ_ALL, Right};
use quorate_resp::table::{Categories, CommandRow, Flags};

/// How much of a key or channel an error quotes.
const QUOTED_BYTES_MAX: usize = 128;

#[derive(Debug)]
pub(crate) struct User {
    name: String,
    rules: Rules,
    commands: HashSet<&'static str>,
    /// Its name and rules without passwords, which travel with its scripts.
    caller: Arc<str>,
    reads_all: bool,
}

impl User {
    fn new(name: &str, rules: Rules, catalog: &Catalog) -> Self {
        let is_allowed = |row: &&CommandRow| {
            let last = rules.commands.iter().rfind(|(rule, _)| selects(rule, row));
            row.flags.contains(Flags::NO_AUTH) || last.is_some_and(|(_, is_allowed)| *is_allowed)
        };
        let commands = catalog.all().filter(is_allowed).map(|row| row.name).collect();
        let sections = rules.sections().into_iter().filter(|section| !section.is_empty());
        let caller = sections.fold(name.to_owned(), |caller, section| caller + " " + &section).into();
        let has_reads = catalog.all().all(|row| !row.categories.contains(Categories::READ) || is_allowed(&row));
        let user = Self { name: name.to_owned(), rules, commands, caller, reads_all: false };
        Self { reads_all: has_reads && user.allows(READ_ALL), ..user }
    }

    /// Reads [`User::caller`].
    pub(crate) fn from_caller(caller: &[u8], catalog: &Catalog) -> Option<Self> {
        let (name, rules) = str::from_utf8(caller).ok()?.split_once(' ')?;
        Some(Self::new(name, Rules::default().with(rules).ok()?, catalog))
    }

    pub(crate) fn caller(&self) -> &Arc<str> {
        &self.caller
    }

    /// Whether it may run every command of `@read` on every key.
    pub(crate) fn reads_all(&self) -> bool {
        self.reads_all
    }

    pub(crate) fn check(&self, need: Need<'_>) -> Result<(), Denial> {
        if self.allows(need) { Ok(()) } else { Err(self.denial(need)) }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn rules(&self) -> &Rules {
        &self.rules
    }

    pub(crate) fn allows(&self, need: Need<'_>) -> bool {
        match need {
            Need::Command(name) => self.commands.contains(name),
            Need::Key(_, right) | Need::Prefix(_, right) => {
                self.has_key_rule(right, |pattern| satisfies(pattern, need))
            }
            Need::Matching(_) => self.has_key_rule(Right::Read, |pattern| satisfies(pattern, need)),
            Need::Channel(channel) => glob::matches_any(&self.rules.channels, channel),
            Need::ChannelPattern(glob) => {
                self.rules.channels.iter().any(|known| known == "*" || known.as_bytes() == glob)
            }
        }
    }

    /// Whether it may do everything that `other` may, as far as the rules show without comparing globs.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let has_keys = |rule: &KeyRule| {
            let has = |right| self.has_key_rule(right, |pattern| pattern == "*" || pattern == rule.pattern);
            (!rule.reads || has(Right::Read)) && (!rule.writes || has(Right::Write))
        };
        self.commands.is_superset(&other.commands)
            && other.rules.keys.iter().all(has_keys)
            && other.rules.channels.iter().all(|pattern| self.allows(Need::ChannelPattern(pattern.as_bytes())))
    }

    fn has_key_rule(&self, right: Right, is_match: impl Fn(&str) -> bool) -> bool {
        let has =
            |grants: fn(&KeyRule) -> bool| self.rules.keys.iter().any(|rule| grants(rule) && is_match(&rule.pattern));
        (right == Right::Write || has(|rule| rule.reads)) && (right == Right::Read || has(|rule| rule.writes))
    }

    #[cold]
    fn denial(&self, need: Need<'_>) -> Denial {
        let quoted = |bytes: &[u8]| cut(bytes).escape_ascii().to_string();
        let (reason, what) = match need {
            Need::Command(name) => ("command", format!("run the '{name}' command")),
            Need::Key(key, _) => ("key", format!("access the '{}' key", quoted(key))),
            Need::Prefix(b"", _) => ("key", "access all keys".to_owned()),
            Need::Prefix(prefix, _) => ("key", format!("access all keys that begin with '{}'", quoted(prefix))),
            Need::Matching(glob) => {
                ("key", format!("access all keys that match '{}'; use one of the user's key patterns", quoted(glob)))
            }
            Need::Channel(name) | Need::ChannelPattern(name) => {
                ("channel", format!("access the '{}' channel", quoted(name)))
            }
        };
        let object = match need {
            Need::Command(name) => name.into(),
            Need::Prefix(prefix, _) => [cut(prefix), b"*"].concat(),
            Need::Key(name, _) | Need::Matching(name) | Need::Channel(name) | Need::ChannelPattern(name) => {
                cut(name).to_vec()
            }
        };
        Denial { reason, object, text: format!("User {} has no permissions to {what}", self.name) }
    }
}

fn cut(name: &[u8]) -> &[u8] {
    &name[..name.len().min(QUOTED_BYTES_MAX)]
}

/// Whether a key pattern matches all keys of `need`.
fn satisfies(pattern: &str, need: Need<'_>) -> bool {
    match need {
        Need::Key(key, _) => glob::matches(pattern.as_bytes(), key),
        Need::Prefix(prefix, _) => covers(pattern, prefix),
        Need::Matching(glob) => {
            let literal = glob.split(|byte| !glob::is_literal(&[*byte])).next().unwrap_or_default();
            (literal == glob && glob::matches(pattern.as_bytes(), glob))
                || pattern.as_bytes() == glob
                || covers(pattern, literal)
        }
        Need::Command(_) | Need::Channel(_) | Need::ChannelPattern(_) => false,
    }
}

/// Whether a rule without its sign is about a command.
fn selects(rule: &str, row: &CommandRow) -> bool {
    match rule.strip_prefix('@') {
        Some("all") => true,
        Some(category) => Categories::named(category.as_bytes()).is_some_and(|it| row.categories.contains(it)),
        None => row.name.strip_prefix(rule).is_some_and(|rest| rest.is_empty() || rest.starts_with('|')),
    }
}

/// Whether `pattern` matches every key that begins with `prefix`. Behind `[` or `\` a final `*` may not be a wildcard.
fn covers(pattern: &str, prefix: &[u8]) -> bool {
    pattern.ends_with('*') && !pattern.contains(['[', '\\']) && glob::matches(pattern.as_bytes(), prefix)
}

/// All users at one time.
#[derive(Debug, Default)]
pub(crate) struct Users {
    /// The index of the core's next event, which orders reports from different core nodes.
    index: u64,
    by_name: FlatMap<String, Arc<User>>,
}

impl Users {
    pub(crate) fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(str::from_utf8(name).ok()?)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.by_name.values()
    }

    pub(crate) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<&Arc<User>> {
        let is_right = |digest: &String| Password::from_hex(digest.as_bytes()).is_some_and(|known| known.is(password));
        let may_enter =
            |rules: &Rules| rules.is_enabled && (rules.needs_no_password || rules.passwords.iter().any(is_right));
        self.get(name).filter(|user| may_enter(&user.rules))
    }
}

/// The newest [`Users`] that a node has heard of.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    index: AtomicU64,
    users: Mutex<Arc<Users>>,
}

impl Directory {
    /// Publishes names and rules from the core, unless newer ones are known.
    pub(crate) fn record(&self, index: u64, rules: &[(String, String)], catalog: &Catalog) {
        let known = Arc::clone(&self.users.lock());
        if index <= known.index {
            return;
        }
        let user = |(name, rules): &(String, String)| {
            // Rules that this build cannot read allow nothing.
            let rules = Rules::default().with(rules).unwrap_or_default();
            let unchanged = known.by_name.get(name).filter(|user| user.rules == rules).cloned();
            (name.clone(), unchanged.unwrap_or_else(|| Arc::new(User::new(name, rules, catalog))))
        };
        let users = Arc::new(Users { index, by_name: rules.iter().map(user).collect() });
        *self.users.lock() = users;
        // Release: pairs with `index`.
        self.index.store(index, Ordering::Release);
    }

    /// Returns the index of the newest users. Acquire: pairs with `record`.
    #[inline]
    pub(crate) fn index(&self) -> u64 {
        self.index.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn newer_than(&self, known: &Users) -> Option<Arc<Users>> {
        (self.index() > known.index).then(|| Arc::clone(&self.users.lock()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::commands::CATALOG;

    pub(super) fn user(rules: &str) -> User {
        User::new("u", Rules::default().with(rules).unwrap(), &CATALOG)
    }

    #[test]
    fn the_last_rule_about_a_command_decides() {
        let user = user("+@read -get +config -config|set +lease");
        let allowed = ["strlen", "config|get", "lease|list", "auth"];
        assert!(allowed.into_iter().all(|name| user.allows(Need::Command(name))));
        assert!(["get", "set", "config|set", "lease.grant"].into_iter().all(|name| !user.allows(Need::Command(name))));
    }

    #[test]
    fn a_scan_is_allowed_only_if_all_it_can_find_may_be_read() {
        let user = user(r"~px:* %W~secret:* ~one ~b[0-9]* ~star\* ~?x*");
        for glob in ["px:*", "px:[ab]?", "one", "b1", "b[0-9]*", "axe*"] {
            assert!(user.allows(Need::Matching(glob.as_bytes())), "{glob}");
        }
        for glob in ["*", "p*", "p?:*", "secret:*", "one*", r"star\**", "star**", "a*"] {
            assert!(!user.allows(Need::Matching(glob.as_bytes())), "{glob}");
        }
        assert!(!user.allows(Need::Prefix(b"star*", Right::Read)));
    }
}
