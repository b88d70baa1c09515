//! TLS for `https://` URLs. The server's certificate is always verified.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::pool::Target;

/// The TLS settings for one server.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl Tls {
    pub(super) async fn handshake(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        TlsConnector::from(self.config.clone()).connect(self.name.clone(), stream).await
    }
}

/// Resolves an `http://` or `https://` URL. The certificates in `cacert` replace the system's roots.
pub(crate) fn resolve(url: &str, cacert: Option<&Path>) -> Result<(Target, Option<Tls>)> {
    let Some(rest) = url.strip_prefix("https://") else {
        ensure!(url.starts_with("http://"), "{url}: expected http://HOST:PORT or https://HOST:PORT");
        ensure!(cacert.is_none(), "--cacert needs an https:// URL, not {url}");
        return Ok((Target::parse(url)?, None));
    };
    let uri: hyper::Uri = url.parse().with_context(|| url.to_owned())?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).with_context(|| url.to_owned())?;
    let mut config = ClientConfig::builder_with_provider(Arc::new(millrace_http_client::crypto()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(cacert.map_or_else(system_roots, file_roots)?)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let target = Target::resolve(rest, 443).with_context(|| url.to_owned())?;
    Ok((target, Some(Tls { config: Arc::new(config), name })))
}

fn system_roots() -> Result<RootCertStore> {
    let (mut roots, found) = (RootCertStore::empty(), rustls_native_certs::load_native_certs());
    roots.add_parsable_certificates(found.certs);
    let cause = found.errors.first().map_or(String::new(), |error| format!(" ({error})"));
    ensure!(!roots.is_empty(), "the system has no root certificates{cause}; pass --cacert FILE");
    Ok(roots)
}

fn file_roots(path: &Path) -> Result<RootCertStore> {
    let (mut roots, pem) = (RootCertStore::empty(), millrace_files::text::read(path).context("--cacert expects a PEM file")?);
    for (index, certificate) in CertificateDer::pem_slice_iter(pem.as_bytes()).enumerate() {
        let named = || format!("--cacert {}: certificate {}", path.display(), index + 1);
        roots.add(certificate.with_context(named)?).with_context(named)?;
    }
    ensure!(!roots.is_empty(), "--cacert {}: no PEM certificate found", path.display());
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn https_defaults_to_port_443() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, rcgen::generate_simple_self_signed(["localhost".into()]).unwrap().cert.pem()).unwrap();
        for (url, address) in
            [("https://127.0.0.1/v1", "127.0.0.1:443"), ("https://[::1]", "[::1]:443"), ("https://[::1]:8", "[::1]:8")]
        {
            assert_eq!(resolve(url, Some(file.path())).unwrap().0.address.to_string(), address);
        }
    }
}
