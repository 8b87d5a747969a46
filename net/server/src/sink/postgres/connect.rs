//! Opens a connection with the encryption that `sslmode` asks for.

use std::sync::Arc;

use quorate_client::trust::{client_config, provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::Error;

pub(super) async fn connect(address: &Config) -> Result<Client, Error> {
    match address.get_ssl_mode() {
        SslMode::Disable => connect_unencrypted(address).await,
        // PostgreSQL offers no TLS on a Unix socket.
        SslMode::Prefer if matches!(address.get_hosts(), [Host::Unix(_)]) => connect_unencrypted(address).await,
        // As in libpq: encrypt if the server allows it, whatever its certificate.
        SslMode::Prefer => match connect_with(address, unverified()).await {
            Err(why) if is_about_tls(&why) => {
                let Ok(client) = connect_unencrypted(address).await else { return Err(why) };
                tracing::warn!(%why, "TLS to the database failed; connected unencrypted, as sslmode=prefer allows");
                Ok(client)
            }
            result => result,
        },
        _ => connect_with(address, verified()?).await,
    }
}

/// Whether the handshake has failed, or `pg_hba.conf` forbids TLS. After any other error, such as that of a server which is
/// starting, a second attempt might succeed by chance, and the connection would stay unencrypted.
fn is_about_tls(error: &Error) -> bool {
    let Error::Client(error) = error else { return false };
    // The driver names the kind of an error only in its text.
    error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION) || error.to_string().contains("TLS handshake")
}

/// The connector goes unused. `NoTls` would compile the whole client a second time.
async fn connect_unencrypted(address: &Config) -> Result<Client, Error> {
    connect_with(address.clone().ssl_mode(SslMode::Disable), unverified()).await
}

async fn connect_with(address: &Config, tls: MakeRustlsConnect) -> Result<Client, Error> {
    let (client, connection) = address.connect(tls).await?;
    // The task ends with the client. If it fails, so does the next query.
    tokio::spawn(connection);
    Ok(client)
}

/// Trusts the system's roots. The process's default provider belongs to the host, so this neither uses nor installs it.
fn verified() -> Result<MakeRustlsConnect, Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err(Error::NoRootCertificates);
    }
    Ok(MakeRustlsConnect::new(Arc::unwrap_or_clone(client_config(Arc::new(roots), None))))
}

fn unverified() -> MakeRustlsConnect {
    let provider = provider();
    let verifier = Arc::new(AnyCertificate(provider.signature_verification_algorithms));
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("ring supports the default versions");
    MakeRustlsConnect::new(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Checks the handshake but not the server's identity. Only for `prefer`, which also accepts no encryption at all.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::crypto::CryptoProvider;

    use super::*;

    #[test]
    fn the_default_provider_is_left_to_the_host() {
        drop((verified(), unverified()));
        assert!(CryptoProvider::get_default().is_none());
    }
}
