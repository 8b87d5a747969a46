//! Tests of the library and the command line, one subject a module. They share a binary to keep the build short.

mod cli;
mod config;
mod feed;
mod native_client;
#[path = "../support/needs.rs"]
mod needs;
#[path = "../support/running.rs"]
mod running;
#[path = "../support/settings.rs"]
mod settings;
mod skips;
mod transport_conformance;
mod verbs;
mod wire_golden;
