//! Reads trusted certificates, and configures the client side of TLS.

use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, ClientConfig, RootCertStore};

use crate::tls::explain;

/// Several times a system's bundle of authorities.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// A certificate or key file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {why}", .path.display())]
#[non_exhaustive]
pub struct TlsError {
    path: PathBuf,
    why: String,
}

impl TlsError {
    #[doc(hidden)]
    pub fn new(path: &Path, why: impl Display) -> Self {
        Self { path: path.to_owned(), why: why.to_string() }
    }
}

pub fn client_config(roots: Arc<RootCertStore>, identity: Option<Arc<CertifiedKey>>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider has both versions").with_root_certificates(roots);
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Prefers AES-128, the fastest cipher where the processor has instructions for it.
#[expect(deprecated, reason = "the post-quantum provider needs CMake to build")]
pub fn provider() -> Arc<CryptoProvider> {
    let mut provider = ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

pub fn read_roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots.add(certificate).map_err(|error| TlsError::new(path, format_args!("invalid CA: {}", explain(&error))))?;
    }
    Ok(roots)
}

pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(path)?.as_bytes()).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(TlsError::new(path, "contains no certificate; expected PEM, with BEGIN CERTIFICATE")),
        Err(_) => Err(TlsError::new(path, "is damaged or cut off; expected PEM certificates")),
    }
}

/// Reads a PEM file.
pub fn read(path: &Path) -> Result<String, TlsError> {
    let mut bytes = Vec::new();
    let len = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    let len = len.map_err(|error| TlsError::new(path, format_args!("cannot be read: {error}")))?;
    if len as u64 > FILE_BYTES_MAX {
        return Err(TlsError::new(path, "is too large for a PEM file"));
    }
    // Follows a byte order mark, which would hide the first BEGIN line.
    Ok(encoding_rs::UTF_8.decode(&bytes).0.into_owned())
}
