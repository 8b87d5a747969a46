//! Adds what the mock broker lacks: standard version negotiation, TLS, SASL/PLAIN, a topic's settings and a limit on the size of batches.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::TOPIC;
use crate::security::Authority;

const PRODUCE: u8 = 0;
const METADATA: u8 = 3;
const SASL_HANDSHAKE: u8 = 17;
const API_VERSIONS: u8 = 18;
const DESCRIBE_CONFIGS: u8 = 32;
const SASL_AUTHENTICATE: u8 = 36;
const MESSAGE_TOO_LARGE: u8 = 10;
const UNSUPPORTED_VERSION: u8 = 35;
const SASL_AUTHENTICATION_FAILED: u8 = 58;

#[derive(Clone)]
pub(super) enum Rule {
    None,
    /// Requires TLS and this PLAIN message.
    Login(Arc<ServerConfig>, &'static [u8]),
    /// Refuses larger requests. Each must be for one partition.
    BytesMax(usize),
    /// Tells this setting of the topic, and keeps the length of the longest request.
    Setting(&'static str, String, Arc<AtomicUsize>),
}

impl Rule {
    #[expect(deprecated, reason = "ring is the only provider in this build")]
    pub(super) fn login(authority: &Authority, message: &'static [u8]) -> Self {
        let (chain, key) = authority.identity(1);
        Self::Login(
            Arc::new(ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap()),
            message,
        )
    }
}

/// Starts a gateway for each of `brokers` and returns their addresses. They serve until the process ends.
pub(super) fn start(brokers: &str, rule: &Rule) -> String {
    let bind = |broker: &str| (broker.parse::<SocketAddr>().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let listeners: Vec<_> = brokers.split(',').map(bind).collect();
    let ports: Vec<_> =
        listeners.iter().map(|(broker, own)| [broker.port(), own.local_addr().unwrap().port()]).collect();
    for (broker, listener) in listeners {
        let (ports, rule) = (ports.clone(), rule.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (ports, rule) = (ports.clone(), rule.clone());
                stream.set_nodelay(true).unwrap();
                std::thread::spawn(move || match &rule {
                    Rule::Login(config, _) => {
                        let client = StreamOwned::new(ServerConnection::new(Arc::clone(config)).unwrap(), stream);
                        serve(client, broker, &ports, &rule)
                    }
                    _ => serve(stream, broker, &ports, &rule),
                });
            }
        });
    }
    ports.iter().map(|[_, own]| format!("127.0.0.1:{own}")).collect::<Vec<_>>().join(",")
}

fn serve(mut client: impl Read + Write, broker: SocketAddr, ports: &[[u16; 2]], rule: &Rule) -> io::Result<()> {
    let (mut upstream, mut is_authenticated) = (TcpStream::connect(broker)?, !matches!(rule, Rule::Login(..)));
    loop {
        let request = read_frame(&mut client)?;
        let (api, correlation) = (request[1], &request[4..8]);
        if let Rule::Setting(_, _, longest) = rule {
            longest.fetch_max(request.len(), Ordering::Relaxed);
        }
        let mut reply = match api {
            DESCRIBE_CONFIGS => [correlation, described(rule).as_slice()].concat(),
            // The mock refuses these versions in a layout that the protocol does not allow.
            API_VERSIONS if request[3] > 2 => [correlation, &[0, UNSUPPORTED_VERSION], &[0; 4]].concat(),
            SASL_HANDSHAKE => [correlation, b"\0\0\0\0\0\x01\0\x05PLAIN"].concat(),
            SASL_AUTHENTICATE => {
                is_authenticated = matches!(rule, Rule::Login(_, login) if request.ends_with(login));
                let error = if is_authenticated { 0 } else { SASL_AUTHENTICATION_FAILED };
                // No message, no bytes, no session lifetime.
                [correlation, &[0, error, 0xFF, 0xFF], &[0; 12]].concat()
            }
            PRODUCE if matches!(rule, Rule::BytesMax(max) if request.len() > *max) => {
                // Versions 5 to 7: the request's topic and partition, the error, three unknown numbers and no throttling.
                [correlation, &request[25..45], &[0, MESSAGE_TOO_LARGE], &[0xFF; 24], &[0; 4]].concat()
            }
            _ if is_authenticated || api == API_VERSIONS => {
                write_frame(&mut upstream, &request)?;
                read_frame(&mut upstream)?
            }
            _ => return Ok(()),
        };
        if api == API_VERSIONS {
            // From version 4 on, the mock gives the leader epoch in ListOffsets the wrong size.
            replace(&mut reply, &[0, 2, 0, 0, 0, 5], &[0, 2, 0, 0, 0, 3]);
            // Offer SASL or the settings in place of two requests about transactions.
            let offered = if matches!(rule, Rule::Setting(..)) { DESCRIBE_CONFIGS } else { SASL_HANDSHAKE };
            replace(&mut reply, &[0, 25, 0, 0, 0, 1], &[0, offered, 0, 0, 0, 1]);
            replace(&mut reply, &[0, 26, 0, 0, 0, 1], &[0, SASL_AUTHENTICATE, 0, 0, 0, 1]);
        } else if api == METADATA {
            for pair in ports {
                let [from, to] = pair.map(|port| [&b"127.0.0.1\0\0"[..], &port.to_be_bytes()].concat());
                replace(&mut reply, &from, &to);
            }
        }
        write_frame(&mut client, &reply)?;
    }
}

/// Returns the body of a reply to DescribeConfigs 1.
fn described(rule: &Rule) -> Vec<u8> {
    let Rule::Setting(name, value, _) = rule else { panic!("the request was not offered") };
    let push = |body: &mut Vec<u8>, text: &str| {
        body.extend(u16::try_from(text.len()).unwrap().to_be_bytes());
        body.extend(text.bytes());
    };
    // No throttling, one resource, no error, no message, and the type of a topic.
    let mut body = vec![0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0xFF, 0xFF, 2];
    push(&mut body, TOPIC);
    body.extend(1_u32.to_be_bytes());
    push(&mut body, name);
    push(&mut body, value);
    // Writable, set for the topic, not sensitive, and without synonyms.
    body.extend([0_u8, 1, 0, 0, 0, 0, 0]);
    body
}

fn replace(bytes: &mut [u8], from: &[u8], to: &[u8]) {
    if let Some(at) = bytes.windows(from.len()).position(|window| window == from) {
        bytes[at..][..to.len()].copy_from_slice(to);
    }
}

pub(super) fn read_frame(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).map(|()| frame)
}

pub(super) fn write_frame(stream: &mut impl Write, frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&u32::try_from(frame.len()).unwrap().to_be_bytes(), frame].concat())?;
    stream.flush()
}
