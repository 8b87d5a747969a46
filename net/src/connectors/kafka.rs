//! Connections to a Kafka topic, for `quorate ingest` and `quorate export`.
//!
//! No message quotes any part of a URL, which may hold a password.
//!
//! # Bounds
//! Every request ends within [`REQUEST_TIMEOUT`].

mod topic;

use std::error::Error;
use std::time::{Duration, Instant};

use krafka::auth::{AuthConfig, TlsConfig};
use krafka::error::ErrorCode;
use krafka::{Kafka, KrafkaError};

use crate::connectors::login::{Login, variable};
pub(crate) use topic::{Layout, Topic};

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_millis(200);
const METADATA_MAX_AGE: Duration = Duration::from_secs(1);
const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(60);
const PORT: u16 = 9092;
const EXPECTED: &str = "invalid Kafka URL; expected kafka://HOST[:PORT][,..]/TOPIC or kafka+tls://.., with special \
                        characters in credentials percent-encoded";

/// Brokers, credentials and a topic. It has no `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub(crate) struct Address {
    brokers: Vec<String>,
    topic: String,
    has_tls: bool,
    login: Option<(String, String)>,
}

pub(crate) enum BrokerError {
    Transient(String),
    Fatal(String),
}

impl Address {
    pub(crate) fn parse(url: &str) -> Result<Self, &'static str> {
        let (scheme, rest) =
            url.split_once("://").filter(|(scheme, _)| matches!(*scheme, "kafka" | "kafka+tls")).ok_or(EXPECTED)?;
        let (authority, topic) = rest.split_once('/').ok_or(EXPECTED)?;
        if topic.contains('?') {
            return Err(
                "URL options are not supported; use kafka+tls:// for TLS, and the environment for credentials (see --help)",
            );
        }
        let is_legal = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
        if !(1..=249).contains(&topic.len()) || !topic.chars().all(is_legal) {
            return Err(EXPECTED);
        }
        let (login, servers) = Login::split(authority);
        let login = match Login::or_environment(login, "KAFKA") {
            Some(Login { user, password }) => {
                Some((user, password.ok_or("a Kafka user needs a password; set KAFKA_PASSWORD")?))
            }
            None => None,
        };
        let brokers = servers.split(',').map(with_port).collect::<Option<_>>().ok_or(EXPECTED)?;
        Ok(Self { brokers, topic: topic.to_owned(), has_tls: scheme == "kafka+tls", login })
    }

    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }

    /// Makes the first connection, which must find the topic. Once it has, failures are retried for `retry_for`.
    pub(crate) async fn open(&self, retry_for: Duration) -> Result<(Topic, Layout), String> {
        let (mut connected, started) = (Ok(self.connect().await?), Instant::now());
        loop {
            let described = async {
                let topic: Topic = connected?;
                topic.layout().await.map(|layout| (topic, layout))
            };
            match described.await {
                Err(BrokerError::Transient(_)) if started.elapsed() < retry_for => {
                    tokio::time::sleep(RETRY_AFTER).await
                }
                result => return Ok(result?),
            }
            connected = self.connect().await;
        }
    }

    /// Connects, and checks that the topic exists.
    pub(crate) async fn connect(&self) -> Result<Topic, BrokerError> {
        let builder = Kafka::builder(self.brokers.join(","))
            .client_id("quorate")
            .security(self.security().map_err(|why| BrokerError::Fatal(why.to_owned()))?)
            .request_timeout(REQUEST_TIMEOUT)
            .metadata_max_age(METADATA_MAX_AGE)
            .tls_reload_interval(self.has_tls.then_some(TLS_RELOAD_INTERVAL));
        // A mistyped URL can put a part of the password where a host belongs.
        let redacted = |why: String| self.brokers.iter().fold(why, |why, broker| why.replace(broker, "the broker"));
        let kafka = builder.connect().await.map_err(|error| match error.into() {
            BrokerError::Transient(why) => BrokerError::Transient(redacted(why)),
            BrokerError::Fatal(why) => BrokerError::Fatal(redacted(why)),
        })?;
        Topic::open(kafka, &self.topic).await
    }

    fn security(&self) -> Result<AuthConfig, &'static str> {
        let mechanism = variable("KAFKA_SASL_MECHANISM").map(|name| name.to_ascii_uppercase());
        let config = match (&self.login, mechanism.as_deref()) {
            (None, _) => AuthConfig::plaintext(),
            (Some((user, password)), None | Some("PLAIN")) => AuthConfig::sasl_plain(user, password),
            (Some((user, password)), Some("SCRAM-SHA-256")) => AuthConfig::sasl_scram_sha256(user, password),
            (Some((user, password)), Some("SCRAM-SHA-512")) => AuthConfig::sasl_scram_sha512(user, password),
            _ => return Err("KAFKA_SASL_MECHANISM must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512"),
        };
        let [ca, cert, key] = ["KAFKA_CA", "KAFKA_CERT", "KAFKA_KEY"].map(variable);
        if !self.has_tls {
            let is_expected = ca.is_some() || cert.is_some();
            return if is_expected { Err("KAFKA_CA or KAFKA_CERT is set; use kafka+tls://") } else { Ok(config) };
        }
        let tls = ca.map_or_else(|| TlsConfig::new().with_native_roots(), |path| TlsConfig::new().with_ca_cert(path));
        match (cert, key) {
            (Some(cert), Some(key)) => Ok(config.with_tls(tls.with_client_cert(cert, key))),
            (None, None) => Ok(config.with_tls(tls)),
            _ => Err("set both KAFKA_CERT and KAFKA_KEY, or neither"),
        }
    }
}

fn with_port(server: &str) -> Option<String> {
    let split = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
    let (host, port) = split.map_or((server, Some(PORT)), |(host, port)| (host, port.parse().ok()));
    port.filter(|_| !host.is_empty()).map(|port| format!("{host}:{port}"))
}

impl From<KrafkaError> for BrokerError {
    fn from(error: KrafkaError) -> Self {
        let fatal = |why: &str| Self::Fatal(why.to_owned());
        match &error {
            KrafkaError::Broker {
                code: ErrorCode::TopicAuthorizationFailed | ErrorCode::ClusterAuthorizationFailed,
                ..
            } => fatal("Kafka denies access to the topic; grant it to this user"),
            KrafkaError::Broker { code, .. } => Self::Transient(format!("Kafka answered {code:?}")),
            // The library counts a failed TLS handshake as a refused login.
            KrafkaError::Auth { message, .. } if !message.contains("TLS handshake") => {
                fatal("Kafka authentication failed; check KAFKA_USER, KAFKA_PASSWORD and KAFKA_SASL_MECHANISM")
            }
            KrafkaError::Fenced { .. } => fatal("Kafka no longer accepts this producer's id; restart the export"),
            KrafkaError::Config { message } => {
                Self::Fatal(format!("cannot set up the Kafka client: {message}; check the KAFKA_* variables"))
            }
            _ => {
                // While it backs off, the library puts its schedule before the cause.
                let text = root_cause(&error).to_string();
                Self::Transient(format!("cannot reach Kafka: {}", text.rsplit("last error: ").next().unwrap_or(&text)))
            }
        }
    }
}

fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}

impl From<BrokerError> for String {
    fn from(failure: BrokerError) -> Self {
        let (BrokerError::Transient(why) | BrokerError::Fatal(why)) = failure;
        why
    }
}

/// The library's connections run on a thread of their own, so that the caller may block.
pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, String> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().map_err(|why| why.to_string())
}
