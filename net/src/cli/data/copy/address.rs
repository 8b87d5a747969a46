//! A server's URL: connects to its nodes, and words their errors without the password.

use std::fmt::Display;
use std::time::Duration;

use redis::{
    Client, Connection, ConnectionAddr, ConnectionInfo, ErrorKind, IntoConnectionInfo as _, ProtocolVersion,
    RedisError, ServerError,
};

use super::fault::Fault;
use crate::cli::terminal::escaped;

/// A node's host and port.
pub(super) type Host = (String, u16);

pub(super) struct Address {
    /// "source" or "target".
    pub(super) side: &'static str,
    /// The database, if the URL names one.
    pub(super) database: Option<i64>,
    pub(super) host: Host,
    info: ConnectionInfo,
}

impl Address {
    /// Takes the password from the environment `variable` if the URL has none. Errors never quote the URL.
    pub(super) fn parse(side: &'static str, text: &str, variable: &str) -> Result<Self, Fault> {
        let invalid = || {
            Fault::Usage(format!(
                "the {side} is not a valid URL; use redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS, \
                 and percent-encode the password or put it in {variable}"
            ))
        };
        // After an unencoded `?` or `#` in a password, its first half would pass for the port.
        let url = redis::parse_redis_url(text).filter(|url| url.query().is_none() && url.fragment().is_none());
        let names_database = !url.ok_or_else(invalid)?.path().trim_matches('/').is_empty();
        let info = text.into_connection_info().map_err(|_| invalid())?;
        let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = info.addr().clone() else {
            return Err(invalid());
        };
        let mut settings = info.redis_settings().clone();
        let database = names_database.then_some(settings.db());
        if database.is_some_and(i64::is_negative) {
            return Err(invalid());
        }
        if settings.password().is_none()
            && let Some(password) = std::env::var(variable).ok().filter(|password| !password.is_empty())
        {
            settings = settings.set_password(password);
        }
        Ok(Self { side, database, host: (host, port), info: info.set_redis_settings(settings.set_db(0)) })
    }

    /// Connects to database 0 of one node.
    pub(super) fn connect(&self, node: &Host, protocol: ProtocolVersion) -> Result<Connection, Fault> {
        let mut addr = self.info.addr().clone();
        if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = &mut addr {
            (*host, *port) = node.clone();
        }
        let settings = self.info.redis_settings().clone().set_protocol(protocol);
        let open = || -> Result<Connection, RedisError> {
            let client = Client::open(self.info.clone().set_addr(addr).set_redis_settings(settings))?;
            let connection = client.get_connection_with_timeout(CONNECT_TIMEOUT)?;
            connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
            connection.set_write_timeout(Some(REPLY_TIMEOUT))?;
            Ok(connection)
        };
        open().map_err(|error| self.broken(node, &error))
    }

    /// Classifies the failure of a connection.
    pub(super) fn broken(&self, (host, port): &Host, error: &RedisError) -> Fault {
        let name = format!("the {} at {}:{port}", self.side, escaped(host));
        if error.kind() == ErrorKind::AuthenticationFailed {
            return Fault::Fatal(format!("{name} refused the login; check the user and the password"));
        }
        Fault::Disconnected(format!("the connection to {name} failed: {}", self.printable(error)))
    }

    /// Classifies an error reply.
    pub(super) fn refused(&self, error: &ServerError) -> Fault {
        let (code, details) = (error.code(), error.details().unwrap_or_default());
        let text = format!("the {} answered \"{}\"", self.side, self.printable(format_args!("{code} {details}")));
        match code {
            "MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "LOADING" | "MASTERDOWN" | "NOREPLICAS" | "BUSY"
            | "NOTLEADER" | "DIVERGED" | "UNAVAILABLE" | "NOQUORUM" | "OVERLOAD" | "UNKNOWN" | "WRONGTYPE"
            | "NOGROUP" | "SINKUNAVAILABLE" => Fault::Transient(text),
            "ERR" if details == "no such key" => Fault::Transient(text),
            "NOAUTH" => Fault::Fatal(format!("{text}; put its password in the URL")),
            "OOM" => Fault::Fatal(format!("{text}; give it more memory")),
            "READONLY" => Fault::Fatal(format!("{text}; use the URL of its primary")),
            "SINKREFUSED" => Fault::Key(format!("{text}; correct the value, or the constraint")),
            "NOPERM" => Fault::Key(format!("{text}; grant the user this permission")),
            _ if details.contains("HPEXPIRE") || details.contains("hpexpire") => {
                Fault::Key(format!("{text}; remove the expiry of its fields with HPERSIST"))
            }
            _ => Fault::Key(format!("{text}; raise that limit, or split, rename or delete the key")),
        }
    }

    fn printable(&self, text: impl Display) -> String {
        let text = text.to_string();
        // Redis quotes the arguments of a command that it does not know, even those of `HELLO` and `AUTH`.
        let text = text.split(", with args").next().unwrap_or_default();
        match self.info.redis_settings().password().filter(|password| !password.is_empty()) {
            Some(password) => escaped(&text.replace(password, "(hidden)")),
            None => escaped(text),
        }
    }
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
