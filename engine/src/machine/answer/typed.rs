//! Answers that need RESP3's types, or more depth than an [`Answer`] has. Not a stable API.
//!
//! Such an answer is an array of the word `typed` and one bulk. The bulk holds a tree in the usual encoding, of any depth and
//! with the further tags of [`Token`].

use super::{Answer, AnswerSink, BULK};

const MARK: &str = "typed";

const DOUBLE: u8 = 8;
const SET: u8 = 9;
const NULL_ARRAY: u8 = 10;
const PAIRS: u8 = 11;
const PAIR: u8 = 12;
const NAMED: u8 = 13;
const NAME: u8 = 14;
const FALSE: u8 = 15;
const TRUE: u8 = 16;

/// A node of a typed answer. Its members follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token<'a> {
    /// What any answer can hold.
    Plain(Answer<'a>),
    /// The text of a floating-point number.
    Double(&'a [u8]),
    /// So many members without an order.
    Set(u32),
    /// No value, in place of an array.
    NullArray,
    /// So many of [`Token::Pair`]: nested in RESP3, and flat in RESP2.
    Pairs(u32),
    /// Two members.
    Pair,
    /// So many of [`Token::Name`]: a map in RESP3, and an array of pairs in RESP2.
    Named(u32),
    /// A name and its value.
    Name,
    /// True or false.
    Boolean(bool),
}

impl Token<'_> {
    /// Returns how many nodes follow as its members.
    #[inline]
    #[must_use]
    pub fn member_count(self) -> u64 {
        match self {
            Self::Plain(Answer::Array { count, .. }) | Self::Set(count) => count.into(),
            Self::Pairs(count) | Self::Named(count) => count.into(),
            Self::Plain(Answer::Map { count, .. }) => 2 * u64::from(count),
            Self::Pair | Self::Name => 2,
            Self::Plain(_) | Self::Double(_) | Self::NullArray | Self::Boolean(_) => 0,
        }
    }
}

/// Iterates over the nodes of a typed answer, front to back.
#[derive(Clone, Debug)]
pub struct Tokens<'a>(&'a [u8]);

impl<'a> Tokens<'a> {
    /// Returns `None` for any other answer.
    #[inline]
    #[must_use]
    pub fn of(answer: &'a [u8]) -> Option<Self> {
        let (Answer::Array { count: 2, rest }, _) = Answer::read(answer)? else { return None };
        let (_, rest) = Answer::read(rest).filter(|(mark, _)| *mark == Answer::Word(MARK.as_bytes()))?;
        if let (Answer::Bulk(tree), _) = Answer::read(rest)? { Some(Self(tree)) } else { None }
    }

    /// Continues with what [`Tokens::rest`] has returned.
    #[inline]
    #[must_use]
    pub fn resume(rest: &'a [u8]) -> Self {
        Self(rest)
    }

    /// Returns the bytes of the nodes that are left.
    #[inline]
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// Whether they are exactly one tree.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let (mut tokens, mut missing) = (self.clone(), 1_u64);
        while missing > 0 {
            let Some(token) = tokens.next() else { return false };
            missing = missing - 1 + token.member_count();
        }
        tokens.0.is_empty()
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    #[inline]
    fn next(&mut self) -> Option<Token<'a>> {
        let (&tag, rest) = self.0.split_first()?;
        let counted = || rest.split_first_chunk().map(|(count, rest)| (u32::from_le_bytes(*count), rest));
        let (token, rest) = match tag {
            DOUBLE => {
                let (text, rest) = counted().and_then(|(len, rest)| rest.split_at_checked(len as usize))?;
                (Token::Double(text), rest)
            }
            SET => counted().map(|(count, rest)| (Token::Set(count), rest))?,
            PAIRS => counted().map(|(count, rest)| (Token::Pairs(count), rest))?,
            NAMED => counted().map(|(count, rest)| (Token::Named(count), rest))?,
            NULL_ARRAY => (Token::NullArray, rest),
            PAIR => (Token::Pair, rest),
            NAME => (Token::Name, rest),
            FALSE | TRUE => (Token::Boolean(tag == TRUE), rest),
            _ => Answer::read(self.0).map(|(answer, rest)| (Token::Plain(answer), rest))?,
        };
        self.0 = rest;
        Some(token)
    }
}

#[doc(hidden)]
impl AnswerSink<'_> {
    /// Answers the tree that `write` produces, which may use [`AnswerSink::token`].
    pub fn typed<R>(&mut self, write: impl FnOnce(&mut Self) -> R) -> R {
        self.array(2);
        self.word(MARK);
        self.head(BULK, 0);
        let start = self.out.as_ref().map_or(0, |out| out.len());
        let result = write(self);
        if let Some(out) = self.room(0) {
            let len = u32::try_from(out.len() - start).expect("answers are bounded far below 4 GiB");
            out[start - size_of::<u32>()..start].copy_from_slice(&len.to_le_bytes());
        }
        result
    }

    /// Writes a node, without its members.
    #[inline(always)]
    pub fn token(&mut self, token: Token<'_>) {
        match token {
            Token::Plain(Answer::Ok) => self.ok(),
            Token::Plain(Answer::Nil) => self.nil(),
            Token::Plain(Answer::Int(number)) => self.int(number),
            Token::Plain(Answer::Bulk(bytes)) => self.bulk(bytes),
            Token::Plain(Answer::Word(word)) => self.text(super::WORD, word),
            Token::Plain(Answer::Error(text)) => self.text(super::ERROR, text),
            Token::Plain(Answer::Array { count, .. }) => self.array(count as usize),
            Token::Plain(Answer::Map { count, .. }) => self.map(count as usize),
            Token::Double(text) => self.text(DOUBLE, text),
            Token::Set(count) => self.head(SET, count as usize),
            Token::NullArray => self.tag(NULL_ARRAY),
            Token::Pairs(count) => self.head(PAIRS, count as usize),
            Token::Pair => self.tag(PAIR),
            Token::Named(count) => self.head(NAMED, count as usize),
            Token::Name => self.tag(NAME),
            Token::Boolean(value) => self.tag(if value { TRUE } else { FALSE }),
        }
    }

    /// Writes the head of `count` members.
    pub fn counted(&mut self, token: fn(u32) -> Token<'static>, count: usize) {
        self.token(token(u32::try_from(count).expect("answers are bounded far below 4 GiB")));
    }

    /// Answers [`Token::NullArray`].
    pub fn null_array(&mut self) {
        self.typed(|answer| answer.token(Token::NullArray));
    }
}
