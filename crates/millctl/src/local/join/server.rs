//! The first machine's side of a join. It runs inside `millctl`, beside the CA's key, and grants only node roles and free names.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use data_encoding::BASE64;
use millrace_admin::models::{AddedModel, ModelChanges};
use millrace_cluster::cluster::models::FILES_BYTES_MAX;
use millrace_net::pki::Authority;
use millrace_net::pki::enroll::SigningRequest;
use millrace_types::message::Role;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::names::{self, Names, Owner};
use super::token::{Tokens, digest};
use super::wire::{self, Granted, Greeting, Request, Response, Welcome};
use crate::ask::Asker;
use crate::cluster_file::{ClusterFile, load, save};
use crate::local::model::Settings;
use crate::local::more_models::SharedModel;
use crate::local::specs::addresses;
use crate::local::{Say, View};
use crate::model::served::Upload;

/// Exchanges at a time; further connections wait in the listener's queue.
const CONNECTIONS_MAX: usize = 64;
/// The pause after a failed `accept`, which may mean that the process has no free file.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub struct Server {
    /// The cluster's directory.
    pub dir: PathBuf,
    /// See [`Welcome::model`].
    pub model: PathBuf,
    pub settings: Settings,
    pub other_models: Vec<SharedModel>,
    /// The models that were added or removed since.
    pub changes: watch::Receiver<ModelChanges>,
    pub view: watch::Receiver<View>,
    pub say: Say,
    /// Held while the record of names is read and written.
    pub granting: Mutex<()>,
}

