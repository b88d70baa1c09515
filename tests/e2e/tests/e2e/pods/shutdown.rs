//! The shutdown delay of the coordinator and the proxy.

use millrace_e2e::{WAIT_MAX, eventually};
use tokio::net::TcpStream;

use super::harness::{Client, Site, assert_serves, finish, status};

#[tokio::test]
async fn after_sigterm_requests_are_served_and_connections_wind_down() {
    let site = Site::new(1).await;
    let (delay, _node) = ("--shutdown-delay 600", site.node("--checksum-engine 0"));
    for pod in [site.proxy(delay), site.coordinator(1, delay)] {
        pod.ready().await;
        let mut client = Client::over(TcpStream::connect(pod.api).await.unwrap()).await;
        assert!(!finish(client.stream(3).await).await);
        pod.signal("TERM");
        pod.unready("stopping").await;
        assert_eq!((status(pod.api, "/livez").await, status(pod.api, "/readyz").await), (200, 503));
        assert_serves(pod.api).await;
        assert!(finish(client.stream(3).await).await, "Connection: close");
        pod.signal("TERM");
        pod.exits(143).await;
    }
}

#[tokio::test]
async fn a_stream_outlives_the_delay_and_its_connection_takes_one_more_request() {
    let site = Site::new(1).await;
    let (coordinator, _node, proxy) =
        (site.coordinator(1, ""), site.node("--checksum-engine 10000"), site.proxy("--shutdown-delay 0.5"));
    proxy.ready().await;
    let _idle = TcpStream::connect(proxy.api).await.unwrap();
    let mut client = Client::over(TcpStream::connect(proxy.api).await.unwrap()).await;
    let stream = client.stream(300).await;
    proxy.signal("TERM");
    eventually("the port closes", WAIT_MAX, async || TcpStream::connect(proxy.api).await.err().ok_or("open".into())).await;
    proxy.unready("stopping").await;
    assert!(!finish(stream).await);
    assert!(finish(client.stream(3).await).await, "Connection: close");
    assert_eq!(proxy.exits(0).await["level"], "INFO", "the drain did not time out");

    coordinator.signal("TERM");
    coordinator.logged(r#""delay_s":2.0"#).await;
    coordinator.exits(0).await;
}

#[tokio::test]
async fn sigint_skips_the_delay() {
    let site = Site::new(1).await;
    let proxy = site.proxy("--shutdown-delay 600");
    proxy.unready("no gateway").await;
    proxy.signal("INT");
    proxy.exits(0).await;
}
