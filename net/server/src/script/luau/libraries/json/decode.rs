//! `cjson.decode`, which accepts more than JSON: any bytes in a string, and any number that C's `strtod` reads.

use std::ffi::c_int;

use mlua::{Error, Result};

use super::{CHUNK_LEN, NESTING_MAX, VALUE_BYTES};
use crate::script::luau::raw::{Item, Stack};

#[derive(Default)]
pub(super) struct Decoder {
    at: usize,
    /// Where the last token begins, or what is wrong in it.
    token_at: usize,
    /// The last string.
    buffer: Vec<u8>,
    /// One for each table on the stack. Above an object lies the key of its open member.
    open: Vec<Table>,
}

#[derive(Clone, Copy)]
struct Table {
    close: u8,
    len: c_int,
}

#[derive(Clone, Copy)]
enum Token {
    /// It is in the buffer.
    String,
    Scalar(Item<'static>),
    Punctuation(u8),
    End,
    Invalid(&'static str),
}

impl Decoder {
    /// Reads a chunk. Returns whether it was the last.
    pub(super) fn advance(&mut self, stack: &mut Stack, text: &[u8]) -> Result<bool> {
        if self.open.is_empty() {
            stack.pop(1);
            if text.len() >= 2 && text[..2].contains(&0) {
                return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
            }
        }
        let (start, mut count) = (self.at, 0);
        while count + (self.at - start) / VALUE_BYTES < CHUNK_LEN {
            if self.member(stack, text)? && self.store(stack, text)? {
                return Ok(true);
            }
            count += 1;
        }
        Ok(false)
    }

    /// Reads the next member of the innermost table, or its end if it is empty. Returns whether a whole value is on top then.
    fn member(&mut self, stack: &mut Stack, text: &[u8]) -> Result<bool> {
        let mut token = self.token(stack, text);
        match (self.open.last(), token) {
            (Some(Table { close, len: 0 }), Token::Punctuation(byte)) if byte == *close => {
                self.open.pop();
                return Ok(true);
            }
            (Some(Table { close: b'}', .. }), Token::String) => {
                stack.push(Item::String(&self.buffer));
                token = match self.token(stack, text) {
                    Token::Punctuation(b':') => self.token(stack, text),
                    other => return Err(self.unexpected("colon", other)),
                };
            }
            (Some(Table { close: b'}', .. }), _) => return Err(self.unexpected("object key string", token)),
            _ => {}
        }
        match token {
            Token::String => stack.push(Item::String(&self.buffer)),
            Token::Scalar(item) => stack.push(item),
            Token::Punctuation(b'[' | b'{') if self.open.len() == NESTING_MAX => {
                let (depth, at) = (NESTING_MAX + 1, self.at);
                return Err(Error::runtime(format!(
                    "Found too many nested data structures ({depth}) at character {at}"
                )));
            }
            Token::Punctuation(byte @ (b'[' | b'{')) => {
                stack.push(Item::Table);
                self.open.push(Table { close: if byte == b'[' { b']' } else { b'}' }, len: 0 });
                return Ok(false);
            }
            other => return Err(self.unexpected("value", other)),
        }
        Ok(true)
    }

    /// Moves the value on top into its table, and so each table that ends with it. Returns whether the document has ended.
    fn store(&mut self, stack: &mut Stack, text: &[u8]) -> Result<bool> {
        while let Some(Table { close, len }) = self.open.pop() {
            let len = len.saturating_add(1);
            if close == b']' {
                stack.set_element(len);
            } else {
                stack.set_field();
            }
            match self.token(stack, text) {
                Token::Punctuation(b',') => {
                    self.open.push(Table { close, len });
                    return Ok(false);
                }
                Token::Punctuation(byte) if byte == close => {}
                other if close == b']' => return Err(self.unexpected("comma or array end", other)),
                other => return Err(self.unexpected("comma or object end", other)),
            }
        }
        match self.token(stack, text) {
            Token::End => Ok(true),
            other => Err(self.unexpected("the end", other)),
        }
    }

    fn token(&mut self, stack: &mut Stack, text: &[u8]) -> Token {
        self.at += count(&text[self.at..], |byte| matches!(byte, b' ' | b'\t' | b'\r' | b'\n'));
        self.token_at = self.at;
        let rest = &text[self.at..];
        let (token, len) = match rest {
            [] | [0, ..] => (Token::End, 0),
            [byte @ (b'[' | b']' | b'{' | b'}' | b':' | b','), ..] => (Token::Punctuation(*byte), 1),
            [b'"', ..] => return self.string(text),
            [b't', b'r', b'u', b'e', ..] => (Token::Scalar(Item::Boolean(true)), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Scalar(Item::Boolean(false)), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Scalar(Item::Null), 4),
            [b'+' | b'-' | b'0'..=b'9', ..] => number(stack, rest, "invalid number"),
            [b'i' | b'I' | b'n' | b'N', ..] => number(stack, rest, "invalid token"),
            _ => (Token::Invalid("invalid token"), 0),
        };
        self.at += len;
        token
    }

    fn string(&mut self, text: &[u8]) -> Token {
        self.buffer.clear();
        self.at += 1;
        let fault = loop {
            let rest = &text[self.at..];
            let (plain, rest) = rest.split_at(count(rest, |byte| !matches!(byte, b'"' | b'\\' | 0)));
            self.buffer.extend_from_slice(plain);
            self.at += plain.len();
            let (character, len) = match rest {
                [b'"', ..] => {
                    self.at += 1;
                    return Token::String;
                }
                [b'\\', b'u', ..] => match unicode_escape(rest) {
                    Some(escape) => escape,
                    None => break "invalid unicode escape code",
                },
                [b'\\', rest @ ..] => match br#""\/bfnrt"#.iter().position(|name| Some(name) == rest.first()) {
                    Some(index) => (char::from(b"\"\\/\x08\x0c\n\r\t"[index]), 2),
                    None => break "invalid escape code",
                },
                _ => break "unexpected end of string",
            };
            self.buffer.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += len;
        };
        self.token_at = self.at;
        Token::Invalid(fault)
    }

    fn unexpected(&self, expected: &str, token: Token) -> Error {
        let found = match token {
            Token::String => "T_STRING",
            Token::Scalar(Item::Number(_)) => "T_NUMBER",
            Token::Scalar(Item::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::Punctuation(b'[') => "T_ARR_BEGIN",
            Token::Punctuation(b']') => "T_ARR_END",
            Token::Punctuation(b'{') => "T_OBJ_BEGIN",
            Token::Punctuation(b'}') => "T_OBJ_END",
            Token::Punctuation(b':') => "T_COLON",
            Token::Punctuation(_) => "T_COMMA",
            Token::End => "T_END",
            Token::Invalid(fault) => fault,
        };
        Error::runtime(format!("Expected {expected} but found {found} at character {}", self.token_at + 1))
    }
}

/// Returns the token at the start of `text`, and its length.
fn number(stack: &mut Stack, text: &[u8], fault: &'static str) -> (Token, usize) {
    let digits = &text[..number_len(text)];
    // Lua reads the hexadecimal ones.
    let number = str::from_utf8(digits).ok().and_then(|it| it.parse().ok()).or_else(|| stack.parse_number(digits));
    (number.map_or(Token::Invalid(fault), |number| Token::Scalar(Item::Number(number))), digits.len())
}

fn count(text: &[u8], is_wanted: impl Fn(&u8) -> bool) -> usize {
    text.iter().take_while(|byte| is_wanted(byte)).count()
}

/// Returns the character of one `\uXXXX` or of a surrogate pair, and the length of that.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let unit_at = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        let unit = digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)?))?;
        u16::try_from(unit).ok()
    };
    let character = char::decode_utf16([0, 6].into_iter().map_while(unit_at)).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}

