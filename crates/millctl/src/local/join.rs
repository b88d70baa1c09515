//! `millctl join`: adds this machine to a cluster that `serve` or `local up` runs elsewhere with `--listen`.
//!
//! `token` makes and checks tokens, `wire` is the exchange, `server` is the first machine's side of it and `names` its record of who
//! joined. Here the machine gets its certificate, remembers the cluster, and keeps one node running.

mod models;
mod names;
pub mod server;
pub mod token;
mod wire;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use millrace_checkpoint::hub::ModelId;
use millrace_net::pki::enroll::OwnKey;
use millrace_options::CLUSTER_MODEL;
use millrace_telemetry::tell;
use millrace_types::message::Role;
use serde::{Deserialize, Serialize};

use self::token::Token;
use self::wire::{Request, Welcome};
use super::args::{parse_address, parse_host};
use super::crew::Crew;
use super::keys::Secret;
use super::loading::{Loading, TICK};
use super::logs::{log_tail, setup_warnings};
use super::node_args::{NodeArgs, flag};
use super::process::{STARTS_MAX, Spec, State};
use super::{announce, binaries, orphans, place, state_dir, watch_for_stop};
use crate::cluster_file::{load, save};
use crate::dir_lock::DirLock;
use crate::exit::Exit;
use crate::host::Host;
use crate::running;
use millrace_proxy::{http_client, readiness_text};

const DEFAULT_PORT: u16 = 7400;
/// Children do not inherit it.
pub(crate) const TOKEN_VARIABLE: &str = "MILLRACE_JOIN_TOKEN";
const FILE: &str = "node.json";
const VERSION: u32 = 1;
const COPY_HINT: &str = "copy the model to this machine, and run `millctl join --model PATH`";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args, Clone, Debug)]
#[command(
    next_help_heading = "Cluster",
    after_help = "Example:\n  millctl join 10.0.0.1:7400 --token TOKEN\n  millctl join    # later: the same node, without a token"
)]
#[command(mut_arg("device", |arg| arg.default_value("auto")))]
pub struct JoinArgs {
    /// The first machine's --listen address [default: the one that was joined before]
    #[arg(value_name = "HOST[:PORT]", help_heading = None)]
    address: Option<String>,
    /// The token that the first machine printed; needed only the first time
    #[arg(long, env = TOKEN_VARIABLE, hide_env_values = true)]
    token: Option<Secret>,
    /// The node's role [default: as before, or decode]
    #[arg(long, value_parser = ["prefill", "decode"])]
    role: Option<String>,
    /// The node's name, unique in the cluster [default: as before, or ROLE-HOSTNAME]
    #[arg(long)]
    name: Option<String>,
    /// This machine's copy of the model, or other weights for it, which stand by until `millctl model switch` [default: the cluster's,
    /// from its nodes or the Hub if this machine lacks it]
    #[arg(long)]
    model: Option<PathBuf>,
    /// Which of the cluster's models the node serves; with --model and --token, a new name adds that model [default: the one that --model fits, as before, or the first]
    #[arg(long, value_name = "NAME")]
    served_model_name: Option<String>,
    /// The address of this machine that other nodes reach [default: the one that reaches the first machine]
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    listen: Option<IpAddr>,
    /// Directory for the node's key, certificate and log [default: $XDG_STATE_HOME/millrace/node]
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) nodes: NodeArgs,
}

/// What a machine remembers of its cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Membership {
    version: u32,
    address: String,
    /// The digest of the CA's certificate.
    pin: String,
    /// This machine's end of the connection to `address`.
    own_ip: IpAddr,
    /// `--model`, for as long as the cluster serves the same one.
    own_model: Option<PathBuf>,
    /// `--zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    zone: Option<String>,
    welcome: Welcome,
}

/// `--listen` of the first machine.
pub(crate) fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    let address = parse_address(&with_port(text))?;
    if address.ip().is_unspecified() {
        return Err("give the address at which the other machines reach this one; `ip -brief address` lists them".into());
    }
    Ok(address)
}

