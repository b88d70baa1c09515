//! HTTPS certificates and API keys from files that change.

use std::net::SocketAddr;
use std::sync::Arc;

use millrace_e2e::{WAIT_MAX, eventually, http};
use rcgen::{Certificate, generate_simple_self_signed};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::harness::{Client, Pod, Site, completion, finish, status};

const TLS: &str = "--tls-cert tls.crt --tls-key tls.key";

/// Writes a new certificate, and returns it with its key.
fn issue(site: &Site) -> (Certificate, String) {
    let issued = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    site.write("tls.crt", &issued.cert.pem());
    (issued.cert, issued.signing_key.serialize_pem())
}

async fn connect(at: SocketAddr, trusted: &Certificate) -> Result<Client, String> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.der().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(millrace_http_client::crypto()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let connector = TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
    let stream = connector.connect("localhost".try_into().unwrap(), TcpStream::connect(at).await.unwrap()).await;
    Ok(Client::over(stream.map_err(|error| error.to_string())?).await)
}

async fn serves_https_through_a_rotation(site: &Site, start: impl Fn() -> Pod) {
    let (old, key) = issue(site);
    site.write("tls.key", &key);
    let (pod, _node) = (start(), site.node("--checksum-engine 0"));
    pod.ready().await;
    let plain = http::send(pod.api, "GET", "/v1/models", "").await.unwrap();
    assert_eq!((plain.status, &plain.json()["error"]["code"]), (400, &"https_required".into()));

    let (new, key) = issue(site);
    pod.logged("reload failed").await;
    let mut before = connect(pod.api, &old).await.unwrap();
    site.write("tls.key", &key);
    let mut after = eventually("the new certificate is served", WAIT_MAX, async || connect(pod.api, &new).await).await;
    finish(before.stream(3).await).await;
    finish(after.stream(3).await).await;
    assert!(connect(pod.api, &old).await.is_err());

    pod.kill().await;
    issue(site);
    start().fails(1, &["tls.key", "cannot be used with the certificate"]).await;
}

#[tokio::test]
async fn the_coordinator_serves_https() {
    let site = Site::new(1).await;
    serves_https_through_a_rotation(&site, || site.coordinator(1, TLS)).await;
}

#[tokio::test]
async fn the_proxy_serves_https() {
    let site = Site::new(1).await;
    let _coordinator = site.coordinator(1, "");
    serves_https_through_a_rotation(&site, || site.proxy(TLS)).await;
}

#[tokio::test]
async fn a_key_file_requires_a_key_and_is_reloaded() {
    let site = Site::new(1).await;
    site.write("keys", "old\n");
    let (pod, _node) = (site.coordinator(1, "--api-key-file keys"), site.node("--checksum-engine 0"));
    pod.ready().await;
    let statuses = async || {
        let mut all = Vec::new();
        for key in [None, Some("old"), Some("mlr-new")] {
            all.push(
                http::post_with(pod.api, "/v1/completions", completion(1).to_string(), key.map(http::bearer)).await.unwrap().status,
            );
        }
        all
    };
    assert_eq!(statuses().await, [401, 200, 401]);
    assert_eq!((status(pod.api, "/v1/models").await, status(pod.api, "/readyz").await), (401, 200));
    assert_eq!(http::metric(pod.health, "millrace_tenant_requests_total", "\"default\"").await, Ok(1.0));

    site.write("keys", "");
    pod.logged("reload failed").await;
    assert_eq!(statuses().await, [401, 200, 401], "an empty file neither opens nor closes the API");
    site.write("keys", "mlr-new");
    pod.logged("reloaded").await;
    assert_eq!(statuses().await, [401, 401, 200]);
}
