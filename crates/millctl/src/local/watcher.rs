//! Knows how a local cluster is: asks it about itself, a few times a second; keeps `cluster.json` and the list of gateways for the front up
//! to date. Of processes it decides one thing: a replica that an operator has taken in at an address of this machine is started, and one
//! that was taken out is not started again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use millrace_admin::Request;
use millrace_admin::members::Member;
use millrace_admin::models::WeightsState;
use millrace_admin::nodes::{Node, NodeState};
use millrace_admin::status::Status;
use millrace_net::shutdown::Shutdown;
use millrace_telemetry::tell;
use millrace_types::message::Role;
use tokio::sync::watch;
use tokio::time::timeout;

use super::crew::Crew;
use super::process::Order;
use super::specs::Specs;
use super::{Place, State, port_guard};
use crate::ask::Asker;
use crate::cluster_file::CoordinatorEntry;
use millrace_proxy::Gateway;

/// Time between two looks while something is missing.
const LOOK_SOON: Duration = Duration::from_millis(150);
/// Time between two looks while all is well.
const LOOK_LATER: Duration = Duration::from_millis(600);
/// Time for one answer.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(2);
/// Time between two looks at the certificates, and the same after a failure.
const CERTS_INTERVAL: Duration = Duration::from_secs(5);
const CERTS_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// Why a gateway that has caught up with the Raft log is not ready.
const NO_USABLE_NODE: &str = "no usable node";

/// What the cluster says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The leader's name, when a quorum follows one.
    pub leader: Option<String>,
    pub term: u64,
    /// Gateways that say that they are ready, with the process that said so.
    pub gateways: BTreeMap<String, u32>,
    /// Nodes that the cluster can use, with the process that joined.
    pub nodes: BTreeMap<String, u32>,
    /// The replicas that are members; nobody where no quorum says so.
    pub members: Vec<CoordinatorEntry>,
    /// Nodes that are up and that some gateway cannot use yet, or whose data-parallel group is incomplete.
    pub unsettled: Vec<String>,
    /// The names of all nodes, in any state.
    pub known: Vec<String>,
    /// Those whose certificates are revoked.
    pub revoked: Vec<String>,
    /// Nodes that are cordoned or draining.
    pub cordoned: Vec<String>,
    /// Why a gateway is not ready.
    pub not_ready: Option<String>,
    /// `auth.required`, if a quorum vouches for it.
    pub auth_required: Option<bool>,
    /// What `doctor` would say about the GPUs of the nodes that are up.
    pub warnings: Vec<String>,
    /// The nodes that stand by while their model has no other.
    pub stranded: Vec<String>,
}

impl View {
    fn of(status: &Status) -> Self {
        let is_unsettled = |node: &Node| node.state == NodeState::Up && !node.unusable_at.is_empty();
        let lacks_a_rank = |node: &Node| {
            let is_there = |rank: &&Node| !is_unsettled(rank) && (rank.usable || rank.state == NodeState::Cordoned);
            let ranks = node.group(&status.nodes).into_iter().filter(is_there).count();
            node.data_parallel.as_ref().is_some_and(|group| ranks < usize::from(group.size))
        };
        let unsettled = status.nodes.iter().filter(|node| is_unsettled(node) || lacks_a_rank(node));
        let revoked = status.nodes.iter().filter(|node| node.revoked);
        let ready = status.members.iter().filter(|member| member.reachable && member.health.not_ready.is_none());
        // A member added as `localhost:PORT` is started here like one at a loopback address.
        let seen = |member: &Member| {
            let address = member.address.as_ref()?.replace("localhost:", "127.0.0.1:").parse().ok()?;
            Some(CoordinatorEntry::new(member.id, member.name.clone(), address))
        };
        // A cordon outlasts a restart of the cluster, and the node has joined all the same.
        let is_cordoned = |node: &Node| matches!(node.state, NodeState::Cordoned | NodeState::Draining);
        let joined = status.nodes.iter().filter(|node| node.usable || is_cordoned(node));
        // A replica that still replays its log has old settings.
        let has_caught_up = |member: &Member| member.health.not_ready.as_ref().is_none_or(|reason| reason == NO_USABLE_NODE);
        let current = status.members.iter().filter(|member| status.quorum && member.reachable && has_caught_up(member));
        let vouched = status.members.iter().filter(|_| status.quorum && !status.stale);
        let up = Vec::from_iter(status.nodes.iter().filter(|node| node.state == NodeState::Up));
        let loaded = status.models.iter().map(|model| &model.loaded_weights);
        let unserved = loaded.filter(|loaded| loaded.iter().all(|weights| weights.state == WeightsState::Standby)).flatten();
        Self {
            stranded: unserved.flat_map(|weights| weights.nodes.clone()).collect(),
            warnings: crate::doctor::gpu_warnings(&up),
            leader: status.leader.clone().filter(|_| status.quorum),
            term: status.members.iter().filter_map(|member| member.term).max().unwrap_or_default(),
            gateways: ready.filter_map(|member| Some((member.name.clone(), member.pid?))).collect(),
            nodes: joined.map(|node| (node.name.clone(), node.pid)).collect(),
            // One that cannot be read makes the others no fewer: nobody is taken for gone then.
            members: vouched.map(seen).collect::<Option<_>>().unwrap_or_default(),
            auth_required: current.map(|member| member.health.auth_required).max(),
            not_ready: status.members.iter().find_map(|member| member.health.not_ready.clone()),
            cordoned: status.nodes.iter().filter(|node| is_cordoned(node)).map(|node| node.name.clone()).collect(),
            known: status.nodes.iter().map(|node| node.name.clone()).collect(),
            revoked: revoked.map(|node| node.name.clone()).collect(),
            unsettled: unsettled.map(|node| node.name.clone()).collect(),
        }
    }

