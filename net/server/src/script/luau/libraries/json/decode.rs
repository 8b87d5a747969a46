//! `cjson.decode`, which accepts more than JSON: any bytes in a string, and any number that C's `strtod` reads.

use mlua::{Error, Lua, Result, Value};

use super::NESTING_MAX;
use crate::script::luau::budget::Budget;

pub(super) fn decode(lua: &Lua, budget: &Budget, text: &[u8]) -> Result<Value> {
    if text.len() >= 2 && text[..2].contains(&0) {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder { lua, budget, text, at: 0, token_at: 0, buffer: Vec::new() };
    let first = decoder.token()?;
    let value = decoder.value(first, 0)?;
    match decoder.token()? {
        Token::End => Ok(value),
        other => Err(decoder.unexpected("the end", &other)),
    }
}

enum Token {
    Scalar(Value),
    Punctuation(u8),
    End,
    Invalid(&'static str),
}

struct Decoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    text: &'a [u8],
    at: usize,
    /// Where the last token begins, or what is wrong in it.
    token_at: usize,
    buffer: Vec<u8>,
}

impl Decoder<'_> {
    fn value(&mut self, first: Token, depth: usize) -> Result<Value> {
        match first {
            Token::Scalar(value) => Ok(value),
            Token::Punctuation(b'[' | b'{') if depth == NESTING_MAX => Err(Error::runtime(format!(
                "Found too many nested data structures ({}) at character {}",
                depth + 1,
                self.at
            ))),
            Token::Punctuation(b'[') => self.table(b']', depth + 1),
            Token::Punctuation(b'{') => self.table(b'}', depth + 1),
            other => Err(self.unexpected("value", &other)),
        }
    }

    fn table(&mut self, close: u8, depth: usize) -> Result<Value> {
        let (table, mut token) = (self.lua.create_table()?, self.token()?);
        if matches!(token, Token::Punctuation(byte) if byte == close) {
            return Ok(Value::Table(table));
        }
        for index in 1_usize.. {
            if close == b']' {
                table.raw_seti(index, self.value(token, depth)?)?;
            } else {
                let (key, first) = (self.key(token)?, self.token()?);
                table.raw_set(key, self.value(first, depth)?)?;
            }
            token = match self.token()? {
                Token::Punctuation(b',') => self.token()?,
                Token::Punctuation(byte) if byte == close => break,
                other if close == b']' => return Err(self.unexpected("comma or array end", &other)),
                other => return Err(self.unexpected("comma or object end", &other)),
            };
        }
        Ok(Value::Table(table))
    }

    /// Reads the colon too.
    fn key(&mut self, first: Token) -> Result<Value> {
        let key = match first {
            Token::Scalar(key @ Value::String(_)) => key,
            other => return Err(self.unexpected("object key string", &other)),
        };
        match self.token()? {
            Token::Punctuation(b':') => Ok(key),
            other => Err(self.unexpected("colon", &other)),
        }
    }

    fn token(&mut self) -> Result<Token> {
        self.budget.step()?;
        self.at += count(&self.text[self.at..], |byte| b" \t\r\n".contains(byte));
        self.token_at = self.at;
        let rest = &self.text[self.at..];
        let (token, len) = match rest {
            [] | [0, ..] => (Token::End, 0),
            [byte @ (b'[' | b']' | b'{' | b'}' | b':' | b','), ..] => (Token::Punctuation(*byte), 1),
            [b'"', ..] => return self.string(),
            [b't', b'r', b'u', b'e', ..] => (Token::Scalar(Value::Boolean(true)), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Scalar(Value::Boolean(false)), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Scalar(Value::NULL), 4),
            [b'+' | b'-' | b'0'..=b'9', ..] => return self.number("invalid number"),
            [b'i' | b'I' | b'n' | b'N', ..] => return self.number("invalid token"),
            _ => (Token::Invalid("invalid token"), 0),
        };
        self.at += len;
        Ok(token)
    }

    fn number(&mut self, fault: &'static str) -> Result<Token> {
        let rest = &self.text[self.at..];
        let digits = &rest[..number_len(rest)];
        self.at += digits.len();
        let number = match str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()) {
            Some(number) => Some(number),
            // Lua reads the hexadecimal ones.
            None => self.lua.coerce_number(Value::String(self.lua.create_string(digits)?))?,
        };
        Ok(number.map_or(Token::Invalid(fault), |number| Token::Scalar(Value::Number(number))))
    }

    fn string(&mut self) -> Result<Token> {
        self.buffer.clear();
        self.at += 1;
        let fault = loop {
            let rest = &self.text[self.at..];
            let (plain, rest) = rest.split_at(count(rest, |byte| !matches!(byte, b'"' | b'\\' | 0)));
            self.buffer.extend_from_slice(plain);
            self.at += plain.len();
            let (character, len) = match rest {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Token::Scalar(Value::String(self.lua.create_string(&self.buffer)?)));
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
        Ok(Token::Invalid(fault))
    }

    fn unexpected(&self, expected: &str, token: &Token) -> Error {
        let found = match token {
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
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