impl Server {
    /// Serves until it is dropped.
    pub async fn run(self, listener: TcpListener) {
        let (server, mut exchanges) = (Arc::new(self), JoinSet::new());
        loop {
            tokio::select! {
                Some(_) = exchanges.join_next() => {}
                accepted = listener.accept(), if exchanges.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, peer)) => drop(exchanges.spawn(server.clone().exchange(stream, peer))),
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                },
            }
        }
    }

    async fn exchange(self: Arc<Self>, stream: TcpStream, peer: SocketAddr) -> Result<()> {
        let (mut stream, new_model) = timeout(wire::TIMEOUT, self.grant(stream, peer)).await??;
        let Some((granted, model, bytes)) = new_model else { return Ok(()) };

        let exchange = async {
            let mut files = vec![0; bytes];
            stream.read_exact(&mut files).await?;
            let response = self.add_model(granted, Upload { model, files }).await;
            wire::send(&mut stream, &response).await
        };
        timeout(wire::MODEL_TIMEOUT, exchange).await?
    }

    /// Answers a request. Also returns what it was granted, if it may now send the files of a new model.
    async fn grant(
        &self,
        mut stream: TcpStream,
        peer: SocketAddr,
    ) -> Result<(TlsStream<TcpStream>, Option<(Granted, AddedModel, usize)>)> {
        let authority = Authority::load(&self.dir.join("certs"))?;
        wire::send(&mut stream, &Greeting { millrace_join: wire::VERSION, ca: BASE64.encode(authority.der()) }).await?;
        let mut stream = TlsAcceptor::from(Arc::new(authority.enrollment_tls()?)).accept(stream).await?;
        let request: Request = wire::receive(&mut stream).await?;

        let response = self.check_new_model(&request).and_then(|()| self.answer(&authority, &request));
        if let (Ok(Granted { welcome, .. }), None) = (&response, &request.new_model) {
            (self.say)(&format!("{} at {} got a {} certificate", welcome.name, peer.ip(), welcome.role));
        }
        wire::send(&mut stream, &response).await?;
        Ok((stream, response.ok().zip(request.new_model).map(|(granted, (model, bytes))| (granted, model, bytes))))
    }

    /// To add a model takes a valid token. A machine that merely restarts must not bring back one that was removed.
    fn check_new_model(&self, request: &Request) -> Result<(), String> {
        let Some((model, bytes)) = &request.new_model else { return Ok(()) };
        let lacks_token = || format!("denied: the cluster does not serve {}; to add it, give --token", model.name);
        Tokens::of(&self.dir)
            .check(request.secret.as_ref().ok_or_else(lacks_token)?)
            .map_err(|reason| format!("denied: {reason}"))?;
        if *bytes > FILES_BYTES_MAX { Err("usage: the model's config and tokenizer are too large".into()) } else { Ok(()) }
    }

    async fn add_model(&self, mut granted: Granted, mut upload: Upload) -> Response {
        // The joining machine runs the node. This one must not open a path that another has named.
        upload.model.has_local_node = false;
        let file = ClusterFile::load(&self.dir).map_err(failed)?;
        let mut asker = Asker::new(&self.dir, &file).map_err(failed)?;
        let added = upload.send(&mut asker).await;
        asker.close().await;

        let added = added.map_err(failed)?;
        (self.say)(&format!("{} has added the model {}", granted.welcome.name, added.name));
        granted.other_models.push(self.shared(&added));
        Ok(granted)
    }

    /// The served models, with the default one first.
    fn models(&self) -> Vec<SharedModel> {
        let changes = self.changes.borrow();
        let first = SharedModel { model: self.model.clone(), settings: self.settings.clone() };
        let mut models = Vec::from_iter(std::iter::once(first).chain(self.other_models.iter().cloned()));
        models.retain(|model| changes.removed.iter().all(|name| name != model.settings.name()));
        models.extend(changes.added.iter().map(|model| self.shared(model)));
        models
    }

    fn shared(&self, model: &AddedModel) -> SharedModel {
        SharedModel { model: model.source.clone().into(), settings: self.settings.of_added(model) }
    }

    fn answer(&self, authority: &Authority, request: &Request) -> Response {
        let role = Role::parse(&request.role).filter(|role| matches!(role, Role::Prefill | Role::Decode));
        let role = role.ok_or("denied: a token grants only the roles prefill and decode")?;
        let csr = SigningRequest::parse(&request.csr).map_err(|_| "usage: the certificate signing request is not valid")?;
        let name = self.name(Owner { role: role.as_str().into(), key: digest(csr.key()) }, request)?;
        let file = ClusterFile::load(&self.dir).map_err(failed)?;
        let certificate = authority.sign_request(&csr, role, &name).map_err(failed)?;
        let mut models = self.models().into_iter();
        let SharedModel { model, settings } = models.next().ok_or("unavailable: the cluster serves no model")?;
        let welcome = Welcome {
            name,
            role: role.as_str().into(),
            coordinators: addresses(&file, |entry| !entry.removed),
            cluster: file.cluster,
            model,
            settings,
        };
        Ok(Granted { ca: authority.bundle().into(), certificate, welcome, other_models: models.collect() })
    }

    /// The name that the key already has, or a new one if the token is valid. A revoked key gets neither.
    fn name(&self, owner: Owner, request: &Request) -> Result<String, String> {
        let (_granting, path) = (self.granting.lock(), self.dir.join("join/nodes.json"));
        let mut names: Names = if path.exists() { load(&path, names::VERSION).map_err(failed)? } else { Names::new() };
        let view = self.view.borrow().clone();
        if let Some(name) = names.granted_to(&owner.key, &view.revoked) {
            return Err(format!("denied: this machine's certificate, as {name}, is revoked"));
        }
        if view.leader.is_none() {
            return Err("unavailable: the cluster has no leader, so it cannot check the name; try again".into());
        }
        if let Some(name) = names.owned(&owner, request.name.as_deref()) {
            return Ok(name);
        }
        let secret = request.secret.as_ref().ok_or("denied: this machine has not joined with this name and role; give --token")?;
        Tokens::of(&self.dir).check(secret).map_err(|reason| format!("denied: {reason}"))?;
        let name = names.grant(owner, (request.name.as_deref(), &request.host), &self.other_names(view)?)?;
        save(&path, &names).map_err(failed)?;
        Ok(name)
    }

    /// The names that the cluster knows, and those with a certificate here.
    fn other_names(&self, view: View) -> Result<Vec<String>, String> {
        let issued = std::fs::read_dir(self.dir.join("certs")).map_err(failed)?.flatten();
        Ok(issued.map(|entry| entry.file_name().to_string_lossy().into_owned()).chain(view.known).collect())
    }
}

