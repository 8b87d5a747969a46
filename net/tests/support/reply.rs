//! Encodes requests, and decodes the replies of RESP2 and RESP3. The server's tests of simulated nodes include this file too.
//!
//! It decodes with the command line's [`Head`]. `redis-protocol` would lose the order of maps and the text of doubles.

use std::io::{self, BufRead};

use quorate_resp::error_codes::untranslated;

use super::Head;

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Word(String),
    /// Without the code that the node has put in front for Redis clients, such as `NOREPLICAS` or `LIMIT`.
    Error(String),
    Int(i64),
    Bulk(Vec<u8>),
    Nil,
    Array(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
    Push(Vec<Reply>),
    /// A reply with its attributes.
    Attributed(Vec<(Reply, Reply)>, Box<Reply>),
}

impl Reply {
    /// Reads a reply. Returns an error if none begins, and panics if one is incomplete.
    pub(crate) fn read(stream: &mut dyn BufRead) -> io::Result<Self> {
        let mut line = String::new();
        if stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (kind, text) = line.trim_end().split_at(1);
        // The types that RESP3 adds are framed like those of RESP2.
        let framing = match kind {
            "," => "+",
            "=" => "$",
            "~" | ">" | "%" | "|" => "*",
            _ => kind,
        };
        let head = [framing, text].concat();
        Ok(match (kind, Head::decode(head.as_bytes()).unwrap_or_else(|| panic!("not RESP: {line:?}"))) {
            (",", _) => Self::bulk(text),
            (_, Head::Word(_)) => Self::Word(text.to_owned()),
            (_, Head::Error(error)) => Self::Error(String::from_utf8_lossy(untranslated(error)).into_owned()),
            (_, Head::Int(number)) => Self::Int(number),
            (_, Head::Nil) => Self::Nil,
            (_, Head::Bulk(length)) => {
                let mut bytes = vec![0; length + 2];
                stream.read_exact(&mut bytes).expect("the whole string");
                bytes.truncate(length);
                Self::Bulk(bytes)
            }
            (">", Head::Array(count)) => Self::Push(Self::read_many(stream, count)),
            ("%", Head::Array(count)) => Self::Map(Self::read_pairs(stream, count)),
            ("|", Head::Array(count)) => {
                Self::Attributed(Self::read_pairs(stream, count), Box::new(Self::read_nested(stream)))
            }
            (_, Head::Array(count)) => Self::Array(Self::read_many(stream, count)),
        })
    }

    fn read_many(stream: &mut dyn BufRead, count: usize) -> Vec<Self> {
        (0..count).map(|_| Self::read_nested(stream)).collect()
    }

    fn read_pairs(stream: &mut dyn BufRead, count: usize) -> Vec<(Self, Self)> {
        (0..count).map(|_| (Self::read_nested(stream), Self::read_nested(stream))).collect()
    }

    fn read_nested(stream: &mut dyn BufRead) -> Self {
        Self::read(stream).expect("the whole reply")
    }

    pub(crate) fn ok() -> Self {
        Self::Word("OK".to_owned())
    }

    pub(crate) fn bulk(text: impl AsRef<[u8]>) -> Self {
        Self::Bulk(text.as_ref().to_vec())
    }

    /// Returns the text of a simple or bulk string.
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
            Self::Word(text) => text.clone(),
            other => panic!("no text: {other:?}"),
        }
    }

    /// Returns a field of a map.
    pub(crate) fn field(&self, name: &str) -> Option<&Self> {
        let Self::Map(pairs) = self else { panic!("expected a map, got {self:?}") };
        pairs
            .iter()
            .find(|(known, _)| [Self::bulk(name), Self::Word(name.into())].contains(known))
            .map(|(_, value)| value)
    }

    /// Returns an integer field of a map.
    pub(crate) fn number(&self, name: &str) -> i64 {
        match self.field(name) {
            Some(Self::Int(number)) => *number,
            other => panic!("{name} is {other:?} in {self:?}"),
        }
    }

    /// Returns the text of an error.
    pub(crate) fn error(&self) -> &str {
        match self {
            Self::Error(text) => text,
            other => panic!("expected an error, got {other:?}"),
        }
    }

    /// Whether it is an error whose first word is `code`.
    pub(crate) fn is_error(&self, code: &str) -> bool {
        matches!(self, Self::Error(text) if text.split(' ').next() == Some(code))
    }
}

/// Appends a request.
pub(crate) fn push_request(out: &mut Vec<u8>, request: &[&str]) {
    out.extend_from_slice(format!("*{}\r\n", request.len()).as_bytes());
    for argument in request {
        out.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
        out.extend_from_slice(argument.as_bytes());
        out.extend_from_slice(b"\r\n");
    }
}