    /// Whether the process, in its present life, does its part.
    pub fn has(&self, state: &State) -> bool {
        let seen = if state.kind == Role::Coordinator { &self.gateways } else { &self.nodes };
        state.serves && state.pid.is_some() && seen.get(&state.name).copied() == state.pid
    }
}

/// The names of processes that do not do their part yet; `leader` when there is none.
pub fn missing(states: &[State], view: &View) -> Vec<String> {
    let needed = states.iter().filter(|state| !state.dismissed && !view.revoked.contains(&state.name));
    let lacking = |state: &&State| !view.has(state) || view.unsettled.contains(&state.name);
    let mut names: Vec<String> = needed.filter(lacking).map(|state| state.name.clone()).collect();
    if view.leader.is_none() {
        names.push("leader".into());
    }
    names
}

pub struct Watcher {
    place: Place,
    specs: Specs,
    /// Gone when the cluster is dropped without being stopped.
    crew: Weak<Crew>,
    board: watch::Receiver<Vec<State>>,
    view: watch::Sender<View>,
    gateways: watch::Sender<Vec<Gateway>>,
    asker: Asker,
    /// The process at the other end of the asker's link.
    linked: Option<u32>,
    /// When the certificates are next looked at.
    next_renewal: Instant,
    /// The starts of the node for which the coordinators were last restarted, so that each of its lives does that once.
    starts_at_reload: u32,
}

impl Watcher {
    /// A watcher for the cluster of `place`, whose processes `crew` keeps; what it sees, and the gateways for the front.
    pub fn new(
        place: Place,
        specs: Specs,
        crew: &Arc<Crew>,
    ) -> Result<(Self, watch::Receiver<View>, watch::Receiver<Vec<Gateway>>)> {
        let asker = Asker::new(&place.dir, &place.file)?;
        let (view, seen) = watch::channel(View::default());
        let (gateways, listed) = watch::channel(Vec::new());
        let (board, crew) = (crew.board.subscribe(), Arc::downgrade(crew));
        let next_renewal = Instant::now();
        Ok((
            Self { place, specs, crew, board, view, gateways, asker, linked: None, next_renewal, starts_at_reload: 1 },
            seen,
            listed,
        ))
    }

