//! One TLS connection, without I/O.

use std::io::{self, BufRead as _, Write as _};
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{AlertDescription, CertificateError, ClientConfig, ClientConnection, Connection, Error};
use rustls::{ServerConfig, ServerConnection};

/// The first byte of a TLS handshake.
pub const FIRST_BYTE: u8 = 0x16;
/// Plaintext that is encrypted at a time, so that it is copied out while cached.
const CHUNK_BYTES: usize = 32 << 10;

pub const KEY_TYPES: &str = "an RSA (2048 to 4096 bits), ECDSA P-256 or P-384, or Ed25519 key";
pub const CA_AS_SERVER: &str = "the certificate is marked as a CA, so nodes, the command line and the native client refuse it; \
                                       issue it with basicConstraints=CA:FALSE";

#[derive(Debug)]
pub struct Session(Connection);

impl Session {
    pub fn client(config: Arc<ClientConfig>, name: ServerName<'static>) -> Result<Self, Error> {
        Ok(Self::new(ClientConnection::new(config, name)?.into()))
    }

    pub fn server(config: Arc<ServerConfig>) -> Result<Self, Error> {
        Ok(Self::new(ServerConnection::new(config)?.into()))
    }

    fn new(mut connection: Connection) -> Self {
        // It is emptied after each chunk.
        connection.set_buffer_limit(None);
        Self(connection)
    }

    pub fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.0.peer_certificates()?.first()
    }

    /// Returns the protocol that ALPN has negotiated.
    pub fn protocol(&self) -> Option<&[u8]> {
        self.0.alpn_protocol()
    }

    /// Returns bytes that only the two ends of this session know.
    pub fn keying_material(&self, label: &[u8]) -> Result<[u8; 32], Error> {
        self.0.export_keying_material([0; 32], label, None)
    }

    /// Decrypts `bytes` into `plain`. Replies of the handshake, and the alert for an error, go to `wire`. Returns whether the other
    /// end has closed with these bytes.
    pub fn receive(&mut self, bytes: &[u8], plain: &mut Vec<u8>, wire: &mut Vec<u8>) -> Result<bool, Error> {
        let result = self.decrypt(bytes, plain);
        self.drain(wire);
        result
    }

    fn decrypt(&mut self, mut bytes: &[u8], plain: &mut Vec<u8>) -> Result<bool, Error> {
        let mut has_ended = false;
        // Nothing is read after the other end's close_notify.
        while !bytes.is_empty() && self.0.read_tls(&mut bytes).map_err(|error| Error::General(error.to_string()))? > 0 {
            has_ended = self.0.process_new_packets()?.peer_has_closed();
            let mut reader = self.0.reader();
            while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                plain.extend_from_slice(chunk);
                let len = chunk.len();
                reader.consume(len);
            }
        }
        Ok(has_ended)
    }

    /// Encrypts `plain` into `wire`. Returns `false`, and takes nothing, during the handshake.
    pub fn send(&mut self, plain: &[u8], wire: &mut Vec<u8>) -> bool {
        self.drain(wire);
        if self.is_handshaking() {
            return false;
        }
        for chunk in plain.chunks(CHUNK_BYTES) {
            self.0.writer().write_all(chunk).expect("the buffer has no limit");
            self.drain(wire);
        }
        true
    }

    pub fn close(&mut self, wire: &mut Vec<u8>) {
        self.0.send_close_notify();
        self.drain(wire);
    }

    pub fn drain(&mut self, wire: &mut Vec<u8>) {
        while self.0.wants_write() {
            self.0.write_tls(wire).expect("a vector takes everything");
        }
    }
}

/// Returns the name to verify for `HOST:PORT`.
pub fn server_name(address: &str) -> Result<ServerName<'static>, Error> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(|error| Error::General(error.to_string()))
}

/// As [`explain`], for a client.
pub fn explained(error: Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, explain(&error))
}

/// Returns the cause of a TLS error and its remedy.
pub fn explain(error: &Error) -> String {
    use AlertDescription as Alert;
    use CertificateError as Certificate;
    let (cause, remedy) = match error {
        Error::InvalidCertificate(Certificate::Expired | Certificate::ExpiredContext { .. }) => {
            ("the certificate has expired", "renew it")
        }
        Error::InvalidCertificate(Certificate::NotValidYet | Certificate::NotValidYetContext { .. }) => {
            ("the certificate is not valid yet", "check the clock")
        }
        Error::InvalidCertificate(Certificate::UnknownIssuer | Certificate::BadSignature) => {
            ("the certificate is not signed by a trusted CA", "use the cluster's CA on both ends")
        }
        Error::InvalidCertificate(names @ Certificate::NotValidForNameContext { .. }) => {
            return format!("{names}; issue one with that name");
        }
        Error::InvalidCertificate(
            Certificate::UnsupportedSignatureAlgorithmContext { .. }
            | Certificate::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => {
            return format!(
                "the certificate's signature algorithm is not supported; sign it with SHA-256 or SHA-384 and {KEY_TYPES}"
            );
        }
        Error::InvalidCertificate(purpose @ Certificate::InvalidPurposeContext { .. }) => {
            return format!("{purpose}; issue one with extendedKeyUsage=serverAuth,clientAuth");
        }
        // rustls has no variants for these errors of its verifier.
        Error::InvalidCertificate(Certificate::Other(other)) => match other.to_string().as_str() {
            "UnsupportedCertVersion" => {
                ("the certificate is not X.509 version 3", "issue it with a subjectAltName extension")
            }
            "CaUsedAsEndEntity" => return CA_AS_SERVER.to_owned(),
            "EndEntityUsedAsCa" => ("the certificate's issuer is not a CA", "give the issuer basicConstraints=CA:TRUE"),
            name => {
                return format!("the certificate is invalid ({name}); issue another, as with `quorate cert create`");
            }
        },
        Error::NoCertificatesPresented => ("no certificate was presented", "set [tls] on that node"),
        Error::AlertReceived(Alert::CertificateExpired) => {
            ("the other end says our certificate has expired", "renew it")
        }
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError | Alert::BadCertificate) => {
            ("the other end does not accept our certificate", "check its CA and the name it connects to")
        }
        Error::InvalidMessage(_) => ("the other end does not speak TLS", "check the port, and [tls] on both ends"),
        other => return other.to_string(),
    };
    format!("{cause}; {remedy}")
}