fn with_port(host: &str) -> String {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_PORT).to_string(),
        Err(_) if host.contains(':') => host.into(),
        Err(_) => format!("{host}:{DEFAULT_PORT}"),
    }
}

/// Runs a node until a signal.
pub async fn run(mut args: JoinArgs) -> Result<()> {
    let bin = binaries()?;
    let (dir, _lock) = open_dir(args.dir.clone().or_else(|| state_dir::of_this_machine("node"))).await?;
    let membership = enroll(&args, &dir).await?;
    let name = &membership.welcome.name;
    tell(&format!("{name} is a node of the cluster at {}; its log is {}", membership.address, place::log(&dir, name).display()));
    if zone_of(&args).is_none() {
        args.nodes.forward(flag("zone", membership.zone.as_ref()));
    }
    args.nodes.fetch_draft_model()?;
    keep(node_spec(&args, &membership, (&bin, &dir))?, &args.nodes).await
}

fn zone_of(args: &JoinArgs) -> Option<String> {
    args.nodes.given("zone").or_else(|| std::env::var("MILLRACE_ZONE").ok())
}

/// What this machine is, if it has joined a cluster from the default directory.
pub fn describe() -> Option<String> {
    let dir = state_dir::of_this_machine("node")?;
    let Membership { address, welcome: Welcome { name, .. }, .. } = load(&dir.join(FILE), VERSION).ok()?;
    let state = if running::runs(&dir) { "is running" } else { "is stopped; `millctl join` starts it" };
    Some(format!(
        "this machine is the node {name} of the cluster at {address}, and {state}; its log is {}",
        place::log(&dir, &name).display()
    ))
}

/// Makes and locks a node's directory.
pub(super) async fn open_dir(dir: Option<PathBuf>) -> Result<(PathBuf, DirLock)> {
    let dir = dir.ok_or_else(|| Exit::Usage.error("HOME is not set; give --dir"))?;
    place::create_dir(&dir)?;
    let dir = dir.canonicalize().with_context(|| dir.display().to_string())?;
    let lock = DirLock::take(&dir).map_err(|error| match Exit::of(&error) {
        Exit::Conflict if running::runs(&dir) => {
            Exit::Conflict.hinted(format!("a node runs in {} already", dir.display()), "give another --dir")
        }
        _ => error,
    })?;
    orphans::wait(&dir, || orphans::find(&dir)).await?;
    Host::this().record_in(&dir)?;
    Ok((dir, lock))
}

/// Keeps a node running until a signal.
pub(super) async fn keep(spec: Spec, args: &NodeArgs) -> Result<()> {
    let (name, log, shutdown, crew) = (&spec.name.clone(), spec.log.clone(), watch_for_stop(args)?, Crew::new(Arc::new(tell)));
    crew.start(spec);
    let serving = async {
        wait_until_ready(&crew, Duration::from_secs(args.wait), &log).await?;
        for warning in setup_warnings(&log) {
            tell(&format!("warning: {warning}"));
        }
        tell(&format!("{name} joined{}", crew.board.borrow()[0].metrics_url()));
        announce(name);
        let failed = crew.board.subscribe().wait_for(|states| states[0].failed.is_some()).await?[0].clone();
        Err(failure(&failed, &log))
    };
    let result = tokio::select! {
        result = serving => result,
        reason = shutdown.wait() => {
            tell(&format!("{reason}: stopping"));
            Ok(())
        }
    };
    crew.stop().await;
    result
}

