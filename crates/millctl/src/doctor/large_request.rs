//! Finds an MTU black hole before a gateway: a path that drops large TCP segments in silence, while probes and handshakes pass.

use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

/// Several segments even with jumbo frames.
const PADDING_BYTES: usize = 32 << 10;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const TRIES: usize = 2;

/// Whether the gateway at `HOST:PORT` answers small packets, but again and again no large request.
pub(super) async fn hangs(address: &str, is_https: bool) -> bool {
    // Nothing secret is sent and no answer is believed, so the certificate, which is for a public name, is not checked.
    let client = millrace_http_client::builder().no_proxy().tls_danger_accept_invalid_certs(true);
    let client = client.redirect(reqwest::redirect::Policy::none()).pool_max_idle_per_host(0);
    let Ok(client) = client.timeout(ANSWER_TIMEOUT).build() else { return false };
    let url = format!("{}://{address}", if is_https { "https" } else { "http" });
    for _ in 0..TRIES {
        // A gateway reads all headers before it answers, and this answer is large too.
        let request = client.get(format!("{url}/openapi.json")).header("x-millrace-padding", "x".repeat(PADDING_BYTES));
        let answer = async { request.send().await?.bytes().await };
        if !answer.await.is_err_and(|error| error.is_timeout()) {
            return false;
        }
        // With TLS even the handshake has large packets.
        let passes_small = match is_https {
            true => matches!(timeout(ANSWER_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_))),
            false => client.get(format!("{url}/livez")).send().await.is_ok(),
        };
        if !passes_small {
            return false;
        }
    }
    true
}
