//! Parses the request of a connection, and writes response heads. No response quotes the request, which may hold a password.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use quorate_engine::feed::Cursor;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::ids::Name;

const HEADERS_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 1024;
/// For a user name or a password.
const CREDENTIAL_BYTES_MAX: usize = 512;
/// `X-Accel-Buffering` keeps nginx from holding events back.
const STREAM_HEADERS: &str = "Content-Type: text/event-stream; charset=utf-8\r\nX-Accel-Buffering: no\r\n";
/// Asks the browser to reconnect after so many milliseconds.
const RETRY: &str = "retry: 1000\n\n";

/// The parts of a request head that matter here.
#[derive(Default)]
pub(super) struct Head {
    method: String,
    target: String,
    origin: Option<String>,
    host: Option<String>,
    authorization: Option<String>,
    last_event_id: Option<String>,
    is_event_source: bool,
}

/// What a reader asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query {
    pub(super) prefix: Vec<u8>,
    pub(super) start: Start,
    /// Whether the reader keeps a copy of the keys, and so needs a new snapshot after a gap.
    pub(super) is_mirror: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Now,
    Snapshot,
    After(Cursor),
    Named(Name),
}

#[derive(Clone, Default)]
pub(super) struct Credentials {
    /// `None` for `default`.
    pub(super) user: Option<Vec<u8>>,
    pub(super) password: Vec<u8>,
}

/// An error response.
#[derive(Debug)]
pub(super) struct Refusal {
    status: &'static str,
    headers: &'static str,
    text: String,
}

impl Head {
    /// Returns `None` if the connection ends first.
    pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> Option<Result<Self, Refusal>> {
        let mut bytes = Vec::with_capacity(2 << 10);
        while bytes.len() <= bytes_max {
            let start = bytes.len();
            stream.read_buf(&mut bytes).await.ok().filter(|len| *len > 0)?;
            // Parsing after every byte of a long line would take quadratic time.
            if (start == 0 || bytes[start..].contains(&b'\n'))
                && let Some(head) = Self::parse(&bytes).transpose()
            {
                return Some(head);
            }
        }
        let text = format!("the request head is longer than {bytes_max} bytes; send fewer cookies or headers");
        Some(Err(Refusal::new("431 Request Header Fields Too Large", text)))
    }

