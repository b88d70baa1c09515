//! The TLS settings of every `reqwest` client.
//!
//! By default `reqwest` brings a second cryptography library, and builds no client on a host without root certificates, even
//! for plain HTTP. Clients therefore start from [`builder`].

use reqwest::{Certificate, ClientBuilder};
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;

/// A client that trusts the system's root certificates. It converts into a blocking one with `From`.
#[expect(clippy::disallowed_methods, reason = "this is the builder that the others use")]
pub fn builder() -> ClientBuilder {
    install_crypto();
    reqwest::Client::builder().tls_certs_only(system_roots())
}

/// Makes `ring` the cryptography of this process's TLS clients, also of those that libraries build.
pub fn install_crypto() {
    // It fails only if an earlier call has installed it.
    let _ = crypto().install_default();
}

/// The cryptography of HTTPS clients and servers.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but QUIC and the digests use it too")]
pub fn crypto() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The system's root certificates, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub fn system_roots() -> Vec<Certificate> {
    // Old stores have certificates that rustls cannot parse, and one of them would fail the whole client.
    let found = rustls_native_certs::load_native_certs().certs;
    let usable = found.iter().filter(|der| RootCertStore::empty().add((*der).clone()).is_ok());
    usable.filter_map(|der| Certificate::from_der(der).ok()).collect()
}
