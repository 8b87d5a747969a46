//! A RESP2 and RESP3 client that can send raw bytes.

#[path = "reply.rs"]
mod reply;

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use quorate::cli::resp_client::Head;
use quorate::report::Report;

use super::daemons::DEADLINE;

pub(crate) use reply::{Reply, push_request};

/// A connection.
#[derive(Debug)]
pub(crate) struct Resp {
    stream: BufReader<TcpStream>,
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
    #[track_caller]
    pub(crate) fn ask(&mut self, request: &[&str]) -> Reply {
        self.send(request);
        self.receive()
    }

    /// As [`Resp::ask`], with arguments that are separated by spaces.
    #[track_caller]
    pub(crate) fn ask_line(&mut self, line: &str) -> Reply {
        self.ask(&line.split(' ').collect::<Vec<_>>())
    }

    /// Sends a request whose reply is one line, and returns that as it arrives.
    pub(crate) fn ask_verbatim(&mut self, request: &[&str]) -> String {
        self.send(request);
        let mut line = String::new();
        self.stream.read_line(&mut line).expect("a reply");
        line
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

    #[track_caller]
    pub(crate) fn receive(&mut self) -> Reply {
        self.try_receive().expect("a reply, not the end of the connection")
    }

    /// Returns the next reply, unless the connection is closed.
    #[track_caller]
    pub(crate) fn try_receive(&mut self) -> Result<Reply, Closed> {
        match Reply::read(&mut self.stream) {
            Ok(reply) => Ok(reply),
            Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => Err(Closed),
            Err(error) => panic!("no reply within {DEADLINE:?} on {:?}: {error}", self.stream.get_ref()),
        }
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
    #[track_caller]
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