    /// Returns `None` if the head is incomplete.
    fn parse(bytes: &[u8]) -> Result<Option<Self>, Refusal> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let status = request.parse(bytes).map_err(|error| Refusal::bad_request(format!("{error}; send HTTP/1.1")))?;
        let header = |name: &str| {
            let header = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
            header.map(|header| String::from_utf8_lossy(header.value).into_owned())
        };
        Ok(status.is_complete().then(|| Self {
            method: request.method.unwrap_or_default().to_owned(),
            target: request.path.unwrap_or_default().to_owned(),
            origin: header("origin"),
            host: header("host"),
            authorization: header("authorization"),
            last_event_id: header("last-event-id"),
            is_event_source: header("accept").is_some_and(|accept| accept == "text/event-stream"),
        }))
    }

    pub(super) fn origin(&self) -> Option<&str> {
        self.origin.as_deref()
    }

    pub(super) fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    pub(super) fn is_preflight(&self) -> bool {
        self.method == "OPTIONS"
    }

    pub(super) fn query(&self) -> Result<(Query, Credentials), Refusal> {
        let (path, parameters) = self.target.split_once('?').unwrap_or((&self.target, ""));
        if path != "/feed" {
            return Err(Refusal::new("404 Not Found", "not found; this listener serves /feed"));
        }
        if self.method != "GET" {
            let refusal = Refusal::new("405 Method Not Allowed", "method not allowed; use GET");
            return Err(Refusal { headers: "Allow: GET, OPTIONS\r\n", ..refusal });
        }
        let [prefix, from, resumed, user, password] = parse_parameters(parameters)?;
        let prefix = prefix.unwrap_or_default();
        if prefix.len() > PREFIX_BYTES_MAX {
            return Err(Refusal::bad_request(format!("the prefix is too long; use at most {PREFIX_BYTES_MAX} bytes")));
        }
        let from = match from.as_deref() {
            None | Some(b"now") => Start::Now,
            Some(b"snapshot") => Start::Snapshot,
            Some(_) => return Err(Refusal::bad_request("invalid value of from; use now or snapshot")),
        };
        let is_mirror = from == Start::Snapshot;
        // A browser that reconnects repeats the URL, so the header is the newer one.
        let start = match self.last_event_id.as_deref().map(str::as_bytes).or(resumed.as_deref()) {
            None | Some(b"") => from,
            Some(b"snapshot") => Start::Snapshot,
            Some(id) if let Some(name) = Name::parse(id) => Start::Named(name),
            Some(id) if let Some(cursor) = Cursor::parse(id) => Start::After(cursor),
            Some(_) => return Err(Refusal::bad_request("invalid last event id; send an id of this feed, or none")),
        };
        Ok((Query { prefix, start, is_mirror }, self.credentials(user, password)?))
    }

    fn credentials(&self, user: Option<Vec<u8>>, password: Option<Vec<u8>>) -> Result<Credentials, Refusal> {
        let named = |user: Vec<u8>| Some(user).filter(|user| !user.is_empty() && user != b"default");
        let credentials = match (user.and_then(named), password, &self.authorization) {
            (Some(user), password, _) => Credentials { user: Some(user), password: password.unwrap_or_default() },
            // It grants every right, and URLs end up in pages and in the logs of proxies.
            (None, Some(_), _) => {
                return Err(Refusal::bad_request(
                    "the password of the default user is not accepted in a URL; create a user who may only read the feed",
                ));
            }
            (None, None, None) => Credentials::default(),
            (None, None, Some(header)) => {
                let (user, password) = parse_basic(header)
                    .ok_or_else(|| Refusal::unauthorized("invalid Authorization header; use Basic authentication"))?;
                Credentials { user: named(user), password }
            }
        };
        if credentials.user.iter().chain([&credentials.password]).any(|text| text.len() > CREDENTIAL_BYTES_MAX) {
            let text = format!("the user or password is too long; use at most {CREDENTIAL_BYTES_MAX} bytes");
            return Err(Refusal::bad_request(text));
        }
        Ok(credentials)
    }

    /// Returns the start of a successful response.
    pub(super) fn into_stream_head(self) -> String {
        self.respond("200 OK", STREAM_HEADERS, RETRY)
    }

    pub(super) fn preflight(&self) -> String {
        let headers = "Access-Control-Allow-Headers: Authorization, Cache-Control, Last-Event-ID\r\n\
                       Access-Control-Max-Age: 600\r\n";
        self.respond("204 No Content", headers, "")
    }

    pub(super) fn refuse(&self, Refusal { status, headers, text }: &Refusal) -> String {
        // An `EventSource` never retries after an error status, but does after a stream that ends.
        if self.is_event_source && status.starts_with('5') {
            return self.respond("200 OK", STREAM_HEADERS, &format!(": {text}\n{RETRY}"));
        }
        let headers =
            format!("{headers}Content-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n", text.len() + 1);
        self.respond(status, &headers, &format!("{text}\n"))
    }

    /// The origin must have been allowed. The parser lets no line break into it.
    fn respond(&self, status: &str, headers: &str, body: &str) -> String {
        let mut response = format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nCache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
             Vary: Origin\r\n{headers}"
        );
        if let Some(origin) = &self.origin {
            let _ = write!(response, "Access-Control-Allow-Origin: {origin}\r\n");
        }
        response + "\r\n" + body
    }
}

impl Refusal {
    fn new(status: &'static str, text: impl Into<String>) -> Self {
        Self { status, headers: "", text: text.into() }
    }

    pub(super) fn bad_request(text: impl Into<String>) -> Self {
        Self::new("400 Bad Request", text)
    }

    pub(super) fn unauthorized(text: &str) -> Self {
        Self { headers: "WWW-Authenticate: Basic realm=\"quorate\"\r\n", ..Self::new("401 Unauthorized", text) }
    }

    pub(super) fn forbidden(text: impl Into<String>) -> Self {
        Self::new("403 Forbidden", text)
    }

    pub(super) fn unavailable(text: &str) -> Self {
        Self { headers: "Retry-After: 1\r\n", ..Self::new("503 Service Unavailable", text) }
    }
}

/// Returns the response to a request as if every origin and user were allowed, or `None` if its head is incomplete.
/// For the fuzz targets; not a stable API.
#[must_use]
pub fn respond_to_http(request: &[u8]) -> Option<String> {
    Some(match Head::parse(request).transpose()? {
        Err(refusal) => Head::default().refuse(&refusal),
        Ok(head) if head.is_preflight() => head.preflight(),
        Ok(head) => match head.query() {
            Ok(_) => head.into_stream_head(),
            Err(refusal) => head.refuse(&refusal),
        },
    })
}

/// Refuses unknown and repeated names: a misspelt `prefix` would otherwise select all keys.
fn parse_parameters(text: &str) -> Result<[Option<Vec<u8>>; 5], Refusal> {
    const NAMES: [&str; 5] = ["prefix", "from", "last_event_id", "user", "password"];
    let mut values = [const { None }; 5];
    for parameter in text.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        let Some(index) = NAMES.iter().position(|known| *known == name).filter(|index| values[*index].is_none()) else {
            return Err(Refusal::bad_request(format!("unknown or repeated parameter; use {}", NAMES.join(", "))));
        };
        values[index] = Some(percent_decode_str(&value.replace('+', " ")).collect());
    }
    Ok(values)
}

fn parse_basic(header: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let (_, encoded) = header.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let pair = STANDARD.decode(encoded.trim()).ok()?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some((pair[..colon].to_vec(), pair[colon + 1..].to_vec()))
}