    /// Runs until `stop`; gives the folder back, so that it is let go last.
    pub async fn run(mut self, stop: Shutdown) -> Place {
        loop {
            self.renew_certs().await;
            let states = self.board.borrow_and_update().clone();
            self.publish(&states);
            let now = linked(&self.asker, &states);
            if now.is_none() || now != self.linked {
                self.asker.hang_up();
            }
            let pause = if missing(&states, &self.view.borrow()).is_empty() { LOOK_LATER } else { LOOK_SOON };
            tokio::select! {
                _ = stop.wait() => break,
                changed = self.board.changed() => if changed.is_err() { break },
                view = async {
                    tokio::time::sleep(pause).await;
                    look(&mut self.asker, &states).await
                } => {
                    self.linked = linked(&self.asker, &states);
                    self.follow(&view.members).await;
                    self.mark(view.auth_required);
                    self.mend_standby(&view, &states);
                    self.view.send_if_modified(|old| std::mem::replace(old, view.clone()) != view);
                }
            }
        }
        self.asker.close().await;
        self.place
    }

    async fn renew_certs(&mut self) {
        if Instant::now() < self.next_renewal {
            return;
        }
        let renewed = self.place.renew_certs(SystemTime::now());
        let asker = renewed.and_then(|is_renewed| is_renewed.then(|| Asker::new(&self.place.dir, &self.place.file)).transpose());
        self.next_renewal = Instant::now() + if asker.is_ok() { CERTS_INTERVAL } else { CERTS_RETRY_INTERVAL };

        match asker {
            Ok(None) => {}
            Ok(Some(asker)) => {
                std::mem::replace(&mut self.asker, asker).close().await;
                tell("the certificates of this server's processes were renewed");
            }
            Err(error) => tell(&format!("warning: cannot renew the certificates: {error:#}")),
        }
    }

    /// A node that restarts after its files have changed is up, and serves nothing. The coordinators then read the files again too.
    fn mend_standby(&mut self, view: &View, states: &[State]) {
        for node in view.stranded.iter().filter(|node| !self.view.borrow().stranded.contains(node)) {
            let restarted = states.iter().find(|state| state.name == *node && state.starts > self.starts_at_reload);
            if let Some((state, crew)) = restarted.zip(self.crew.upgrade()) {
                self.starts_at_reload = state.starts;
                tell(&format!("{node} has restarted with other weights; restarting the coordinators to serve them"));
                return crew.order_all(&[Role::Coordinator], Order::Restart);
            }
            let remedy = format!("`millctl model switch {node}` serves its weights");
            tell(&format!("warning: {node} stands by, and the chosen weights have no node; {remedy}"));
        }
    }

    /// Starts replicas that were taken in, lets go of those that were taken out.
    async fn follow(&mut self, members: &[CoordinatorEntry]) {
        let Some(crew) = self.crew.upgrade() else { return };
        let changes = self.place.follow(members);
        for entry in &changes.came {
            match self.place.issue(entry) {
                Ok(()) => crew.start(self.specs.replica(&self.place, entry)),
                Err(error) => tell(&format!("{} was added but cannot be started: {error:#}", entry.name)),
            }
        }
        for name in &changes.went {
            crew.dismiss(name).await;
        }
    }

    fn mark(&mut self, auth_required: Option<bool>) {
        let Some(is_required) = auth_required else { return };
        if is_required {
            self.place.guard = None;
        }
        if self.place.guard.is_some() || auth_required == self.view.borrow().auth_required {
            return;
        }
        if let Some(http) = self.place.file.http
            && let Err(error) = port_guard::record_setting(&self.place.dir, http, is_required)
        {
            tell(&format!("note: cannot record auth.required for the next start: {error:#}"));
        }
    }

    /// Tells the front and the file what is known.
    fn publish(&mut self, states: &[State]) {
        let view = self.view.borrow();
        let gateway = |state: &State| {
            let leader = view.leader.as_ref() == Some(&state.name);
            state.http.map(|address| Gateway { name: state.name.clone(), address, ready: view.has(state), leader })
        };
        let may_serve = self.place.guard.is_none();
        let gateways: Vec<Gateway> = if may_serve { states.iter().filter_map(gateway).collect() } else { Vec::new() };
        self.gateways.send_if_modified(|old| std::mem::replace(old, gateways.clone()) != gateways);
        let former = self.place.file.clone();
        let of = |name: &str| states.iter().find(|state| state.name == name);
        for entry in &mut self.place.file.coordinators {
            (entry.pid, entry.http) = of(&entry.name).map_or((None, None), |state| (state.pid, state.http));
        }
        for entry in &mut self.place.file.nodes {
            entry.pid = of(&entry.name).and_then(|state| state.pid);
        }
        if self.place.file != former {
            // A full disk must not stop a cluster that serves; the next change tries again.
            let _ = self.place.file.save(&self.place.dir);
        }
    }
}

