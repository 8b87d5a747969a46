//! Connections to a Kafka topic, for `quorate ingest` and `quorate export`.
//!
//! No message quotes any part of a URL, which may hold a password.
//!
//! # Bounds
//! Every call ends within [`CALL_TIMEOUT`]. After a transient failure the caller connects again.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rskafka::BackoffConfig;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rustls::{ClientConfig, RootCertStore};

use crate::client::trust::{client_config, read_roots};
use crate::connectors::login::{Login, variable};
use crate::io::security::certificates::read_identity;

const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the library retries a call by itself, as after a leader change.
const RETRY_FOR: Duration = Duration::from_secs(1);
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
    OffsetOutOfRange,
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

    /// Connects to the leaders of all partitions. Certificate files are read anew each time.
    pub(crate) async fn connect(&self) -> Result<Topic, BrokerError> {
        let backoff = BackoffConfig { deadline: Some(RETRY_FOR), ..BackoffConfig::default() };
        let mut builder = ClientBuilder::new(self.brokers.clone()).client_id("quorate").backoff_config(backoff);
        if let Some(config) = self.tls().map_err(BrokerError::Fatal)? {
            builder = builder.tls_config(config);
        }
        if let Some((user, password)) = self.login.clone() {
            builder = builder.sasl_config(sasl(Credentials::new(user, password))?);
        }
        let mut topic =
            Topic { client: call(builder.build()).await?, name: self.topic.clone(), partitions: Vec::new() };
        topic.refresh().await?;
        Ok(topic)
    }

    fn tls(&self) -> Result<Option<Arc<ClientConfig>>, String> {
        let [ca, cert, key] = ["KAFKA_CA", "KAFKA_CERT", "KAFKA_KEY"].map(variable);
        if !self.has_tls {
            let is_expected = ca.is_some() || cert.is_some();
            return if is_expected {
                Err("KAFKA_CA or KAFKA_CERT is set; use kafka+tls://".to_owned())
            } else {
                Ok(None)
            };
        }
        let roots = match ca {
            Some(path) => read_roots(Path::new(&path)).map_err(|error| format!("KAFKA_CA: {error}"))?,
            None => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                roots
            }
        };
        let identity = match (cert, key) {
            (Some(cert), Some(key)) => {
                Some(read_identity(cert.as_ref(), key.as_ref()).map_err(|error| error.to_string())?)
            }
            (None, None) => None,
            _ => return Err("set both KAFKA_CERT and KAFKA_KEY, or neither".to_owned()),
        };
        Ok(Some(client_config(Arc::new(roots), identity.map(Arc::new))))
    }
}

fn with_port(server: &str) -> Option<String> {
    let split = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
    let (host, port) = split.map_or((server, Some(PORT)), |(host, port)| (host, port.parse().ok()));
    Some(format!("{host}:{}", port?)).filter(|_| !host.is_empty())
}

fn sasl(credentials: Credentials) -> Result<SaslConfig, BrokerError> {
    match variable("KAFKA_SASL_MECHANISM").map(|name| name.to_ascii_uppercase()).as_deref() {
        None | Some("PLAIN") => Ok(SaslConfig::Plain(credentials)),
        Some("SCRAM-SHA-256") => Ok(SaslConfig::ScramSha256(credentials)),
        Some("SCRAM-SHA-512") => Ok(SaslConfig::ScramSha512(credentials)),
        Some(_) => {
            Err(BrokerError::Fatal("KAFKA_SASL_MECHANISM must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512".to_owned()))
        }
    }
}

pub(crate) struct Topic {
    client: Client,
    name: String,
    /// By number, and never empty.
    partitions: Vec<PartitionClient>,
}

impl Topic {
    pub(crate) fn partitions(&self) -> &[PartitionClient] {
        &self.partitions
    }

    /// Checks that the topic still exists, and connects to new partitions. Asking for it by name could create it.
    pub(crate) async fn refresh(&mut self) -> Result<(), BrokerError> {
        let topics = call(self.client.list_topics()).await?;
        let numbers = topics.into_iter().find(|topic| topic.name == self.name).map(|topic| topic.partitions);
        let numbers: BTreeSet<i32> = numbers.filter(|numbers| !numbers.is_empty()).ok_or_else(missing)?;
        for number in numbers.into_iter().skip(self.partitions.len()) {
            let partition = self.client.partition_client(&self.name, number, UnknownTopicHandling::Error);
            self.partitions.push(call(partition).await?);
        }
        Ok(())
    }
}

fn missing() -> BrokerError {
    BrokerError::Fatal(
        "the Kafka topic does not exist, was deleted, or is hidden from this user; check its name, or create it"
            .to_owned(),
    )
}

/// Bounds a call of the library, and classifies its error.
pub(crate) async fn call<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, BrokerError> {
    let silent = |_| BrokerError::Transient(format!("Kafka did not answer within {CALL_TIMEOUT:?}"));
    tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(silent)?.map_err(|error| match error {
        Error::ServerError { protocol_error, .. } => match protocol_error {
            ProtocolError::OffsetOutOfRange => BrokerError::OffsetOutOfRange,
            ProtocolError::TopicAuthorizationFailed | ProtocolError::ClusterAuthorizationFailed => {
                BrokerError::Fatal("Kafka denies access to the topic; grant it to this user".to_owned())
            }
            ProtocolError::MessageTooLarge | ProtocolError::RecordListTooLarge => {
                BrokerError::Fatal("a record is too large for the Kafka topic; raise its max.message.bytes".to_owned())
            }
            ProtocolError::InvalidRecord => {
                BrokerError::Fatal("Kafka refuses a record; a compacted topic takes none without a key".to_owned())
            }
            // Also what a broker says after a partition has moved. The next connection finds out whether the topic is gone.
            other => BrokerError::Transient(format!("Kafka answered {other}")),
        },
        // The library does not export the type of this error.
        other if other.to_string().contains("SaslAuthenticationFailed") => BrokerError::Fatal(
            "Kafka authentication failed; check KAFKA_USER, KAFKA_PASSWORD and KAFKA_SASL_MECHANISM".to_owned(),
        ),
        other => BrokerError::Transient(format!("cannot reach Kafka: {}", innermost(&other.to_string()))),
    })
}

/// The library wraps the cause in one sentence for each layer that has retried.
fn innermost(text: &str) -> &str {
    text.rsplit_once("Source: ").map_or(text, |(_, cause)| cause).trim()
}

impl From<BrokerError> for String {
    fn from(failure: BrokerError) -> Self {
        match failure {
            BrokerError::Transient(why) | BrokerError::Fatal(why) => why,
            BrokerError::OffsetOutOfRange => "Kafka answered that an offset is out of range".to_owned(),
        }
    }
}

pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, String> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())
}
