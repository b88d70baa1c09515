//! Starts single processes on fixed ports of a private loopback address, so that they can be probed before they serve.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use millrace_e2e::launch::{Launch, Process};
use millrace_e2e::testbed::{Testbed, peers};
use millrace_e2e::{WAIT_MAX, eventually, http, process, prompt, tiny_model};
use millrace_types::message::Role;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::process::Command;

pub struct Site {
    pub model: PathBuf,
    bed: Testbed,
    ip: Ipv4Addr,
    replicas: u16,
}

pub struct Pod {
    pub api: SocketAddr,
    pub health: SocketAddr,
    process: Process,
}

impl Site {
    pub async fn new(replicas: u16) -> Self {
        let site = Self { bed: Testbed::new().await, model: tiny_model(), ip: process::home(), replicas };
        site.bed.cluster_file(&site.coordinators()).save(site.bed.dir()).unwrap();
        site
    }

    /// Processes run in the site's directory, so their flags can use `name` as it is.
    pub fn path(&self, name: &str) -> PathBuf {
        self.bed.path(name)
    }

    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path("next"), text).unwrap();
        std::fs::rename(self.path("next"), self.path(name)).unwrap();
    }

    pub fn coordinator(&self, id: u16, flags: &str) -> Pod {
        let launch = self.bed.coordinator(self.with_model("coordinator"), id.into(), self.address(id));
        self.spawn(launch.flag("--peers", peers(self.coordinators())), id, flags)
    }

    pub fn node(&self, flags: &str) -> Pod {
        self.node_named("d", 10, flags)
    }

    /// `number` selects its ports.
    pub fn node_named(&self, name: &str, number: u16, flags: &str) -> Pod {
        let launch = self.bed.member(self.with_model("decode-node"), Role::Decode, name);
        self.spawn(launch.words("--threads 1").flag("--coordinators", peers(self.coordinators())), number, flags)
    }

    /// The exit code and the JSON output of a command.
    pub async fn millctl(&self, words: &str) -> (i32, Value) {
        let ended = self.bed.millctl(words).words("-o json").run().await;
        (ended.code.unwrap(), serde_json::from_str(&ended.stdout).unwrap_or(ended.stderr.into()))
    }

    pub fn proxy(&self, flags: &str) -> Pod {
        let gateways: Vec<_> = self.coordinators().iter().map(ToString::to_string).collect();
        self.spawn(
            launch("millproxy").words(&format!("--listen {} --gateways {}", self.address(20), gateways.join(","))),
            20,
            flags,
        )
    }

    fn with_model(&self, program: &str) -> Launch {
        launch(program).words("--model-name m").flag("--model", &self.model)
    }

    fn spawn(&self, launch: Launch, number: u16, flags: &str) -> Pod {
        let (api, health) = (self.address(number), self.address(100 + number));
        let launch = launch.in_dir(self.bed.dir()).words(&format!("--log json --health {health} {flags}"));
        Pod { api, health, process: launch.spawn(self.path(&format!("{number}.log"))).unwrap() }
    }

    fn address(&self, number: u16) -> SocketAddr {
        (self.ip, 19_400 + number).into()
    }

    fn coordinators(&self) -> Vec<SocketAddr> {
        (1..=self.replicas).map(|id| self.address(id)).collect()
    }
}

/// The tests read what is logged by default.
fn launch(program: &str) -> Launch {
    let mut command = Command::new(process::binary(program));
    command.env_remove("MILLRACE_LOG");
    command.into()
}

/// A pod is a process with probes.
impl std::ops::Deref for Pod {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl Pod {
    pub async fn ready(&self) {
        self.readyz(200, "ready").await;
    }

    /// Waits until the process is not ready for `reason`, and checks that it is live.
    pub async fn unready(&self, reason: &str) {
        self.readyz(503, reason).await;
        assert_eq!(status(self.health, "/livez").await, 200);
    }

    async fn readyz(&self, status: u16, text: &str) {
        eventually(text, WAIT_MAX, async || {
            assert!(process::lives(self.pid()), "{}", self.log());
            let reply = http::send(self.health, "GET", "/readyz", "").await?;
            if reply.status == status && reply.text.contains(text) { Ok(()) } else { Err(reply.text) }
        })
        .await;
    }

    /// Waits until the sum of a metric's samples is `wanted`.
    pub async fn metric(&self, name: &str, wanted: impl Fn(f64) -> bool) {
        eventually(name, WAIT_MAX, async || {
            let value = http::metric(self.health, name, "").await?;
            if wanted(value) { Ok(()) } else { Err(value.to_string()) }
        })
        .await;
    }

    pub async fn kill(mut self) {
        self.process.stop("KILL").await;
    }

    /// Waits for exit `code`, checks that the whole log is JSON, and returns its last record.
    pub async fn exits(mut self, code: i32) -> Value {
        assert_eq!(self.process.exit().await.code, Some(code));
        let mut records: Vec<Value> = self.log().lines().map(|line| serde_json::from_str(line).expect(line)).collect();
        records.pop().unwrap()
    }

    pub async fn fails(self, code: i32, words: &[&str]) {
        let last = self.exits(code).await;
        assert_eq!(last["level"], "ERROR");
        assert!(words.iter().all(|word| last["message"].as_str().unwrap().contains(word)), "{last}");
    }
}

pub async fn status(at: SocketAddr, path: &str) -> u16 {
    http::send(at, "GET", path, "").await.unwrap().status
}

pub fn completion(max_tokens: u32) -> Value {
    json!({"model": "m", "prompt": prompt(1, 40), "max_tokens": max_tokens, "ignore_eos": true, "temperature": 0})
}

pub async fn assert_serves(at: SocketAddr) {
    let answer = http::send(at, "POST", "/v1/completions", completion(3).to_string()).await.unwrap().ok();
    assert_eq!(answer["usage"]["completion_tokens"], 3);
}

/// One keep-alive connection, which never reconnects.
pub struct Client(SendRequest<Full<Bytes>>);

impl Client {
    pub async fn over(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Self {
        let (sender, connection) = handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    pub async fn stream(&mut self, max_tokens: u32) -> Response<Incoming> {
        let mut body = completion(max_tokens);
        body["stream"] = true.into();
        let request = Request::post("/v1/completions").header("host", "localhost").body(Full::from(body.to_string()));
        self.0.ready().await.unwrap();
        self.0.send_request(request.unwrap()).await.unwrap()
    }
}

/// Reads a stream to its successful end, and returns whether it had `Connection: close`.
pub async fn finish(response: Response<Incoming>) -> bool {
    let closes = response.headers().get("connection").is_some_and(|value| value == "close");
    let text = String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap();
    assert!(text.ends_with("data: [DONE]\n\n") && text.contains(r#""finish_reason":"length""#), "{text}");
    closes
}
