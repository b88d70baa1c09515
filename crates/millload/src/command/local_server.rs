//! Finds the server of a run without `--url`.

use std::time::Duration;

use clap::Arg;

use crate::client::body::Writer;
use crate::client::default_model;
use crate::client::pool::Target;

/// The default of `--url`.
pub(super) const AUTO: &str = "auto";
/// The defaults of `millctl local up` and of `millctl serve`.
pub(super) const URLS: [&str; 2] = ["http://127.0.0.1:8080", "http://127.0.0.1:8000"];
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn with_default(url: Arg) -> Arg {
    url.default_value(AUTO).help("The server, http:// or https://; `auto` tries ports 8080 and 8000 on 127.0.0.1")
}

/// The first of `urls` that lists a model for `writer`'s key, or else the first that listens.
pub(super) async fn find<'a>(urls: [&'a str; 2], writer: &Writer) -> anyhow::Result<&'a str> {
    let mut listening = None;
    for url in urls {
        let writer = Writer { target: Target::parse(url)?, ..writer.clone() };
        if tokio::net::TcpStream::connect(writer.target.address).await.is_err() {
            continue;
        }
        if matches!(tokio::time::timeout(TIMEOUT, default_model(&writer, None)).await, Ok(Ok(_))) {
            return Ok(url);
        }
        listening = listening.or(Some(url));
    }

    if listening.is_none() {
        eprintln!("warning: no server listens at {}; name one with --url", urls.join(" or "));
    }
    Ok(listening.unwrap_or(urls[0]))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    fn serve(body: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                if BufReader::new(&stream).lines().any(|line| line.unwrap().is_empty()) {
                    write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
                }
            }
        });
        url
    }

    #[tokio::test]
    async fn a_server_with_a_model_is_preferred_and_then_the_first() {
        let [first, second] = [r#"{"data": [{"id": "m"}]}"#; 2].map(serve);
        let website = serve("<html>");
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = format!("http://{}", socket.local_addr().unwrap());

        let writer = crate::client::completions(&first).await.unwrap();
        for (urls, found) in [([&first, &second], 0), ([&closed, &second], 1), ([&website, &second], 1), ([&closed, &website], 1)] {
            assert_eq!(find(urls.map(String::as_str), &writer).await.unwrap(), urls[found]);
        }
    }
}
