//! Collection commands with mostly valid arguments, which random bytes rarely form.

use std::sync::LazyLock;

use quorate::families;
use quorate::resp::catalog::BASE;
use quorate::resp::table::{Argument, ArgumentKind, CommandRow};
use quorate_engine::machine::collections;
use quorate_engine::machine::extension::Encoded;

use crate::script::Script;

/// A command as a client sends it.
pub(crate) struct Request {
    name: &'static str,
    args: Vec<Vec<u8>>,
}

impl Request {
    /// Reads a command on `keys`. Some of its members, scores and ids may be derived from `serial`.
    pub(crate) fn read(script: &mut Script<'_>, keys: &[&[u8]], serial: u64) -> Self {
        let spec = script.choose(&SPECS);
        let family = match spec.name.trim_start_matches('b').as_bytes()[0] {
            _ if spec.name.contains("bit") => Family::Bitmap,
            b'p' => Family::HyperLogLog,
            b's' => Family::Set,
            b'z' => Family::SortedSet,
            b'x' => Family::Stream,
            _ => Family::List,
        };
        let mut words = Words { script, keys, family, serial, key_count: None, args: Vec::new() };
        spec.arguments.iter().for_each(|argument| words.push(argument));
        let mut args = words.args;
        match script.byte() {
            0..=239 => {}
            240..=247 => drop(args.pop()),
            _ => args.insert(script.below(args.len() + 1), script.item().to_vec()),
        }
        Self { name: spec.name, args }
    }

    pub(crate) fn words(&self) -> Vec<&[u8]> {
        self.name.split('|').map(str::as_bytes).chain(self.args.iter().map(Vec::as_slice)).collect()
    }

    /// Whether it may add far more bytes than its arguments have.
    pub(crate) fn pads_string(&self) -> bool {
        ["setbit", "bitfield", "pfadd"].contains(&self.name)
    }

    /// Returns the engine's command, which need not be valid.
    pub(crate) fn encode(&self, random: u64) -> Encoded {
        collections::find(self.name).expect("one of its names").encode(self.args.iter().map(Vec::as_slice), random)
    }
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.words().join(&b' ').escape_ascii())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    Set,
    SortedSet,
    List,
    Stream,
    Bitmap,
    HyperLogLog,
}

struct Words<'a, 'b> {
    script: &'a mut Script<'b>,
    keys: &'a [&'a [u8]],
    family: Family,
    serial: u64,
    /// What `numkeys` has announced.
    key_count: Option<usize>,
    args: Vec<Vec<u8>>,
}

impl Words<'_, '_> {
    fn push(&mut self, argument: &Argument) {
        if argument.is_optional && self.script.byte().is_multiple_of(2) {
            return;
        }
        let times = if argument.is_multiple { self.key_count.unwrap_or_else(|| 1 + self.script.below(3)) } else { 1 };
        for time in 0..times {
            self.args.extend(argument.token.filter(|_| time == 0 || argument.is_multiple_token).map(Vec::from));
            let word = match argument.kind {
                ArgumentKind::PureToken => continue,
                ArgumentKind::OneOf => {
                    let choice = self.script.below(argument.arguments.len());
                    self.push(&argument.arguments[choice]);
                    continue;
                }
                ArgumentKind::Block => {
                    argument.arguments.iter().for_each(|part| self.push(part));
                    continue;
                }
                ArgumentKind::Key(_) => self.key(),
                _ if argument.name == "numkeys" => self.key_count.insert(1 + self.script.below(3)).to_string().into(),
                ArgumentKind::Integer | ArgumentKind::UnixTime => self.word(INTEGERS),
                ArgumentKind::Double => self.word(SCORES),
                ArgumentKind::Pattern | ArgumentKind::String => match argument.name {
                    "encoding" => self.word(&["u1", "i1", "u8", "i13", "u63", "i64", "u64"]),
                    "group" => self.word(&["g", "g", "g", "h"]),
                    "consumer" | "member" | "element" | "pivot" | "field" | "value" => self.word(NAMES),
                    _ if self.family == Family::Stream => self.word(IDS),
                    _ => self.word(BOUNDS),
                },
            };
            self.args.push(word);
        }
    }

    /// Mostly one of two that other families leave alone, since a key of another type ends a command early.
    fn key(&mut self) -> Vec<u8> {
        let byte = usize::from(self.script.byte());
        let at = if byte < 240 { 2 * self.family as usize + usize::from(byte % 4 == 3) } else { byte };
        self.keys[at % self.keys.len()].to_vec()
    }

    fn word(&mut self, usual: &[&str]) -> Vec<u8> {
        match self.script.byte() {
            byte @ 0..=191 => usual[usize::from(byte) % usual.len()].into(),
            192..=215 => self.serial.to_string().into(),
            // In no order.
            216..=231 => (self.serial * 7919 % 1009).to_string().into(),
            byte @ 232..=239 => format!("{:01$}", self.serial, 16 << (byte % 8)).into(),
            byte => self.script.bytes(2 * usize::from(byte - 240)).to_vec(),
        }
    }
}

/// In the order of the engine's table, which only grows, so that kept inputs keep their meaning.
static SPECS: LazyLock<Vec<&CommandRow>> = LazyLock::new(|| {
    let all = || BASE.all().chain(families::specs());
    collections::names().map(|name| all().find(|spec| spec.name == name).expect("a node serves it")).collect()
});

const NAMES: &[&str] = &["a", "b", "c", "1", ""];
const INTEGERS: &[&str] = &[
    "0",
    "1",
    "-1",
    "2",
    "-2",
    "3",
    "10",
    "-10",
    "100",
    "1700000000001",
    "9223372036854775807",
    "-9223372036854775808",
];
const SCORES: &[&str] = &["0", "1", "-1", "1.5", "-0", "inf", "-inf", "1e308", "5e-324", "(1", "(0", "nan"];
const BOUNDS: &[&str] = &["0", "-1", "1", "2", "-2", "100", "-", "+", "[a", "(b", "[", "(1", "-inf", "inf"];
const IDS: &[&str] = &[
    "0",
    "0",
    "-",
    "+",
    ">",
    ">",
    "$",
    "*",
    "1",
    "2",
    "0-1",
    "1-1",
    "2-*",
    "(1",
    "(1-1",
    "100",
    "18446744073709551615-18446744073709551615",
];