/// Gets or renews the certificate, and the cluster's current settings. A machine that has joined before can start without the first.
async fn enroll(args: &JoinArgs, dir: &Path) -> Result<Membership> {
    let path = dir.join(FILE);
    let former: Option<Membership> = path.exists().then(|| load(&path, VERSION)).transpose()?;
    let token: Option<Token> =
        args.token.as_ref().map(|token| token.0.parse()).transpose().map_err(|reason: &str| Exit::Usage.error(reason))?;
    let address = args.address.as_deref().map(with_port).or_else(|| Some(former.as_ref()?.address.clone()));
    let pin = token.as_ref().map(|token| token.pin.clone()).or_else(|| Some(former.as_ref()?.pin.clone()));
    let (address, pin) = address.zip(pin).ok_or_else(|| {
        let message = format!("this machine has not joined a cluster from {}: give an address and --token", dir.display());
        Exit::Usage.hinted(message, "`millctl token create` on the first machine prints the command")
    })?;
    let former = former.filter(|former| former.pin == pin);
    let zone = zone_of(args).or_else(|| former.as_ref()?.zone.clone());
    let key = OwnKey::open(&dir.join("certs"))?;
    let request = request(args, former.as_ref().map(|former| &former.welcome), token, key.request()?);
    let mut membership = match (wire::ask(&address, &pin, &request).await, former) {
        (Ok((granted, own_ip)), former) => {
            key.install(&granted.ca, &granted.certificate)?;
            let granted = match models::new_model(args, &granted)? {
                Some(upload) => wire::add_model(&address, &pin, &request, upload).await?,
                None => granted,
            };
            let welcome = models::choose(args, granted, former.as_ref().map(|former| &former.welcome))?;
            let own_model = former.filter(|former| former.welcome.model == welcome.model).and_then(|former| former.own_model);
            Membership { version: VERSION, address, pin, own_ip, own_model, zone: None, welcome }
        }
        (Err(error), Some(former)) if Exit::of(&error) == Exit::Unavailable && request.is_for(&former.welcome) => {
            if args.served_model_name.as_ref().is_some_and(|name| name != former.welcome.settings.name()) {
                return Err(error);
            }
            tell(&format!("{error:#}; starting with the saved certificate and settings"));
            former
        }
        (Err(error), _) => return Err(error),
    };
    if let Some(model) = &args.model {
        membership.own_model = own_model(args, model, &membership.welcome)?;
    }
    membership.zone = zone;
    save(&path, &membership)?;
    Ok(membership)
}

/// The files that `--model` names. `None` if it only chooses a model by its served name, which then comes from the cluster's source.
fn own_model(args: &JoinArgs, model: &Path, welcome: &Welcome) -> Result<Option<PathBuf>> {
    let fetch = || args.nodes.hub.fetch("--model", model, &requirements(args, welcome));
    if model.exists() || model != Path::new(welcome.settings.name()) {
        return fetch().map(Some);
    }

    // A served name is often the Hugging Face id of the files that the first machine has at a path.
    let lacks_source = !welcome.model.exists() && ModelId::of_missing_path(&welcome.model).is_none();
    if !lacks_source || ModelId::of_missing_path(model).is_none() {
        return Ok(None);
    }
    match fetch() {
        Err(error) if args.nodes.uses_peer_weights() => {
            tell(&format!("note: {error:#}; asking the cluster's nodes for the model"));
            Ok(None)
        }
        fetched => fetched.map(Some),
    }
}

fn request(args: &JoinArgs, former: Option<&Welcome>, token: Option<Token>, csr: String) -> Request {
    let role = args.role.clone().or_else(|| Some(former?.role.clone())).unwrap_or_else(|| Role::Decode.as_str().into());
    let name = args.name.clone().or_else(|| former.filter(|former| former.role == role).map(|former| former.name.clone()));
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Request { secret: token.map(|token| token.secret), role, name, host, csr, new_model: None }
}

fn kind_of(role: &str) -> Role {
    if role == Role::Prefill.as_str() { Role::Prefill } else { Role::Decode }
}

fn requirements(args: &JoinArgs, welcome: &Welcome) -> millrace_checkpoint::hub::Requirements {
    welcome.settings.requirements(&args.nodes, kind_of(&welcome.role))
}

