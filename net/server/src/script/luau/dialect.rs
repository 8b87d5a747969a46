//! Rewrites the Lua 5.1 source that Luau would read differently, keeping each line where it is.
//!
//! - `\x`, `\z` and `\u` in a string stand for these letters.
//! - A function with `...` has the local `arg`: the table of its further arguments, or nil if it uses `...` itself.
//!
//! Malformed source is left for the compiler to refuse.

use std::ops::Range;

/// Returns the source for Luau.
pub(super) fn translate(source: &[u8]) -> Vec<u8> {
    let mut scanner = Scanner { source, ..Scanner::default() };
    while scanner.at < source.len() {
        scanner.token();
    }
    scanner.edits.sort_by_key(|(range, _)| range.start);
    let (mut out, mut copied) = (Vec::with_capacity(source.len()), 0);
    for (range, text) in scanner.edits {
        out.extend_from_slice(&source[copied..range.start]);
        out.extend_from_slice(text.as_bytes());
        copied = range.end;
    }
    out.extend_from_slice(&source[copied..]);
    out
}

#[derive(Default)]
struct Scanner<'a> {
    source: &'a [u8],
    at: usize,
    /// The blocks that are open.
    depth: usize,
    functions: Vec<Function>,
    /// Where the name `arg` last occurred.
    arg_at: usize,
    edits: Vec<(Range<usize>, &'static str)>,
}

#[derive(Default)]
struct Function {
    /// That of its own block.
    depth: usize,
    /// `None` within its parameters.
    body_at: Option<usize>,
    takes_dots: bool,
    uses_dots: bool,
}

impl Scanner<'_> {
    fn token(&mut self) {
        let rest = &self.source[self.at..];
        let word_len = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
        self.at += match rest {
            _ if word_len > 0 => {
                self.word(&rest[..word_len]);
                word_len
            }
            [b'-', b'-', comment @ ..] => {
                let line_len = || comment.iter().take_while(|byte| !b"\r\n".contains(byte)).count();
                2 + long_string_len(comment).unwrap_or_else(line_len)
            }
            [quote @ (b'"' | b'\''), ..] => self.string_len(*quote),
            [b'.', b'.', b'.', ..] => {
                if let Some(function) = self.functions.last_mut() {
                    function.takes_dots |= function.body_at.is_none();
                    function.uses_dots |= function.body_at.is_some();
                }
                3
            }
            [b')', ..] => {
                if let Some(function) = self.functions.last_mut() {
                    function.body_at.get_or_insert(self.at + 1);
                }
                1
            }
            _ => long_string_len(rest).unwrap_or(1),
        };
    }

    fn word(&mut self, word: &[u8]) {
        match word {
            b"arg" => self.arg_at = self.at,
            b"do" | b"if" | b"repeat" => self.depth += 1,
            b"function" => {
                self.depth += 1;
                self.functions.push(Function { depth: self.depth, ..Function::default() });
            }
            b"end" | b"until" => {
                let (depth, arg_at) = (self.depth, self.arg_at);
                if let Some(function) = self.functions.pop_if(|function| function.depth == depth)
                    && let Some(at) = function.body_at.filter(|at| function.takes_dots && *at <= arg_at)
                {
                    let table = " local arg = {n = _G.select('#', ...), ...};";
                    self.edits.push((at..at, if function.uses_dots { " local arg;" } else { table }));
                }
                self.depth = depth.saturating_sub(1);
            }
            _ => {}
        }
    }

    fn string_len(&mut self, quote: u8) -> usize {
        let mut at = self.at + 1;
        while let Some(&byte) = self.source.get(at).filter(|byte| **byte != quote) {
            if byte == b'\\' && matches!(self.source.get(at + 1), Some(b'x' | b'z' | b'u')) {
                self.edits.push((at..at + 1, ""));
            }
            at += if byte == b'\\' { 2 } else { 1 };
        }
        at + 1 - self.at
    }
}

/// Returns the length of the `[==[ ]==]` at the start of `text`, or of all of it if that is not closed.
fn long_string_len(text: &[u8]) -> Option<usize> {
    let level_of = |text: &[u8], bracket: u8| {
        let (_, rest) = text.split_first().filter(|(first, _)| **first == bracket)?;
        Some(rest.iter().take_while(|byte| **byte == b'=').count()).filter(|level| rest.get(*level) == Some(&bracket))
    };
    let level = level_of(text, b'[')?;
    let close = (level + 2..text.len()).find(|at| level_of(&text[*at..], b']') == Some(level));
    Some(close.map_or(text.len(), |at| at + level + 2))
}
