//! A client of Server-Sent Events.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use crate::daemons::DEADLINE;

pub(crate) struct Source<S = TcpStream> {
    pub(super) stream: BufReader<S>,
    pub(super) head: String,
    pub(super) last_id: String,
}

pub(super) fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream
}

impl Source {
    pub(crate) fn open(address: &str, query: &str) -> Self {
        Self::open_with(address, query, "")
    }

    pub(super) fn open_with(address: &str, query: &str, headers: &str) -> Self {
        Self::over(connect(address), &format!("GET /feed?{query} HTTP/1.1\r\n{headers}\r\n"))
    }
}

impl<S: Read + Write> Source<S> {
    /// Sends a request and reads the head of the response.
    pub(super) fn over(mut stream: S, request: &str) -> Self {
        stream.write_all(request.as_bytes()).unwrap();
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).unwrap() > 2 {}
        Self { stream, head, last_id: String::new() }
    }

    /// Returns the events before `live`.
    pub(crate) fn until_live(&mut self) -> Vec<Value> {
        assert!(self.head.starts_with("HTTP/1.1 200"), "{}", self.rest());
        std::iter::from_fn(|| self.message()).collect()
    }

    pub(crate) fn next(&mut self) -> Value {
        std::iter::repeat_with(|| self.message()).flatten().next().unwrap()
    }

    /// Returns the head, and all that comes until the response ends.
    pub(crate) fn rest(&mut self) -> String {
        let mut text = self.head.clone();
        self.stream.read_to_string(&mut text).unwrap();
        text
    }

    /// Returns the data of the next message, or `None` for `live`.
    fn message(&mut self) -> Option<Value> {
        let (mut data, mut is_live, began) = (None, false, std::time::Instant::now());
        loop {
            assert!(began.elapsed() < DEADLINE, "only keep-alives have come");
            let mut line = String::new();
            assert_ne!(self.stream.read_line(&mut line).unwrap(), 0, "the stream has ended");
            assert!(!line.contains('\r'), "a browser would end the line there: {line:?}");
            match line.trim_end().split_once(": ") {
                Some(("id", id)) => id.clone_into(&mut self.last_id),
                Some(("data", json)) => assert_eq!(data.replace(serde_json::from_str::<Value>(json).unwrap()), None),
                Some(("event", "live")) => is_live = true,
                Some(("retry" | "", _)) => {}
                None if line == "\n" && data.is_some() => return data.filter(|_| !is_live).map(without_position),
                _ => assert_eq!(line, "\n"),
            }
        }
    }
}

fn without_position(mut event: Value) -> Value {
    event.as_object_mut().unwrap().retain(|name, _| name != "group" && name != "id");
    event
}
