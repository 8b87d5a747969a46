//! Adds TLS and SASL/PLAIN in front of one mock broker, which has neither.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::security::Authority;

const METADATA: u8 = 3;
const SASL_HANDSHAKE: u8 = 17;
const API_VERSIONS: u8 = 18;
const SASL_AUTHENTICATE: u8 = 36;
const SASL_AUTHENTICATION_FAILED: u8 = 58;

/// Serves until the process ends. `login` is the PLAIN message that is accepted.
#[expect(deprecated, reason = "ring is the only provider in this build")]
pub(super) fn start(broker: &str, authority: &Authority, login: &'static [u8]) -> SocketAddr {
    let (listener, broker) = (TcpListener::bind("127.0.0.1:0").unwrap(), broker.parse().unwrap());
    let (address, (chain, key)) = (listener.local_addr().unwrap(), authority.identity(1));
    let config = Arc::new(ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let client = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), stream);
            std::thread::spawn(move || serve(client, broker, address.port(), login));
        }
    });
    address
}

fn serve(mut client: impl Read + Write, broker: SocketAddr, port: u16, login: &[u8]) -> io::Result<()> {
    let (mut upstream, mut is_authenticated) = (TcpStream::connect(broker)?, false);
    loop {
        let request = read_frame(&mut client)?;
        let (api, correlation) = (request[1], &request[4..8]);
        let mut reply = match api {
            SASL_HANDSHAKE => [correlation, b"\0\0\0\0\0\x01\0\x05PLAIN"].concat(),
            SASL_AUTHENTICATE => {
                is_authenticated = request.ends_with(login);
                let error = if is_authenticated { 0 } else { SASL_AUTHENTICATION_FAILED };
                // No message, no bytes, no session lifetime.
                [correlation, &[0, error, 0xFF, 0xFF], &[0; 12]].concat()
            }
            _ if is_authenticated || api == API_VERSIONS => {
                write_frame(&mut upstream, &request)?;
                read_frame(&mut upstream)?
            }
            _ => return Ok(()),
        };
        if api == API_VERSIONS {
            // Offer SASL in place of two requests about transactions.
            replace(&mut reply, &[0, 25, 0, 0, 0, 1], &[0, SASL_HANDSHAKE, 0, 0, 0, 1]);
            replace(&mut reply, &[0, 26, 0, 0, 0, 1], &[0, SASL_AUTHENTICATE, 0, 0, 0, 1]);
        } else if api == METADATA {
            let [from, to] = [broker.port(), port].map(|port| [&b"127.0.0.1\0\0"[..], &port.to_be_bytes()].concat());
            replace(&mut reply, &from, &to);
        }
        write_frame(&mut client, &reply)?;
    }
}

fn replace(bytes: &mut [u8], from: &[u8], to: &[u8]) {
    if let Some(at) = bytes.windows(from.len()).position(|window| window == from) {
        bytes[at..][..to.len()].copy_from_slice(to);
    }
}

fn read_frame(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).map(|()| frame)
}

fn write_frame(stream: &mut impl Write, frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&u32::try_from(frame.len()).unwrap().to_be_bytes(), frame].concat())?;
    stream.flush()
}
