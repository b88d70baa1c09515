//! `https://` URLs, against the scripted server behind a loopback TLS terminator.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use millload::server::Script;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

use super::{plan, serve};

/// Serves with a certificate for `name` from a new CA, which it writes to `ca_file`. Returns the URL.
fn serve_tls(runtime: &Runtime, name: &str, ca_file: &Path) -> String {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let (ca, key) = (CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap(), KeyPair::generate().unwrap());
    std::fs::write(ca_file, ca.pem()).unwrap();
    let leaf = CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
    let builder = rustls::ServerConfig::builder_with_provider(Arc::new(millrace_http_client::crypto()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = builder.with_single_cert(vec![leaf.der().clone()], key.serialize_der().try_into().unwrap()).unwrap();
    let (acceptor, backend) = (TlsAcceptor::from(Arc::new(config)), serve(Script::default()).1.replace("http://", ""));
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (client, server) = (acceptor.accept(stream), TcpStream::connect(backend.clone()));
            tokio::spawn(async { tokio::io::copy_bidirectional(&mut client.await?, &mut server.await?).await });
        }
    });
    url
}

#[test]
fn requests_go_only_to_a_verified_server() {
    let (runtime, dir) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
    let url = serve_tls(&runtime, "127.0.0.1", &dir.path().join("ca.pem"));
    let misnamed = serve_tls(&runtime, "other.test", &dir.path().join("other.pem"));
    let bundle = ["other.pem", "ca.pem"].map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap()).concat();
    std::fs::write(dir.path().join("bundle.pem"), bundle).unwrap();
    plan("random --requests 6 --prompt 8 --output 3 --rate 100").save(&dir.path().join("plan")).unwrap();
    for (system_roots, flags, code, expected) in [
        ("ca.pem", url.clone(), 0, "6 completed"),
        ("other.pem", format!("{url} --cacert bundle.pem --threads 2 --fresh-connections"), 0, "6 completed"),
        ("other.pem", format!("{url} --model scripted"), 2, "invalid peer certificate"),
        ("ca.pem", format!("{url} --cacert other.pem"), 2, "invalid peer certificate"),
        ("other.pem", misnamed, 2, "not valid for name"),
        ("ca.pem", format!("{url} --cacert plan"), 2, "no PEM certificate"),
        ("ca.pem", format!("{} --cacert ca.pem", url.replace("https", "http")), 2, "needs an https:// URL"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_millload"));
        command.current_dir(&dir).env("SSL_CERT_FILE", system_roots).env_remove("SSL_CERT_DIR");
        let output = command.args(format!("run plan --quiet --allow-lag --url {flags}").split(' ')).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(expected), "{flags}: {text}");
    }
}
