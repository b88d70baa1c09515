//! `millctl doctor`: looks at each replica by itself, without a quorum too, and says what is wrong and what cures it.
//!
//! Here is the looking: every replica is asked over a link of its own, every gateway over HTTP, every process for its certificate, and
//! the nodes probe one another ([`probes`]). What the findings mean is decided in [`checks`], which looks at nothing.

mod capabilities;
mod checks;
mod delays;
mod gpus;
mod large_request;
mod probes;
mod quarantine;
mod requests;
mod resources;
mod sessions;
mod troubles;
mod views;
mod waits;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use clap::Args;
use futures_util::future::{join, join_all};
use millrace_admin::Request;
use millrace_admin::cache::CacheStat;
use millrace_admin::health::Health;
use millrace_admin::members::Member;
use millrace_admin::models::Model;
use millrace_admin::nodes::Node;
use millrace_admin::status::Status;
use millrace_net::pki::{Identity, Leaf};
use millrace_types::address::HostPort;
use serde_json::json;
use tokio::time::timeout;

use self::checks::{Check, Verdict, diagnose};
use self::probes::Probes;
use super::api_address::ApiAddress;
use super::ask::{AskError, Asker};
use super::cluster::add_unknown;
use super::context::{Door, Reach, Resolve, Which};
use super::exit::Exit;
use super::output::Shape;
use super::table::{Page, Tone, cell};
use millrace_proxy::{HttpClient, http_client, is_ready};

/// Time for one answer of one process.
const LOOK_WAIT_MAX: Duration = Duration::from_secs(4);
/// Processes that are looked at; more are not.
const LOOKS_MAX: usize = millrace_types::limits::NODES_MAX;
/// The pause before a second look at links that seem to be down.
const SECOND_LOOK_AFTER: Duration = Duration::from_secs(1);

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl doctor\n  millctl doctor -o json | jq '.checks[] | select(.verdict != \"ok\")'")]
pub struct DoctorArgs {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    shape: Shape,
}

/// What was seen of one replica.
#[derive(Clone, Debug)]
struct Replica {
    name: String,
    address: String,
    /// What it says of itself, or why it says nothing.
    member: Result<Member, String>,
    /// The models that it serves, by name.
    models: Vec<Model>,
    /// What it says of the cluster.
    status: Option<Status>,
    /// The same a moment later, if the first views had links down.
    later_status: Option<Status>,
    /// The certificate that it showed.
    leaf: Option<Leaf>,
    /// Its wall clock less ours, milliseconds, and how far that may be wrong.
    skew_ms: Option<(i64, i64)>,
    /// Whether its gateway is ready, or why not.
    http: Option<Result<(), String>>,
    /// Its gateway answers small requests and no large one.
    hangs_on_large_requests: bool,
}

impl Replica {
    /// One of which nothing has been seen yet.
    fn new(name: String, address: String) -> Self {
        Self {
            name,
            address,
            member: Err("does not answer in time".into()),
            models: Vec::new(),
            status: None,
            later_status: None,
            leaf: None,
            skew_ms: None,
            http: None,
            hangs_on_large_requests: false,
        }
    }

    /// What it says of its health, if it answers.
    fn health(&self) -> Option<&Health> {
        self.member.as_ref().ok().map(|member| &member.health)
    }

    /// Whether it is still adding the stored blocks of a node to its KV index.
    fn is_indexing(&self, node: &str) -> bool {
        self.health().is_some_and(|health| health.indexing_nodes.contains_key(node))
    }

    /// The way to this replica and no other, once it has answered.
    fn alone(&self, reach: &Reach) -> Reach {
        Reach { doors: vec![Door { name: Some(self.name.clone()), address: self.address.clone() }], ..reach.clone() }
    }
}

/// Everything that was seen.
#[derive(Clone, Debug)]
struct Findings {
    now: SystemTime,
    /// Our own certificate.
    own: Leaf,
    replicas: Vec<Replica>,
    /// Those that are no members any more, and that only the context still names.
    gone: Vec<String>,
    /// The best view of the cluster: one with a quorum if there is any, with the best that any replica has heard of each node.
    status: Option<Status>,
    /// What that view's replica says of its index.
    cache: Option<CacheStat>,
    /// The certificate of each node that should be alive, or why it showed none.
    nodes: BTreeMap<String, Result<Leaf, String>>,
    /// A local cluster's door: where, and whether it is open.
    front: Option<(ApiAddress, Result<(), String>)>,
    probes: Probes,
}