fn linked(asker: &Asker, states: &[State]) -> Option<u32> {
    let name = asker.linked_to()?;
    states.iter().find(|state| state.name == name)?.pid
}

async fn look(asker: &mut Asker, states: &[State]) -> View {
    if !states.iter().any(|state| state.kind == Role::Coordinator && state.serves) {
        return View::default();
    }
    let status = timeout(ANSWER_WAIT_MAX, asker.ask(&Request::Status)).await;
    View::of(&status.ok().and_then(Result::ok).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn view(status: Value) -> View {
        View::of(&from_value(status).unwrap())
    }

    #[test]
    fn a_process_counts_in_its_present_life_only() {
        let state = |name, kind, pid| State { pid, serves: true, ..State::new(name, kind) };
        let states = [state("coordinator-1", Role::Coordinator, Some(1)), state("decode-1", Role::Decode, Some(2))];
        let status = json!({
            "leader": "coordinator-1", "quorum": true,
            "members": [
                {"name": "coordinator-1", "pid": 1, "term": 3, "reachable": true},
                {"name": "coordinator-2", "pid": 8, "term": 3, "reachable": true, "not_ready": "no usable node"},
                {"name": "coordinator-3", "pid": 9, "term": null, "reachable": false},
            ],
            "nodes": [{"name": "decode-1", "pid": 2, "usable": true}, {"name": "decode-2", "pid": 9, "usable": false}],
        });
        let seen = view(status);
        assert_eq!((seen.term, seen.gateways.len(), seen.nodes.len()), (3, 1, 1));
        assert!(missing(&states, &seen).is_empty());
        let reborn = [states[0].clone(), State { pid: Some(77), ..states[1].clone() }];
        assert_eq!(missing(&reborn, &seen), ["decode-1"]);
        let let_go = [states[0].clone(), State { pid: None, dismissed: true, ..states[1].clone() }];
        assert!(missing(&let_go, &seen).is_empty(), "one that is needed no more is not missed");
        assert_eq!(missing(&states, &View { leader: None, ..seen }), ["leader"]);
        let cordoned = view(json!({"nodes": [{"name": "decode-1", "pid": 2, "usable": false, "state": "cordoned"}]}));
        assert!(cordoned.has(&states[1]));
        let unled = view(json!({"leader": "x", "quorum": false}));
        assert_eq!(unled.leader, None, "a leader that nobody follows is none");
    }

    #[test]
    fn a_node_is_missing_until_every_gateway_can_use_it() {
        let states = [State { pid: Some(2), serves: true, ..State::new("prefill-1", Role::Prefill) }];
        let lacking = |state: &str, unusable_at: Value| {
            let node = json!({"name": "prefill-1", "pid": 2, "state": state, "usable": state == "up", "unusable_at": unusable_at});
            missing(&states, &view(json!({"leader": "coordinator-1", "quorum": true, "nodes": [node]})))
        };
        assert_eq!(lacking("up", json!(["coordinator-3"])), ["prefill-1"]);
        assert!(lacking("up", json!([])).is_empty() && lacking("cordoned", json!(["coordinator-3"])).is_empty());
    }

    #[test]
    fn members_are_believed_when_a_quorum_vouches_for_all_of_them() {
        let member = |id: u64, address: Value| json!({"id": id, "name": format!("coordinator-{id}"), "address": address});
        let members = |quorum: bool, stale: bool, second: Value| {
            let members = [member(1, json!("127.0.0.1:7001")), member(2, second)];
            view(json!({"quorum": quorum, "stale": stale, "members": members})).members
        };
        let seen = members(true, false, json!("127.0.0.1:7002"));
        assert_eq!(seen.iter().map(|seen| (seen.id, seen.quic.port())).collect::<Vec<_>>(), [(1, 7001), (2, 7002)]);
        assert_eq!(members(true, false, json!("localhost:7002")), seen);
        assert_eq!(members(false, false, json!("127.0.0.1:7002")), []);
        assert_eq!(members(true, true, json!("127.0.0.1:7002")), []);
        assert_eq!(members(true, false, Value::Null), []);
    }
}