fn failed(error: impl std::fmt::Display) -> String {
    format!("failed: on the first machine: {error:#}")
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use clap::Parser;
    use millrace_net::pki::Identity;
    use millrace_net::pki::enroll::OwnKey;

    use super::super::token::{DEFAULT_TTL, Token};
    use super::*;
    use crate::exit::Exit;
    use crate::local::UpArgs;

    struct First {
        dir: tempfile::TempDir,
        address: String,
        token: Token,
        view: watch::Sender<View>,
    }

    async fn first_machine() -> First {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(&dir.path().join("certs"), "x").unwrap();
        crate::cluster_file::tests::sample().save(dir.path()).unwrap();
        let (listener, tokens) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Tokens::of(dir.path()));
        let address = listener.local_addr().unwrap();
        tokens.publish(Some(address)).unwrap();
        let settings = Settings::of(&UpArgs::parse_from(["up", "--model", "m"]), 2);
        let (views, view) = watch::channel(View { leader: Some("c".into()), known: vec!["manual".into()], ..View::default() });
        let say: Say = Arc::new(|_| {});
        let server = Server {
            dir: dir.path().into(),
            model: "m".into(),
            settings,
            other_models: Vec::new(),
            changes: watch::Sender::default().subscribe(),
            view,
            say,
            granting: Mutex::default(),
        };
        tokio::spawn(server.run(listener));
        First { token: tokens.create(SystemTime::now() + DEFAULT_TTL).unwrap(), address: address.to_string(), dir, view: views }
    }

    impl First {
        fn request(&self, machine: &str, role: &str, name: &str) -> Request {
            let csr = OwnKey::open(&self.dir.path().join(machine)).unwrap().request().unwrap();
            Request {
                secret: Some(self.token.secret.clone()),
                role: role.into(),
                name: Some(name.into()),
                host: "h".into(),
                csr,
                new_model: None,
            }
        }

        async fn ask(&self, request: Request) -> Result<Granted, Exit> {
            wire::ask(&self.address, &self.token.pin, &request).await.map(|(granted, _)| granted).map_err(|error| Exit::of(&error))
        }
    }

    #[tokio::test]
    async fn a_token_gets_a_node_certificate_for_a_free_name_and_nothing_else() {
        let first = first_machine().await;
        let granted = first.ask(first.request("a", "prefill", "gpu")).await.unwrap();
        OwnKey::open(&first.dir.path().join("a")).unwrap().install(&granted.ca, &granted.certificate).unwrap();
        assert_eq!(Identity::load(&first.dir.path().join("a")).unwrap().me.to_string(), "prefill gpu");
        assert!(!format!("{granted:?}").contains("PRIVATE KEY"));
        for (role, name, exit) in [
            ("coordinator", "c", Exit::Denied),
            ("admin", "c", Exit::Denied),
            ("prefill", "gpu", Exit::Conflict),
            ("decode", "gpu", Exit::Conflict),
            ("decode", "manual", Exit::Conflict),
            ("decode", "decode-1", Exit::Conflict),
            ("decode", "*", Exit::Usage),
        ] {
            assert_eq!(first.ask(first.request("b", role, name)).await.unwrap_err(), exit, "{role} {name}");
        }
        assert_eq!(first.ask(Request { csr: "x".into(), ..first.request("b", "decode", "b") }).await.unwrap_err(), Exit::Usage);
    }

    #[tokio::test]
    async fn only_a_key_that_has_joined_needs_no_valid_token() {
        let first = first_machine().await;
        let expired = Tokens::of(first.dir.path()).create(SystemTime::now()).unwrap().secret;
        for secret in [None, Some("0".repeat(32)), Some(expired)] {
            assert_eq!(first.ask(Request { secret, ..first.request("a", "decode", "gpu") }).await.unwrap_err(), Exit::Denied);
        }
        first.ask(first.request("a", "decode", "gpu")).await.unwrap();
        let without_token = |machine, role, name| first.ask(Request { secret: None, ..first.request(machine, role, name) });
        assert_eq!(without_token("a", "decode", "gpu").await.unwrap().welcome.name, "gpu");
        for (machine, role, name) in [("b", "decode", "gpu"), ("a", "prefill", "gpu"), ("a", "decode", "other")] {
            assert_eq!(without_token(machine, role, name).await.unwrap_err(), Exit::Denied, "{machine} {role} {name}");
        }
    }

    #[tokio::test]
    async fn a_revoked_key_gets_no_certificate_under_any_name() {
        let first = first_machine().await;
        first.ask(first.request("a", "decode", "gpu")).await.unwrap();
        first.view.send_modify(|view| view.revoked.push("gpu".into()));
        for (role, name) in [("decode", "gpu"), ("decode", "other"), ("prefill", "other")] {
            assert_eq!(first.ask(first.request("a", role, name)).await.unwrap_err(), Exit::Denied, "{role} {name}");
        }
        first.ask(first.request("b", "decode", "other")).await.unwrap();
        first.view.send_replace(View::default());
        assert_eq!(first.ask(first.request("a", "decode", "gpu")).await.unwrap_err(), Exit::Unavailable, "nobody can tell");
    }

    /// What a server receives that greets with `ca` and then speaks `tls`.
    async fn received_by(first: &First, ca: &[u8], tls: tokio_rustls::rustls::ServerConfig) -> Vec<u8> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, request) = (listener.local_addr().unwrap().to_string(), first.request("a", "decode", "gpu"));
        let server = async {
            let (mut stream, mut received) = (listener.accept().await.unwrap().0, Vec::new());
            wire::send(&mut stream, &Greeting { millrace_join: wire::VERSION, ca: BASE64.encode(ca) }).await.unwrap();
            if let Ok(mut stream) = TlsAcceptor::from(Arc::new(tls)).accept(stream).await {
                let _ = stream.read_to_end(&mut received).await;
            }
            received
        };
        let (asked, received) = tokio::join!(wire::ask(&address, &first.token.pin, &request), server);
        assert!(asked.unwrap_err().to_string().contains("the token was not sent"));
        received
    }

    #[tokio::test]
    async fn the_token_is_sent_only_to_a_coordinator_of_the_pinned_ca() {
        use tokio_rustls::rustls::ServerConfig;
        use tokio_rustls::rustls::pki_types::pem::PemObject;
        use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

        let first = first_machine().await;
        let ours = Authority::load(&first.dir.path().join("certs")).unwrap();
        let other = Authority::create(&first.dir.path().join("other"), "x").unwrap();
        assert_eq!(received_by(&first, other.der(), other.enrollment_tls().unwrap()).await, b"");
        assert_eq!(received_by(&first, ours.der(), other.enrollment_tls().unwrap()).await, b"");
        let node = first.dir.path().join("node");
        ours.issue(Role::Decode, "node", &node).unwrap();
        let chain = vec![CertificateDer::from_pem_file(node.join("cert.pem")).unwrap()];
        let builder = ServerConfig::builder_with_provider(Arc::new(millrace_http_client::crypto()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let as_node = builder.with_single_cert(chain, PrivateKeyDer::from_pem_file(node.join("cert.key")).unwrap()).unwrap();
        assert_eq!(received_by(&first, ours.der(), as_node).await, b"");
    }
}