fn page(checks: &[Check]) -> Page {
    let mut page = Page::new();
    for check in checks {
        let mark = match check.verdict {
            Verdict::Ok => cell("[ok]").tone(Tone::Good),
            Verdict::Warn => cell("[!!]").tone(Tone::Warn),
            Verdict::Bad => cell("[XX]").tone(Tone::Bad),
            Verdict::Unknown => cell("[??]").tone(Tone::Warn),
        };
        page = page.cells([mark, cell(format_args!("{:<12} {}", check.name, check.detail))]);
        if let Some(cure) = &check.cure {
            page = page.line(format_args!("       {:<12} fix: {cure}", ""));
        }
    }
    page
}

pub async fn run(args: DoctorArgs) -> Result<()> {
    let reach = args.which.resolve()?;
    let findings = look(&reach).await?;
    let mut checks = diagnose(&findings);
    checks.extend(engines(&findings));
    let quorum = findings.status.as_ref().is_some_and(|status| status.quorum);
    let sick = checks.iter().filter(|check| check.verdict != Verdict::Ok).count();
    let verdict = if !quorum {
        "no_quorum"
    } else if sick > 0 {
        "degraded"
    } else {
        "ok"
    };
    let nobody = || vec!["everything about the cluster: no replica answers".to_owned()];
    let missing = findings.status.as_ref().map_or_else(nobody, |status| status.unknown.clone());
    let coverage = findings.probes.coverage;
    let report = json!({"verdict": verdict, "quorum": quorum, "checks": checks, "unknown": missing, "probes": coverage});
    let ill = checks.iter().filter(|check| check.verdict != Verdict::Ok).map(|check| &check.name);
    let page = coverage.line().into_iter().fold(page(&checks), Page::line);
    args.shape.print(&report, &add_unknown(page, &missing).with_names("check", ill))?;
    match (quorum, sick) {
        (false, _) => Err(Exit::Unavailable.error("there is no quorum")),
        (true, 0) => Ok(()),
        (true, _) => Err(Exit::Degraded.error("some checks failed")),
    }
}

/// What the living nodes say of their ranks, GPUs and capabilities, and what the gateways have noticed of them and of sessions.
fn engines(Findings { replicas, probes, .. }: &Findings) -> Vec<Check> {
    let Some(status) = best(replicas).and_then(|replica| replica.status.as_ref()) else { return Vec::new() };
    let living = Vec::from_iter(status.nodes.iter().filter(|node| node.is_alive()));
    // A gateway that is cut off from the others may still answer us.
    let own_word = |member: &Member| {
        let asked = replicas.iter().filter_map(|replica| replica.member.as_ref().ok()).find(|own| own.name == member.name);
        asked.filter(|_| !member.reachable).unwrap_or(member).clone()
    };
    let members = &Vec::from_iter(status.members.iter().map(own_word));
    let checks = [
        gpus::checks(&living),
        capabilities::checks(&living),
        quarantine::checks(members),
        troubles::checks(members, probes),
        sessions::checks(&status.sessions),
        waits::checks(members),
        requests::checks(members),
        resources::checks(members, &living),
        delays::checks(members),
    ];
    ranks(&living)
        .into_iter()
        .chain(cpu_placement(&living))
        .chain(kv_transport(&living))
        .chain(checks.into_iter().flatten())
        .collect()
}

/// The findings about the GPUs of `nodes`, each with its cure, for the output of `serve`.
pub(crate) fn gpu_warnings(nodes: &[&Node]) -> Vec<String> {
    gpus::checks(nodes).into_iter().filter_map(|check| Some(format!("{}; {}", check.detail, check.cure?))).collect()
}

