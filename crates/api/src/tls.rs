//! HTTPS for the API. The certificate is reloaded when its files change; open connections keep the one they started with.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::reload;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HTTP2: &[u8] = b"h2";

/// The server's current certificate and key.
#[derive(Clone)]
pub(crate) struct Tls(watch::Receiver<TlsAcceptor>);

/// What a client of the HTTPS port speaks.
pub(crate) enum Accepted {
    Tls(Box<TlsStream<TcpStream>>),
    Http2(Box<TlsStream<TcpStream>>),
    Plain(TcpStream),
}

impl Tls {
    /// Loads a PEM certificate chain, leaf first, and its key.
    pub(crate) async fn load(cert: &Path, key: &Path, offers_http2: bool) -> Result<Self> {
        let what = format!("--tls-cert {} --tls-key {}", cert.display(), key.display());
        let parse = if offers_http2 { acceptor::<true> } else { acceptor::<false> };
        reload::watch(what, [cert.into(), key.into()], parse).await.map(Self)
    }

    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Accepted> {
        let acceptor = self.0.borrow().clone();
        let handshake = async {
            // An HTTP method starts with a letter; a TLS record never does.
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first[0].is_ascii_alphabetic() {
                return Ok(Accepted::Plain(stream));
            }
            let stream = Box::new(acceptor.accept(stream).await?);
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
            Ok(if is_http2 { Accepted::Http2(stream) } else { Accepted::Tls(stream) })
        };
        crate::timeout::while_running(HANDSHAKE_TIMEOUT, handshake).await?
    }
}

fn acceptor<const OFFERS_HTTP2: bool>([cert, key]: &[Vec<u8>; 2]) -> Result<TlsAcceptor> {
    let chain =
        CertificateDer::pem_slice_iter(cert).collect::<Result<Vec<_>, _>>().context("the certificate file is not valid PEM")?;
    ensure!(!chain.is_empty(), "the certificate file has no PEM certificate");
    let key = PrivateKeyDer::from_pem_slice(key).context("the key file has no unencrypted PEM private key")?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(millrace_http_client::crypto()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .context("the key cannot be used with the certificate")?;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    if OFFERS_HTTP2 {
        config.alpn_protocols.insert(0, HTTP2.to_vec());
    }
    Ok(Arc::new(config).into())
}