/// Returns how much of `text` C's `strtod` reads.
fn number_len(text: &[u8]) -> usize {
    let sign_len = |text: &[u8]| usize::from(matches!(text.first(), Some(b'+' | b'-')));
    let rest = &text[sign_len(text)..];
    let has = |word: &str| rest.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()));
    let float_len = |text: &[u8], is_digit: fn(&u8) -> bool, exponent: u8| {
        let whole = count(text, is_digit);
        let fraction = text[whole..].strip_prefix(b".").map(|rest| count(rest, is_digit));
        let mantissa = whole + fraction.map_or(0, |digits| 1 + digits);
        let power = text[mantissa..].split_first().filter(|(mark, _)| mark.to_ascii_lowercase() == exponent);
        let power = power.map(|(_, rest)| (sign_len(rest), count(&rest[sign_len(rest)..], u8::is_ascii_digit)));
        let power = power.filter(|(_, digits)| *digits > 0).map_or(0, |(sign, digits)| 1 + sign + digits);
        (whole + fraction.unwrap_or(0) > 0).then_some(mantissa + power)
    };
    let word = ["infinity", "inf", "nan"].into_iter().find(|word| has(word)).map(str::len);
    let hexadecimal = || Some(2 + float_len(rest.get(2..).filter(|_| has("0x"))?, u8::is_ascii_hexdigit, b'p')?);
    let len = word.or_else(hexadecimal).or_else(|| float_len(rest, u8::is_ascii_digit, b'e'));
    len.map_or(0, |len| sign_len(text) + len)
}