/// Lists the nodes that have several ranks. A node whose rank fails ends as a whole, which the check of nodes reports.
fn ranks(living: &[&Node]) -> Option<Check> {
    let split: Vec<String> =
        living.iter().filter_map(|node| Some(format!("{}: {}", node.name, super::nodes::ranks(node)?))).collect();
    (!split.is_empty()).then(|| Check { name: "ranks".into(), verdict: Verdict::Ok, detail: split.join("; "), cure: None })
}

/// Lists the threads, CPUs and NUMA nodes of each node's ranks, once for nodes that are placed alike.
fn cpu_placement(living: &[&Node]) -> Option<Check> {
    let mut groups = std::collections::BTreeMap::<&str, Vec<&str>>::new();
    for node in living.iter().filter(|node| !node.cpu_placement.is_empty()) {
        groups.entry(&node.cpu_placement).or_default().push(&node.name);
    }
    let lines = Vec::from_iter(groups.iter().map(|(placement, names)| format!("{}: {placement}", names.join(", "))));
    (!lines.is_empty()).then(|| Check { name: "cpus".into(), verdict: Verdict::Ok, detail: lines.join("; "), cure: None })
}

/// Lists the nodes that have sent KV through shared memory. A cluster that has only used QUIC has no such check.
fn kv_transport(living: &[&Node]) -> Option<Check> {
    let is_living = |name: &&str| living.iter().any(|node| node.name == *name);
    let pairs = |node: &&Node| {
        let mut peers = Vec::from_iter(node.shared_memory_peers.iter().map(String::as_str).filter(is_living));
        peers.sort_unstable();
        (!peers.is_empty()).then(|| format!("from {} to {}", node.name, peers.join(", ")))
    };
    let pairs = Vec::from_iter(living.iter().filter_map(pairs));
    let detail = format!("shared memory {}; QUIC on any other path", pairs.join("; "));
    (!pairs.is_empty()).then(|| Check { name: "kv transport".into(), verdict: Verdict::Ok, detail, cure: None })
}

async fn look(reach: &Reach) -> Result<Findings> {
    // Without a certificate of ours nobody can be asked, so this one is an error and not a finding.
    let own = Identity::load(&reach.certs)?.leaf()?;
    let client = http_client();
    let mut replicas = join_all(reach.doors.iter().map(|door| look_at(reach, door.clone(), &client))).await;
    name_silent(&mut replicas);
    let known = best(&replicas).and_then(|replica| replica.status.as_ref());
    let missed = known.iter().flat_map(|status| &status.members).filter_map(|member| {
        let seen = replicas.iter().any(|replica| replica.name == member.name);
        let door = Door { name: Some(member.name.clone()), address: member.address.clone()? };
        (!seen).then_some(door)
    });
    let missed: Vec<Door> = missed.take(LOOKS_MAX).collect();
    replicas.extend(join_all(missed.into_iter().map(|door| look_at(reach, door, &client))).await);
    let mut status = best(&replicas).and_then(|replica| replica.status.clone());
    let gone = without_gone(&mut replicas, status.as_ref());
    if views::are_in_doubt(&replicas) {
        tokio::time::sleep(SECOND_LOOK_AFTER).await;
        join_all(replicas.iter_mut().filter(|replica| replica.status.is_some()).map(|replica| look_again(reach, replica))).await;
    }
    if let Some(status) = &mut status {
        views::merge_nodes(status, &replicas);
    }
    let front = match &reach.http {
        Some(http) => Some((http.clone(), probe_proxy(http).await.map_err(|error| format!("{error:#}")))),
        None => None,
    };
    let mut asker = Asker::to(reach)?;
    let cache = timeout(LOOK_WAIT_MAX, asker.ask(&Request::CacheStat { model: None })).await.ok().and_then(Result::ok);
    let (mut nodes, probes) = join(node_leaves(&asker, status.as_ref()), probes::run(reach, &replicas, status.as_ref())).await;
    asker.close().await;
    add_reported_leaves(&mut nodes, &probes);
    Ok(Findings { now: SystemTime::now(), own, replicas, gone, status, cache, nodes, front, probes })
}

