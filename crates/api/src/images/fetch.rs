//! Fetches images by URL, from the hosts that the operator allows and no others. Each redirect is checked like the first address.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use millrace_host::Hold;
use millrace_types::message::IMAGE_BYTES_MAX;
use reqwest::redirect::{Attempt, Policy};
use reqwest::{Client, Url};

/// For one image, redirects and body included.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const REDIRECTS_MAX: usize = 5;

/// A host name or address, with any port or with one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowedHost {
    host: String,
    port: Option<u16>,
}

impl FromStr for AllowedHost {
    type Err = String;

    /// Normalised as the hosts of URLs are, so that both spell a name or an address alike.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let url = Url::parse(&format!("http://{text}")).ok().filter(|_| !text.contains(['/', '\\', '@', '*', '?', '#']));
        let host = url.as_ref().and_then(Url::host_str).ok_or("expected HOST or HOST:PORT, without a scheme or a wildcard")?;
        let port = text.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        Ok(Self { host: host.into(), port })
    }
}

impl std::fmt::Display for AllowedHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.host, self.port.map(|port| format!(":{port}")).unwrap_or_default())
    }
}

/// Clones share their connections.
#[derive(Clone)]
pub struct Fetcher {
    hosts: Arc<[AllowedHost]>,
    /// Or why no URL is fetched.
    client: Result<Client, String>,
    memory: Option<Arc<Hold>>,
}

impl Fetcher {
    /// With no `hosts` it refuses every URL.
    #[must_use]
    pub fn new(hosts: &[AllowedHost]) -> Self {
        let hosts: Arc<[AllowedHost]> = hosts.into();
        let listed = hosts.clone();
        let follow = move |attempt: Attempt| match allows(&listed, attempt.url()) && attempt.previous().len() <= REDIRECTS_MAX {
            true => attempt.follow(),
            false => attempt.stop(),
        };
        let builder = millrace_http_client::builder().redirect(Policy::custom(follow)).referer(false).timeout(FETCH_TIMEOUT);
        let builder = builder.user_agent(concat!("millrace/", env!("CARGO_PKG_VERSION")));
        let client = match hosts.is_empty() {
            true => Err("is a URL, and this server fetches none (--allowed-media-domains); send a data URL".to_owned()),
            false => builder.build().map_err(failed),
        };
        Self { client, hosts, memory: None }
    }

    /// A clone that adds the bytes of its files to `memory` as they arrive, and fails when that refuses them.
    #[must_use]
    pub fn within(&self, memory: Arc<Hold>) -> Self {
        Self { memory: Some(memory), ..self.clone() }
    }

    /// The file at `url`.
    ///
    /// # Errors
    /// Continues a sentence that names the image. It has nothing of the response but its status.
    pub async fn get(&self, url: &str) -> Result<Vec<u8>, String> {
        let client = self.client.as_ref().map_err(String::clone)?;
        let url = Url::parse(url).map_err(|error| format!("has an invalid URL: {error}"))?;
        if !allows(&self.hosts, &url) {
            return Err(format!("is on {:.100}, which --allowed-media-domains does not list", url.origin().ascii_serialization()));
        }
        let mut response = client.get(url).send().await.map_err(failed)?;
        match response.status() {
            status if status.is_redirection() => {
                return Err(format!(
                    "redirects more than {REDIRECTS_MAX} times, or to a host that --allowed-media-domains does not list"
                ));
            }
            status if !status.is_success() => return Err(format!("could not be fetched: HTTP {status}")),
            _ => {}
        }
        let mut file = Vec::new();
        while let Some(piece) = response.chunk().await.map_err(failed)? {
            if file.len() + piece.len() > IMAGE_BYTES_MAX {
                return Err(format!("is over the limit of {IMAGE_BYTES_MAX} bytes"));
            }
            self.memory
                .iter()
                .try_for_each(|memory| memory.grow(piece.len()))
                .map_err(|why| format!("could not be fetched: {why}"))?;
            if file.capacity() - file.len() < piece.len() {
                file.reserve_exact(piece.len().max(file.len() / 8));
            }
            file.extend_from_slice(&piece);
        }
        Ok(file)
    }
}

fn allows(hosts: &[AllowedHost], url: &Url) -> bool {
    let is_listed = |allowed: &AllowedHost| {
        url.host_str() == Some(allowed.host.as_str()) && allowed.port.is_none_or(|port| url.port_or_known_default() == Some(port))
    };
    matches!(url.scheme(), "http" | "https") && hosts.iter().any(is_listed)
}

fn failed(error: reqwest::Error) -> String {
    match error {
        _ if error.is_timeout() => format!("could not be fetched within {} s", FETCH_TIMEOUT.as_secs()),
        _ if error.is_connect() => "could not be fetched: no connection to its host".into(),
        _ => format!("could not be fetched: {}", error.without_url()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;
    use millrace_host::{Budget, Limit};
    use tokio::net::TcpListener;

    use super::*;

    async fn serve(router: Router) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { axum::serve(listener, router).await });
        address
    }

    #[test]
    fn only_the_listed_host_matches() {
        let hosts: [AllowedHost; 3] = ["Img.Example", "cdn.example:80", "[::1]"].map(|host| host.parse().unwrap());
        let allowed = |url: &str| allows(&hosts, &Url::parse(url).unwrap());
        assert!(["https://IMG.example:8443/a", "http://cdn.example/a", "http://[::1]:9/a"].into_iter().all(allowed));
        let others = ["https://cdn.example/a", "http://img.example@other.example/", "http://a.img.example/", "ftp://img.example/a"];
        assert!(!others.into_iter().any(allowed));
        assert!(["", "*", "*.example", "https://a.example", "a.example:x"].iter().all(|host| host.parse::<AllowedHost>().is_err()));
    }

    #[tokio::test]
    async fn neither_a_url_nor_a_redirect_reaches_a_server_outside_the_list() {
        static ASKED: AtomicUsize = AtomicUsize::new(0);
        let outside = serve(Router::new().fallback(async || ASKED.fetch_add(1, Relaxed).to_string())).await;
        let away = format!("http://{outside}/a");
        let router = Router::new()
            .route("/file", get(async || "pixels"))
            .route("/moved", get(async || Redirect::temporary("/file")))
            .route("/loop", get(async || Redirect::temporary("/loop")))
            .route("/away", get(move || async move { Redirect::temporary(&away) }))
            .route("/huge", get(async || vec![0u8; IMAGE_BYTES_MAX + 1]));
        let inside = serve(router).await;
        let fetcher = Fetcher::new(&[inside.parse().unwrap()]);
        assert_eq!(fetcher.get(&format!("http://{inside}/moved")).await, Ok(b"pixels".to_vec()));
        let memory = Budget::new(Some(Limit::new("a limit", 1 << 20))).hold("a");
        assert!(
            fetcher.within(memory.into()).get(&format!("http://{inside}/huge")).await.unwrap_err().contains("not enough memory")
        );
        for (path, words) in [("away", "redirects"), ("loop", "redirects"), ("huge", "over the limit"), ("none", "HTTP 404")] {
            let error = fetcher.get(&format!("http://{inside}/{path}")).await.unwrap_err();
            assert!(error.contains(words), "{path}: {error}");
        }
        assert!(fetcher.get(&format!("http://{outside}/a")).await.unwrap_err().contains("does not list"));
        assert!(Fetcher::new(&[]).get(&format!("http://{outside}/a")).await.unwrap_err().contains("fetches none"));
        assert_eq!(ASKED.load(Relaxed), 0);
    }
}
