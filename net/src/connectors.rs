//! Data from and to other systems: files, Kafka, NATS and MQTT.

pub(crate) mod blocking;
pub mod feed;
pub mod ingest;
pub(crate) mod kafka;
mod login;