/// A node that is out of our reach, as on a network for KV, has told its gateway when its certificate expires.
fn add_reported_leaves(nodes: &mut BTreeMap<String, Result<Leaf, String>>, probes: &Probes) {
    for (name, leaf) in nodes.iter_mut().filter(|(_, leaf)| leaf.as_ref().is_err_and(|error| !error.contains("certificate"))) {
        let until_s = probes.nodes.get(name).and_then(|probe| probe.certificate_until_s);
        if let Some(valid_until) = until_s.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))) {
            *leaf = Ok(Leaf { serial: String::new(), valid_until });
        }
    }
}

async fn probe_proxy(api: &ApiAddress) -> Result<()> {
    let client = api.client()?.timeout(LOOK_WAIT_MAX).build()?;
    let response = client.get(format!("{}/readyz", api.local_url())).send().await.map_err(reqwest::Error::without_url)?;
    anyhow::ensure!(response.status().is_success(), "answers {}", response.status());
    Ok(())
}

/// A replica that does not answer may be known only by its address. The others know its name.
fn name_silent(replicas: &mut [Replica]) {
    let members = best(replicas).and_then(|replica| replica.status.clone()).unwrap_or_default().members;
    for replica in replicas.iter_mut().filter(|replica| replica.member.is_err()) {
        if let Some(member) = members.iter().find(|member| member.address.as_ref() == Some(&replica.address)) {
            replica.name.clone_from(&member.name);
        }
    }
}

/// Takes out the silent ones that a quorum does not count as members.
fn without_gone(replicas: &mut Vec<Replica>, status: Option<&Status>) -> Vec<String> {
    let Some(status) = status.filter(|status| status.quorum) else { return Vec::new() };
    let is_member = |replica: &Replica| {
        let listed = |member: &Member| member.name == replica.name || member.address.as_ref() == Some(&replica.address);
        replica.member.is_ok() || status.members.iter().any(listed)
    };
    replicas.extract_if(.., |replica| !is_member(replica)).map(|replica| replica.name).collect()
}

/// The replica with a quorum that lacks the fewest links, else the one that has applied most.
fn best(replicas: &[Replica]) -> Option<&Replica> {
    let applied = |replica: &Replica| replica.member.as_ref().ok().and_then(|member| member.applied);
    let with_quorum = |status: &Status| status.quorum.then_some(std::cmp::Reverse(status.unknown.len()));
    let rank = |replica: &&Replica| (replica.status.as_ref().and_then(with_quorum), applied(replica));
    replicas.iter().filter(|replica| replica.status.is_some()).max_by_key(rank)
}

async fn look_again(reach: &Reach, replica: &mut Replica) {
    let Ok(mut asker) = Asker::to(&replica.alone(reach)) else { return };
    replica.later_status = timeout(LOOK_WAIT_MAX, asker.ask(&Request::Status)).await.ok().and_then(Result::ok);
    asker.close().await;
}

async fn look_at(reach: &Reach, door: Door, client: &HttpClient) -> Replica {
    let mut replica = Replica::new(door.to_string(), door.address.clone());
    let only = Reach { doors: vec![door], ..reach.clone() };
    let mut asker = match Asker::to(&only) {
        Ok(asker) => asker,
        Err(error) => return Replica { member: Err(format!("{error:#}")), ..replica },
    };
    let _ = timeout(LOOK_WAIT_MAX, ask_all(&mut asker, &mut replica)).await;
    replica.leaf = asker.peer_leaf();
    asker.close().await;
    if let Ok(member) = &replica.member {
        let gateway = gateway_of(member);
        let is_https = member.http.as_ref().is_some_and(|http| http.starts_with("https://"));
        let answer = match gateway.as_ref().filter(|_| !is_https) {
            Some(http) => is_ready(client, http, LOOK_WAIT_MAX).await,
            // Nobody else can ask it, or its certificate is for a public name, so its own word counts.
            None => Ok(member.health.not_ready.as_ref().map_or(Ok(()), |_| Err("is not ready".into()))),
        };
        if let Some(gateway) = gateway.filter(|_| answer.is_ok()) {
            replica.hangs_on_large_requests = large_request::hangs(&gateway, is_https).await;
        }
        replica.http = Some(answer.flatten());
    }
    replica
}