fn node_spec(args: &JoinArgs, membership: &Membership, (bin, dir): (&Path, &Path)) -> Result<Spec> {
    let Welcome { name, role, cluster, coordinators, model, settings } = &membership.welcome;
    let kind = kind_of(role);
    let model = membership.own_model.as_ref().unwrap_or(model);
    let is_left_to_node = membership.own_model.is_none() && args.nodes.uses_peer_weights() && !args.nodes.hub.has(model);
    let model = if is_left_to_node {
        ModelId::of_missing_path(model).map_or_else(|| CLUSTER_MODEL.into(), |_| model.clone())
    } else {
        let fetched = args.nodes.hub.fetch("the model", model, &requirements(args, &membership.welcome));
        fetched.map_err(|error| if Exit::of(&error) == Exit::Usage { Exit::Usage.hinted(error, COPY_HINT) } else { error })?
    };
    let mut nodes = args.nodes.clone();
    nodes.resolve_data_parallel(&model, &requirements(args, &membership.welcome))?;
    if nodes.replicas() != (1, 1) {
        let message = "--data-parallel-size needs --enable-expert-parallel and a mixture-of-experts model here";
        return Err(Exit::Usage.hinted(message, "for replicas, join once for each, with its own --dir"));
    }
    let own = vec![
        format!("--cluster={cluster}"),
        format!("--certs={}", dir.join("certs").display()),
        format!("--coordinators={coordinators}"),
        format!("--listen={}", SocketAddr::new(args.listen.unwrap_or(membership.own_ip), 0)),
        "--health=127.0.0.1:0".into(),
    ];
    let flags = [own, settings.node_flags(&model), nodes.flags(dir, &[(kind, name)], None)?.concat()].concat();
    let env = if is_left_to_node { args.nodes.hub.variables() } else { Vec::new() };
    Ok(Spec { env, ..Spec::new((bin, dir), (kind, name), flags, !args.nodes.no_restart) })
}

/// Waits until the node's `/readyz` says that it has joined.
async fn wait_until_ready(crew: &Crew, wait: Duration, log: &Path) -> Result<()> {
    let (client, mut loading) = (http_client(), Loading::new(Arc::new(tell)));
    loop {
        let state = crew.board.borrow()[0].clone();
        // A node that the cluster refuses exits only after it has loaded, so its keeper would go on for ever.
        if state.failed.is_some() || state.starts > STARTS_MAX {
            return Err(failure(&state, log));
        }
        if let Some(health) = state.health
            && let Some(answer) = readiness_text(&client, health, PROBE_TIMEOUT).await
        {
            if answer == "ready" {
                return Ok(());
            }
            if answer.starts_with("standing by") {
                tell(&format!("note: {} is {answer}", state.name));
                return Ok(());
            }
        }
        if loading.elapsed() > wait {
            let message = format!("{} has not joined after {} s; the end of its log:{}", state.name, wait.as_secs(), log_tail(log));
            return Err(Exit::Timeout.hinted(message, "UDP must be open between the machines"));
        }
        match download_progress(log).filter(|_| !state.serves) {
            Some(line) => loading.show_download(line),
            None => loading.show(&[state], |_| log.into()),
        }
        tokio::time::sleep(TICK).await;
    }
}

/// The last line of the node's log, if that tells the progress of a download from peers or from the Hub.
fn download_progress(log: &Path) -> Option<String> {
    let tail = log_tail(log);
    tail.lines().last().filter(|line| line.contains("fetching weights: ") || line.contains(" MiB/s")).map(str::to_owned)
}

fn failure(state: &State, log: &Path) -> anyhow::Error {
    let why = state.failed.as_deref().unwrap_or("keeps exiting");
    let message = format!("{} {why}; the end of its log:{}", state.name, log_tail(log));
    let last = message.lines().last().unwrap_or_default();
    let lacks_model = ["as a Hugging Face id", "cannot get --model"].iter().any(|words| last.contains(words));
    if lacks_model { Exit::Usage.hinted(message, COPY_HINT) } else { Exit::Failed.error(message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_lack_its_port_and_must_be_one_that_others_can_dial() {
        for (text, address) in [("10.0.0.1", "10.0.0.1:7400"), ("10.0.0.1:5", "10.0.0.1:5"), ("::1", "[::1]:7400")] {
            assert_eq!(parse_listen(text).unwrap().to_string(), address);
        }
        assert_eq!((with_port("host"), with_port("[::1]:5")), ("host:7400".into(), "[::1]:5".into()));
        assert!(parse_listen("0.0.0.0").unwrap_err().contains("other machines"));
    }
}
