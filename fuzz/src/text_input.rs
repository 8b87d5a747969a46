//! Texts that users send. The first byte chooses the kind.
//!
//! Checked:
//! 1. An HTTP request gets no response until its head is complete, then the same one whatever follows. It cannot add a header.
//! 2. ACL rules and state machine definitions are refused, or their normal form reads as the same.
//! 3. An application's request id is refused or canonical.

use std::time::Duration;

use quorate::node::respond_to_http;
use quorate_engine::control::users::Rules;
use quorate_engine::machine::application::{ApplicationId, Contents};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;

use crate::resp_reply::Node;

/// Runs all checks.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let [kind, text @ ..] = data else { return };
    match kind % 4 {
        0 => check_http(text),
        1 => check_rules(&String::from_utf8_lossy(text)),
        2 => check_definition(text),
        _ => check_id(text),
    }
}

fn check_http(request: &[u8]) {
    let Some(response) = respond_to_http(request) else {
        return assert_eq!(respond_to_http(&request[..request.len() / 2]), None);
    };
    assert_eq!(respond_to_http(&[request, b"Origin: more\r\n\r\n"].concat()).as_ref(), Some(&response));
    let (head, body) = response.split_once("\r\n\r\n").expect("a whole head");
    let mut names = Vec::new();
    for line in head.split("\r\n").skip(1) {
        assert!(!line.contains(['\r', '\n', '\0']), "{response:?}");
        let (name, value) = line.split_once(": ").expect("a header");
        assert!(!names.contains(&name), "{response:?}");
        assert!(name != "Content-Length" || value == body.len().to_string(), "{response:?}");
        names.push(name);
    }
}

fn check_rules(text: &str) {
    if let Ok(rules) = Rules::default().with(text) {
        assert_eq!(Rules::default().with(&rules.to_string()), Ok(rules));
    }
}

fn check_definition(toml: &[u8]) {
    let mut node = Node::new(0);
    let mut normal_form = |key: &[u8], toml: &[u8]| {
        node.run(&[b"SM.DEFINE", key, toml]).first().filter(|kind| **kind != b'-')?;
        let Ok(Some((OwnedFrame::Array(mut fields), _))) = decode(&node.run(&[b"SM.INFO", key])) else {
            panic!("a machine that was defined has no description");
        };
        let Some(OwnedFrame::BulkString(toml)) = fields.pop() else { panic!("no definition after {fields:?}") };
        Some(toml)
    };
    if let Some(normal) = normal_form(b"a", toml) {
        assert_eq!(normal_form(b"b", &normal), Some(normal));
    }
}

fn check_id(bytes: &[u8]) {
    if let Some(id) = ApplicationId::decode(bytes) {
        let other = id.with_contents(Contents::default().with(bytes));
        assert_eq!(other.len(), bytes.len());
        assert!(ApplicationId::decode(&other).is_some_and(|other| other.is_same(&id) && other.id() == id.id()));
    }
    let encoded = ApplicationId::encode(b"key", bytes, Contents::default(), Duration::from_secs(1));
    let decoded = encoded.as_deref().and_then(ApplicationId::decode);
    assert_eq!(decoded.map(|id| id.id()), ApplicationId::is_valid(bytes).then_some(bytes));
}