/// Where the gateway of a replica can be asked. One that listens at every address of its machine is where the replica is; the loopback of
/// another machine is out of reach.
fn gateway_of(member: &Member) -> Option<String> {
    let http = member.http.as_deref()?.trim_start_matches("https://").to_owned();
    match (http.parse::<SocketAddr>().ok(), member.address.as_deref().and_then(|text| text.parse::<HostPort>().ok())) {
        (Some(all), Some(replica)) if all.ip().is_unspecified() => Some(replica.with_port(all.port()).to_string()),
        (Some(inner), Some(replica)) if inner.ip().is_loopback() && !replica.is_loopback() => None,
        _ => Some(http),
    }
}

/// Fills in what is learnt before the time is up.
async fn ask_all(asker: &mut Asker, replica: &mut Replica) {
    // The first question pays for the handshake; the second one's time is the network's.
    if let Err(error) = asker.ask::<Member>(&Request::Member).await {
        replica.member = Err(reason(error, &replica.name));
        return;
    }
    let began = Instant::now();
    let began_ms = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as i64;
    replica.member = asker.ask(&Request::Member).await.map_err(|error| reason(error, &replica.name));
    let Ok(member) = &replica.member else { return };

    let half_ms = began.elapsed().as_millis() as i64 / 2;
    replica.skew_ms = Some(((member.health.wall_ms as i64).saturating_sub(began_ms + half_ms), half_ms + 1));
    replica.name.clone_from(&member.name);
    replica.models.clone_from(&member.health.models);
    replica.models.sort_by(|a, b| a.name.cmp(&b.name));
    replica.status = asker.ask(&Request::Status).await.ok();
}

/// Why the one replica that was asked did not answer, without what the report says anyway.
fn reason(error: AskError, name: &str) -> String {
    match error {
        AskError::Unavailable(reason) | AskError::Denied(reason) => {
            reason.strip_prefix(name).and_then(|rest| rest.strip_prefix(": ")).unwrap_or(&reason).to_owned()
        }
        AskError::Refused(_) => error.to_string(),
    }
}

async fn node_leaves(asker: &Asker, status: Option<&Status>) -> BTreeMap<String, Result<Leaf, String>> {
    let alive = status.iter().flat_map(|status| &status.nodes).filter(|node| node.is_alive());
    let looks = alive.take(LOOKS_MAX).map(async |node| {
        let leaf = match super::nodes::target(node) {
            None => Err(format!("{:?} is no address", node.address)),
            Some(target) => asker.handshake(&target).await.map_err(|error| error.to_string()),
        };
        (node.name.clone(), leaf)
    });
    join_all(looks).await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_replica_that_was_taken_out_is_not_missed() {
        let replica = |name: &str, member| Replica { member, ..Replica::new(name.into(), format!("{name}:1")) };
        let silent = || Err("silent".to_owned());
        let all =
            [replica("c-1", Ok(Member::default())), replica("c-2", silent()), replica("c-3", silent()), replica("x:1", silent())];
        let members = json!([{"name": "c-1"}, {"name": "c-3"}, {"name": "c-4", "address": "x:1:1"}]);
        let status = |quorum: bool| serde_json::from_value::<Status>(json!({"quorum": quorum, "members": members})).unwrap();
        let mut left = all.to_vec();
        assert_eq!(without_gone(&mut left, Some(&status(true))), ["c-2"]);
        assert_eq!(left.len(), 3);
        assert!(without_gone(&mut all.to_vec(), Some(&status(false))).is_empty(), "without a quorum nobody knows");
    }

    #[test]
    fn a_gateway_is_asked_where_it_can_be_reached() {
        let asked = |http: &str, address: &str| {
            gateway_of(&Member { http: Some(http.into()), address: Some(address.into()), ..Member::default() })
        };
        assert_eq!(asked("0.0.0.0:80", "10.0.0.1:7000").as_deref(), Some("10.0.0.1:80"));
        assert_eq!(asked("0.0.0.0:80", "c-1.svc:7000").as_deref(), Some("c-1.svc:80"));
        assert_eq!(asked("127.0.0.1:80", "127.0.0.1:7000").as_deref(), Some("127.0.0.1:80"));
        assert_eq!(asked("127.0.0.1:80", "10.0.0.1:7000"), None, "here somebody else may listen");
    }
}
