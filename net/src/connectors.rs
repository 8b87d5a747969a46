//! Data from and to other systems: files, Kafka, NATS and MQTT.

pub(crate) mod blocking;
#[doc(hidden)]
pub mod feed;
pub(crate) mod ingest;
pub(crate) mod kafka;
mod login;
