//! Starts single processes on fixed ports of a private loopback address, so that they can be probed before they serve.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use millrace_core::message::Role;
use millrace_e2e::process::{self, binary};
use millrace_e2e::{WAIT_MAX, eventually, http, prompt, tiny_model, turns};
use millrace_node::pki::Authority;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::process::{Child, Command};

pub struct Site {
    pub model: PathBuf,
    dir: TempDir,
    ip: Ipv4Addr,
    replicas: u16,
    _turn: turns::Turn,
}

pub struct Pod {
    pub api: SocketAddr,
    pub health: SocketAddr,
    child: Child,
    log: PathBuf,
}

impl Site {
    pub async fn new(replicas: u16) -> Self {
        let site =
            Self { _turn: turns::shared().await, model: tiny_model(), dir: TempDir::new().unwrap(), ip: process::home(), replicas };
        let authority = Authority::create(&site.path("ca"), "k").unwrap();
        let others = [(Role::Decode, "d"), (Role::Decode, "d-2"), (Role::Admin, "admin")].map(|(role, name)| (role, name.into()));
        for (role, name) in (1..=replicas).map(|id| (Role::Coordinator, format!("c-{id}"))).chain(others) {
            authority.issue(role, &name, &site.path(&name)).unwrap();
        }
        site
    }

    /// Processes run in the site's directory, so their flags can use `name` as it is.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path("next"), text).unwrap();
        std::fs::rename(self.path("next"), self.path(name)).unwrap();
    }

    pub fn coordinator(&self, id: u16, flags: &str) -> Pod {
        let (at, peers) = (self.address(id), self.peers());
        let own = format!("--id {id} --name c-{id} --certs c-{id} --dir log-{id} --peers {peers} --listen {at} --http {at}");
        self.spawn(self.member("coordinator"), id, &format!("{own} {flags}"))
    }

    pub fn node(&self, flags: &str) -> Pod {
        self.node_named("d", 10, flags)
    }

    /// `number` selects its ports.
    pub fn node_named(&self, name: &str, number: u16, flags: &str) -> Pod {
        let own = format!("--name {name} --certs {name} --threads 1 --coordinators {}", self.peers());
        self.spawn(self.member("decode-node"), number, &format!("{own} {flags}"))
    }

    /// The exit code and the JSON output of a command.
    pub async fn millctl(&self, words: &str) -> (i32, Value) {
        let coordinators: Vec<_> = (1..=self.replicas).map(|id| format!("c-{id}={}", self.address(id))).collect();
        let contexts =
            json!({"version": 1, "current": "k", "contexts": {"k": {"coordinators": coordinators, "certs": self.path("admin")}}});
        std::fs::create_dir_all(self.path("millrace")).unwrap();
        self.write("millrace/contexts.json", &contexts.to_string());
        let mut command = Command::new(binary("millctl"));
        command.args(words.split(' ')).args(["-o", "json"]).env("XDG_CONFIG_HOME", self.dir.path());
        let output = command.kill_on_drop(true).output().await.unwrap();
        let said = || String::from_utf8_lossy(&output.stderr).into();
        (output.status.code().unwrap(), serde_json::from_slice(&output.stdout).unwrap_or_else(|_| said()))
    }

    pub fn proxy(&self, flags: &str) -> Pod {
        let gateways: Vec<_> = (1..=self.replicas).map(|id| self.address(id).to_string()).collect();
        self.spawn(
            Command::new(binary("millproxy")),
            20,
            &format!("--listen {} --gateways {} {flags}", self.address(20), gateways.join(",")),
        )
    }

    fn member(&self, program: &str) -> Command {
        let mut command = Command::new(binary(program));
        command.args(["--cluster", "k", "--model-name", "m", "--model"]).arg(&self.model);
        command
    }

    fn spawn(&self, mut command: Command, number: u16, flags: &str) -> Pod {
        let (api, health, log) = (self.address(number), self.address(100 + number), self.path(&format!("{number}.log")));
        command.args(["--log", "json", "--health", &health.to_string()]).args(flags.split_whitespace());
        command.current_dir(&self.dir).env_remove("MILLRACE_LOG").kill_on_drop(true);
        let child = command.stdout(std::process::Stdio::null()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        Pod { api, health, child, log }
    }

    fn address(&self, number: u16) -> SocketAddr {
        (self.ip, 19_400 + number).into()
    }

    fn peers(&self) -> String {
        (1..=self.replicas).map(|id| format!("{id}={}", self.address(id))).collect::<Vec<_>>().join(",")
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
            assert!(process::lives(self.child.id().unwrap()), "{}", self.log());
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

    pub async fn logged(&self, text: &str) {
        eventually(text, WAIT_MAX, async || if self.log().contains(text) { Ok(()) } else { Err(self.log()) }).await;
    }

    pub fn signal(&self, name: &str) {
        assert!(process::signal(name, self.child.id().unwrap()));
    }

    pub async fn kill(mut self) {
        self.child.kill().await.unwrap();
    }

    /// Waits for exit `code`, checks that the whole log is JSON, and returns its last record.
    pub async fn exits(mut self, code: i32) -> Value {
        let status = tokio::time::timeout(WAIT_MAX, self.child.wait()).await.unwrap().unwrap();
        assert_eq!(status.code(), Some(code), "{}", self.log());
        let mut records: Vec<Value> = self.log().lines().map(|line| serde_json::from_str(line).expect(line)).collect();
        records.pop().unwrap()
    }

    pub async fn fails(self, code: i32, words: &[&str]) {
        let last = self.exits(code).await;
        assert_eq!(last["level"], "ERROR");
        assert!(words.iter().all(|word| last["message"].as_str().unwrap().contains(word)), "{last}");
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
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
