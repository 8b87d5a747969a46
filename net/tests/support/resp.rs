//! A RESP2 and RESP3 client that can send raw bytes.
//!
//! It decodes with the command line's [`Head`]. `redis-protocol` would lose the order of maps and the text of doubles.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use quorate::cli::resp_client::Head;
use quorate::report::Report;

use super::daemons::DEADLINE;

/// A connection.
#[derive(Debug)]
pub(crate) struct Resp {
    stream: BufReader<TcpStream>,
}

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Word(String),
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

/// The connection was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closed;

impl Resp {
    pub(crate) fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap_or_else(|error| panic!("{address}: {error}"));
        Self::over(stream)
    }

    /// Connects, if the address has a listener.
    pub(crate) fn try_connect(address: &str) -> Option<Self> {
        TcpStream::connect(address).ok().map(Self::over)
    }

    fn over(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(DEADLINE)).expect("not zero");
        stream.set_write_timeout(Some(DEADLINE)).expect("not zero");
        stream.set_nodelay(true).expect("it is TCP");
        Self { stream: BufReader::with_capacity(64 << 10, stream) }
    }

    /// Sends a request and waits for its reply.
    pub(crate) fn ask(&mut self, request: &[&str]) -> Reply {
        self.send(request);
        self.receive()
    }

    /// As [`Resp::ask`], with arguments that are separated by spaces.
    pub(crate) fn ask_line(&mut self, line: &str) -> Reply {
        self.ask(&line.split(' ').collect::<Vec<_>>())
    }

    /// Sends a request without waiting for its reply.
    pub(crate) fn send(&mut self, request: &[&str]) {
        let mut bytes = Vec::new();
        push_request(&mut bytes, request);
        self.send_bytes(&bytes);
    }

    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) {
        self.try_send_bytes(bytes).expect("the node reads");
    }

    /// Sends bytes to a node that may have closed the connection.
    pub(crate) fn try_send_bytes(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Sends all requests and receives all replies, a thousand at a time.
    pub(crate) fn pipeline<'a>(&mut self, requests: impl Iterator<Item = Vec<&'a str>>) -> Vec<Reply> {
        let requests: Vec<Vec<&str>> = requests.collect();
        let mut replies = Vec::with_capacity(requests.len());
        for part in requests.chunks(1_000) {
            let mut bytes = Vec::new();
            part.iter().for_each(|request| push_request(&mut bytes, request));
            self.send_bytes(&bytes);
            replies.extend(part.iter().map(|_| self.receive()));
        }
        replies
    }

    pub(crate) fn receive(&mut self) -> Reply {
        self.try_receive().expect("a reply, not the end of the connection")
    }

    /// Returns the next reply, unless the connection is closed.
    pub(crate) fn try_receive(&mut self) -> Result<Reply, Closed> {
        let mut line = String::new();
        match self.stream.read_line(&mut line) {
            Ok(0) => return Err(Closed),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => return Err(Closed),
            Err(error) => panic!("no reply within {DEADLINE:?}: {error}"),
            Ok(_) => {}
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
            (",", _) => Reply::bulk(text),
            (_, Head::Word(_)) => Reply::Word(text.to_owned()),
            (_, Head::Error(_)) => Reply::Error(text.to_owned()),
            (_, Head::Int(number)) => Reply::Int(number),
            (_, Head::Nil) => Reply::Nil,
            (_, Head::Bulk(length)) => {
                let mut bytes = vec![0; length + 2];
                self.stream.read_exact(&mut bytes).expect("the whole string");
                bytes.truncate(length);
                Reply::Bulk(bytes)
            }
            (">", Head::Array(count)) => Reply::Push(self.receive_many(count)),
            ("%", Head::Array(count)) => Reply::Map(self.receive_pairs(count)),
            ("|", Head::Array(count)) => Reply::Attributed(self.receive_pairs(count), Box::new(self.receive())),
            (_, Head::Array(count)) => Reply::Array(self.receive_many(count)),
        })
    }

    fn receive_many(&mut self, count: usize) -> Vec<Reply> {
        (0..count).map(|_| self.receive()).collect()
    }

    fn receive_pairs(&mut self, count: usize) -> Vec<(Reply, Reply)> {
        (0..count).map(|_| (self.receive(), self.receive())).collect()
    }

    /// Returns the node's status report, if it sends one.
    pub(crate) fn try_status(&mut self) -> Option<Report> {
        let mut request = Vec::new();
        push_request(&mut request, &["NODE", "STATUS"]);
        self.try_send_bytes(&request).ok()?;
        match self.try_receive().ok()? {
            Reply::Bulk(text) => Report::parse(&String::from_utf8_lossy(&text)).ok(),
            _ => None,
        }
    }

    /// Whether the node closes the connection without another reply.
    pub(crate) fn is_closed(&mut self) -> bool {
        self.try_receive() == Err(Closed)
    }

    /// Whether nothing arrives for a moment. This is only a hint that nothing will.
    pub(crate) fn is_silent(&mut self, moment: Duration) -> bool {
        self.stream.get_ref().set_read_timeout(Some(moment)).expect("not zero");
        let is_silent = self.stream.fill_buf().is_err();
        self.stream.get_ref().set_read_timeout(Some(DEADLINE)).expect("not zero");
        is_silent
    }
}

impl Reply {
    pub(crate) fn ok() -> Self {
        Self::Word("OK".to_owned())
    }

    pub(crate) fn bulk(text: impl AsRef<[u8]>) -> Self {
        Self::Bulk(text.as_ref().to_vec())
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
