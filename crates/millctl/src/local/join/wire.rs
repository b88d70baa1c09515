//! The join exchange over TCP, and the client's side of it. Messages are lines of JSON.
//!
//! 1. The server sends its CA certificate in the clear. The client compares its digest with the token's pin.
//! 2. They start TLS, in which the client trusts only that CA and checks that the server has a coordinator's role.
//! 3. Only then does the client send the token's secret and a signing request. The server answers with a certificate or a refusal.
//! 4. A request with a new model gets that answer twice. Between them the client sends the model's packed files.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use data_encoding::BASE64;
use millrace_admin::models::AddedModel;
use millrace_net::pki::{PeerIdentity, TLS_NAME, enroll};
use millrace_types::message::Role;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::token::digest;
use crate::exit::Exit;
use crate::local::model::Settings;
use crate::model::served::Upload;

pub const VERSION: u32 = 1;
/// Time for the whole exchange, and more for a new model.
pub const TIMEOUT: Duration = Duration::from_secs(15);
pub const MODEL_TIMEOUT: Duration = Duration::from_secs(120);
const LINE_BYTES_MAX: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub millrace_join: u32,
    /// DER in Base64.
    pub ca: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Request {
    /// Not needed by a key that has joined before.
    pub secret: Option<String>,
    pub role: String,
    pub name: Option<String>,
    pub host: String,
    pub csr: String,
    /// A model that the cluster is to serve too, and the bytes of its packed files.
    #[serde(default)]
    pub new_model: Option<(AddedModel, usize)>,
}

impl Request {
    /// Whether it asks for the role and name that `welcome` gave.
    pub(crate) fn is_for(&self, welcome: &Welcome) -> bool {
        self.role == welcome.role && self.name.as_ref() == Some(&welcome.name)
    }
}

/// A refusal starts with a word that [`Exit::of_refusal`] knows.
pub type Response = Result<Granted, String>;

#[derive(Debug, Serialize, Deserialize)]
pub struct Granted {
    pub ca: String,
    pub certificate: String,
    pub welcome: Welcome,
    /// The models beside that of `welcome`.
    #[serde(default)]
    pub other_models: Vec<crate::local::more_models::SharedModel>,
}

/// What a node needs to start.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Welcome {
    pub name: String,
    pub role: String,
    pub cluster: String,
    /// The value of `--coordinators`.
    pub coordinators: String,
    /// A Hugging Face id with its commit, or the path on the first machine.
    pub model: PathBuf,
    pub settings: Settings,
}

pub async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?;
    Ok(stream.flush().await?)
}

/// The sides take turns, so nothing follows the line that could be lost with the buffer.
pub async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
    ensure!(!line.is_empty(), "the connection was closed");
    serde_json::from_slice(&line).context("not a join message")
}

/// Sends `request` to the cluster whose CA has the digest `pin`. Also returns this machine's address on the way there.
pub async fn ask(address: &str, pin: &str, request: &Request) -> Result<(Granted, IpAddr)> {
    let exchange = async {
        let mut stream = connect(address, pin).await?;
        send(&mut stream, request).await.map_err(|error| unreachable(address, &error))?;
        let response: Response = receive(&mut stream).await.map_err(|error| unreachable(address, &error))?;
        Ok((response.map_err(|reason| refused(&reason))?, stream.get_ref().0.local_addr()?.ip()))
    };
    tokio::time::timeout(TIMEOUT, exchange).await.map_err(|_| unreachable(address, &"timed out"))?
}

/// [`ask`], for a machine that brings a new model.
pub async fn add_model(address: &str, pin: &str, request: &Request, upload: Upload) -> Result<Granted> {
    let request = Request { new_model: Some((upload.model, upload.files.len())), ..request.clone() };
    let exchange = async {
        let mut stream = connect(address, pin).await?;
        send(&mut stream, &request).await.map_err(|error| unreachable(address, &error))?;
        let allowed: Response = receive(&mut stream).await.map_err(|error| unreachable(address, &error))?;
        allowed.map_err(|reason| refused(&reason))?;

        stream.write_all(&upload.files).await.map_err(|error| unreachable(address, &error))?;
        stream.flush().await.map_err(|error| unreachable(address, &error))?;
        let added: Response = receive(&mut stream).await.map_err(|error| unreachable(address, &error))?;
        added.map_err(|reason| refused(&reason))
    };
    tokio::time::timeout(MODEL_TIMEOUT, exchange).await.map_err(|_| unreachable(address, &"timed out"))?
}

async fn connect(address: &str, pin: &str) -> Result<TlsStream<TcpStream>> {
    let mut stream = TcpStream::connect(address).await.map_err(|error| unreachable(address, &error))?;
    let greeting: Greeting = receive(&mut stream).await.map_err(|error| unreachable(address, &error))?;
    ensure!(greeting.millrace_join == VERSION, "{address} runs another version of Millrace; install the same on both machines");
    let untrusted = |why: &str| {
        let hint = "check the address, and get the command from `millctl token create` on the first machine";
        Exit::Denied.hinted(format!("{address} is not the cluster that the token pins: {why}; the token was not sent"), hint)
    };
    let ca =
        BASE64.decode(greeting.ca.as_bytes()).ok().filter(|ca| digest(ca) == pin).ok_or_else(|| untrusted("it has another CA"))?;
    let connector = TlsConnector::from(Arc::new(enroll::client_tls(&ca)?));
    let stream = connector.connect(TLS_NAME.try_into()?, stream).await.map_err(|error| untrusted(&error.to_string()))?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let role = certificate.and_then(|der| PeerIdentity::from_certificate(der).ok()).map(|peer| peer.role);
    if role == Some(Role::Coordinator) { Ok(stream) } else { Err(untrusted("its certificate is not a coordinator's")) }
}

fn unreachable(address: &str, error: &dyn std::fmt::Display) -> anyhow::Error {
    let hint = "the first machine must run `millctl serve` or `millctl local up` with --listen, and its TCP port must be open";
    Exit::Unavailable.hinted(format!("cannot join at {address}: {error}"), hint)
}

fn refused(reason: &str) -> anyhow::Error {
    let message = reason.split_once(": ").map_or(reason, |(_, message)| message);
    match Exit::of_refusal(reason) {
        Exit::Denied if message.contains("token") => {
            Exit::Denied.hinted(message, "`millctl token create` on the first machine makes a new token")
        }
        exit => exit.error(message),
    }
}
