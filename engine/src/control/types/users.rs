//! Users and their Redis ACL rules. Not a stable API.
//!
//! Each user is a reserved key of the core, whose value is its rules in normal form. A write to that key is a list of rules to
//! apply, so concurrent changes through different nodes do not overwrite each other. Nodes check command names and hash
//! passwords before they propose a rule.

use core::fmt;

use super::keyspace::{Keyspace, VALUE_BYTES_MAX};
use super::operation::Operation;
use super::refusal::NAME_BYTES_MAX;
use super::reserved::user_key;

pub use super::refusal::{USERS_MAX, UserError};
pub use super::reserved::user_of as name_in;

/// A key pattern, and what it allows.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyRule {
    /// A glob.
    pub pattern: String,
    /// Whether matching keys may be read.
    pub reads: bool,
    /// Whether they may be written.
    pub writes: bool,
}

/// The rules of one user. The default is a new user: disabled, and allowed nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rules {
    /// Whether it can log in.
    pub is_enabled: bool,
    /// Whether any password does.
    pub needs_no_password: bool,
    /// SHA-256 digests in hexadecimal.
    pub passwords: Vec<String>,
    /// The keys it may use.
    pub keys: Vec<KeyRule>,
    /// Globs of the channels it may use.
    pub channels: Vec<String>,
    /// Commands and `@categories`, each allowed or denied. The last that matches decides.
    pub commands: Vec<(String, bool)>,
}

impl Rules {
    /// Applies rules that are separated by single spaces.
    ///
    /// # Errors
    /// The first rule that cannot be applied.
    pub fn with(mut self, rules: &str) -> Result<Self, UserError> {
        rules.split_terminator(' ').try_for_each(|rule| self.apply(rule))?;
        Ok(self)
    }

    fn apply(&mut self, rule: &str) -> Result<(), UserError> {
        let (sign, rest) = rule.split_at_checked(1).filter(|_| is_word(rule)).ok_or(UserError::Syntax)?;
        let is_digest = rest.len() == 64 && rest.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        match sign {
            "#" if is_digest => {
                self.needs_no_password = false;
                add(&mut self.passwords, rest);
            }
            "!" if is_digest => {
                let known = self.passwords.iter().position(|digest| digest == rest);
                self.passwords.remove(known.ok_or(UserError::NoSuchPassword)?);
            }
            "~" => self.allow_keys("RW", rest)?,
            "%" => rest.split_once('~').map_or(Err(UserError::Syntax), |(to, pattern)| self.allow_keys(to, pattern))?,
            "&" => add(&mut self.channels, rest),
            "+" | "-" if !rest.is_empty() => {
                let name = rest.to_ascii_lowercase();
                self.commands.retain(|(known, _)| *known != name && name != "@all");
                if (sign, name.as_str()) != ("-", "@all") {
                    self.commands.push((name, sign == "+"));
                }
            }
            _ => return self.apply_keyword(&rule.to_ascii_lowercase()),
        }
        Ok(())
    }

    fn apply_keyword(&mut self, keyword: &str) -> Result<(), UserError> {
        match keyword {
            "on" | "off" => self.is_enabled = keyword == "on",
            "nopass" | "resetpass" => (self.needs_no_password, self.passwords) = (keyword == "nopass", Vec::new()),
            "allkeys" => return self.apply("~*"),
            "allchannels" => return self.apply("&*"),
            "allcommands" => return self.apply("+@all"),
            "nocommands" => return self.apply("-@all"),
            "resetkeys" => self.keys.clear(),
            "resetchannels" => self.channels.clear(),
            "reset" => *self = Self::default(),
            // There are no payloads or selectors for these to affect.
            "sanitize-payload" | "skip-sanitize-payload" | "clearselectors" => {}
            _ => return Err(UserError::Syntax),
        }
        Ok(())
    }

    fn allow_keys(&mut self, access: &str, pattern: &str) -> Result<(), UserError> {
        let (mut reads, mut writes) = match access.to_ascii_uppercase().as_str() {
            "R" => (true, false),
            "W" => (false, true),
            "RW" | "WR" => (true, true),
            _ => return Err(UserError::Syntax),
        };
        for known in self.keys.extract_if(.., |known| known.pattern == pattern) {
            (reads, writes) = (reads || known.reads, writes || known.writes);
        }
        self.keys.push(KeyRule { pattern: pattern.to_owned(), reads, writes });
        Ok(())
    }

