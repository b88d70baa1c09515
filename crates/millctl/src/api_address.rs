//! Where a local cluster serves its API, and an HTTP client that reaches it.
//!
//! The server's certificate may be self-signed, or for a public name only. So the client trusts exactly the certificate in the server's file.

use std::fmt;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use reqwest::{ClientBuilder, Url};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use crate::cluster_file::ClusterFile;
use crate::servers;

/// The file in a cluster's directory that has the path of `--tls-cert`.
const CERTIFICATE_PATH: &str = "tls-cert-path";

/// Displays as a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiAddress {
    pub address: SocketAddr,
    /// The server's `--tls-cert`.
    certificate: Option<PathBuf>,
}

impl ApiAddress {
    /// `None` if the cluster has stopped.
    pub fn of(dir: &Path, file: &ClusterFile) -> Option<Self> {
        let certificate = fs::read_to_string(dir.join(CERTIFICATE_PATH)).ok().map(PathBuf::from);
        Some(Self { address: file.http?, certificate })
    }

    /// Records whether the cluster in `dir` serves HTTPS.
    pub(crate) fn record_tls(dir: &Path, certificate: Option<&Path>) -> Result<()> {
        let path = dir.join(CERTIFICATE_PATH);
        let recorded = match certificate {
            Some(certificate) => fs::write(&path, std::path::absolute(certificate)?.as_os_str().as_encoded_bytes()),
            None if path.exists() => fs::remove_file(&path),
            None => Ok(()),
        };
        recorded.with_context(|| path.display().to_string())
    }

    /// The URL for a client on this machine.
    pub(crate) fn local_url(&self) -> String {
        Self { address: browsable(self.address), ..self.clone() }.to_string()
    }

    pub fn client(&self) -> Result<ClientBuilder> {
        let builder = millrace_http_client::builder().no_proxy();
        let Some(path) = &self.certificate else { return Ok(builder) };
        let certificate =
            CertificateDer::from_pem_file(path).with_context(|| format!("the server's certificate {}", path.display()))?;
        let provider = Arc::new(millrace_http_client::crypto());
        let verifier = Arc::new(Pinned { certificate, algorithms: provider.signature_verification_algorithms });
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        Ok(builder.tls_backend_preconfigured(config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()))
    }

    fn is_https_at(&self, url: &Url) -> bool {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let ip = if host == "localhost" { Ok(IpAddr::from(Ipv4Addr::LOCALHOST)) } else { host.parse() };
        let own = self.address.ip();
        let is_same_host = ip.is_ok_and(|ip| ip == own || own.is_unspecified() && ip.is_loopback());
        self.certificate.is_some() && is_same_host && url.port_or_known_default() == Some(self.address.port())
    }
}

impl fmt::Display for ApiAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.certificate.is_some() { "https" } else { "http" }, self.address)
    }
}

/// A client for any URL. It trusts the system's CAs, unless the URL is that of a server on this machine.
pub(crate) fn client_for(url: &str) -> Result<ClientBuilder> {
    let Ok(url) = Url::parse(url) else { return Ok(millrace_http_client::builder()) };
    match servers::all().iter().find(|server| server.api.is_https_at(&url)) {
        Some(server) => server.api.client(),
        // A proxy would get the API key, and could not reach this machine's loopback address.
        None if is_loopback(&url) => Ok(millrace_http_client::builder().no_proxy()),
        None => Ok(millrace_http_client::builder()),
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).trim_end_matches('.');
    let is_own = |ip: IpAddr| ip.to_canonical().is_loopback() || ip.is_unspecified();
    host == "localhost" || host.ends_with(".localhost") || host.parse().is_ok_and(is_own)
}

/// Only a visit over loopback needs no admin key.
pub(crate) fn browsable(http: SocketAddr) -> SocketAddr {
    if http.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, http.port()).into() } else { http }
}

/// Accepts a server that has the key of one certificate.
#[derive(Debug)]
struct Pinned {
    certificate: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if presented.as_ref() == self.certificate.as_ref() {
            return Ok(ServerCertVerified::assertion());
        }
        Err(CertificateError::UnknownIssuer.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