    /// Returns the key rules, the channel rules and the command rules.
    #[must_use]
    pub fn sections(&self) -> [String; 3] {
        let keys = self.keys.iter().map(|KeyRule { pattern, reads, writes }| match (reads, writes) {
            (true, true) => format!("~{pattern}"),
            (true, false) => format!("%R~{pattern}"),
            (false, _) => format!("%W~{pattern}"),
        });
        let channels = self.channels.iter().map(|pattern| format!("&{pattern}"));
        let base = self.commands.first().is_none_or(|(name, _)| name != "@all").then(|| "-@all".to_owned());
        let commands =
            self.commands.iter().map(|(name, is_allowed)| format!("{}{name}", if *is_allowed { '+' } else { '-' }));
        [keys.collect(), channels.collect(), base.into_iter().chain(commands).collect()]
            .map(|rules: Vec<String>| rules.join(" "))
    }
}

/// The normal form: applied to a new user, it gives these rules again.
impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_enabled { "on" } else { "off" })?;
        f.write_str(if self.needs_no_password { " nopass" } else { "" })?;
        self.passwords.iter().try_for_each(|digest| write!(f, " #{digest}"))?;
        let [keys, channels, commands] = self.sections();
        let channels = if channels.is_empty() { "resetchannels" } else { &channels };
        write!(f, "{}{keys} {channels} {commands}", if keys.is_empty() { "" } else { " " })
    }
}

fn add(list: &mut Vec<String>, item: &str) {
    if !list.iter().any(|known| known == item) {
        list.push(item.to_owned());
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && !text.chars().any(|letter| letter.is_whitespace() || letter.is_control())
}

/// Returns the operation that applies `rules` to a user, or deletes it for `None`.
///
/// # Errors
/// The name is invalid, or the rules are too long.
pub fn operation(name: &[u8], rules: Option<String>) -> Result<Operation, UserError> {
    let name = str::from_utf8(name).ok().filter(|name| is_word(name) && name.len() <= NAME_BYTES_MAX);
    let key = user_key(name.ok_or(UserError::Name)?);
    match rules {
        Some(rules) if rules.len() > VALUE_BYTES_MAX => Err(UserError::TooLong),
        Some(rules) => Ok(Operation::Set { key, value: rules.into(), version: None }),
        None => Ok(Operation::Delete { key, version: None }),
    }
}

impl Keyspace {
    /// Returns the new value of a user's key.
    pub(in crate::control) fn changed_user(&self, key: &str, rules: &[u8]) -> Result<Vec<u8>, UserError> {
        let known = self.get(key).map(|stored| &stored.value[..]);
        if known.is_none() && self.users().count() >= USERS_MAX {
            return Err(UserError::TooMany);
        }
        let apply = |user: Rules, rules| user.with(str::from_utf8(rules).map_err(|_| UserError::Syntax)?);
        let value = known.into_iter().chain([rules]).try_fold(Rules::default(), apply)?.to_string();
        if value.len() > VALUE_BYTES_MAX { Err(UserError::TooLong) } else { Ok(value.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_have_a_normal_form_that_gives_them_again() {
        let digest = "ab".repeat(32);
        for (rules, normal) in [
            ("", "off resetchannels -@all"),
            ("ON nopass allkeys allchannels allcommands -FLUSHALL", "on nopass ~* &* +@all -flushall"),
            ("%R~a:* %W~b %w~a:* &x &x +get +@write -get", "off %W~b ~a:* &x -@all +@write -get"),
            ("+get +@all -set -@all ~a &b resetkeys resetchannels", "off resetchannels -@all"),
            ("on ~a +get reset nopass #DIGEST #DIGEST", "off #DIGEST resetchannels -@all"),
            ("#DIGEST !DIGEST", "off resetchannels -@all"),
        ] {
            let user = Rules::default().with(&rules.replace("DIGEST", &digest)).unwrap();
            assert_eq!(user.to_string(), normal.replace("DIGEST", &digest));
            assert_eq!(Rules::default().with(&user.to_string()), Ok(user));
        }
        for rules in ["onn", "+", "%X~a", "%R", "#abc", ">plain", "on  off", "~a\nb", "é", "(+get)"] {
            assert_eq!(Rules::default().with(rules), Err(UserError::Syntax), "{rules}");
        }
        assert_eq!(Rules::default().with(&format!("!{digest}")), Err(UserError::NoSuchPassword));
    }

    #[test]
    fn changes_add_up_within_the_limits() {
        let mut keyspace = Keyspace::default();
        let mut change = |name: usize, rules: &str| {
            let key = user_key(&name.to_string());
            let value = keyspace.changed_user(&key, rules.as_bytes())?;
            keyspace.set(&key, &value, None).unwrap();
            Ok(String::from_utf8(value).unwrap())
        };
        (0..USERS_MAX).for_each(|name| drop(change(name, "on +get").unwrap()));
        assert_eq!(change(USERS_MAX, "on"), Err(UserError::TooMany));
        assert_eq!(change(0, &format!("~{}", "k".repeat(VALUE_BYTES_MAX - 8))), Err(UserError::TooLong));
        assert_eq!(change(0, "~a").unwrap(), "on ~a resetchannels -@all +get");
    }
}
