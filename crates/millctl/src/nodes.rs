//! `millctl nodes`: how the nodes are; taking them out of service and back.
//!
//! A node is *drained* when it takes no new requests and nobody needs it any more: no gateway that answers has a request there, and the
//! node itself says that nothing runs, waits or holds a block. Gateways learn of the drain within milliseconds of one another, so it must be so
//! for [`EMPTY_LOOKS`] looks in a row.

use anyhow::Result;
use clap::{Args, Subcommand};
use millrace_admin::Request;
use millrace_admin::nodes::{DataParallel, DrainStatus, Node, NodeChanged, NodeState};
use millrace_admin::status::Status;
use millrace_net::dial::Dialer;
use millrace_types::message::Role;
use serde::Serialize;

use super::exit::Exit;
use super::output::{Ask, Change, Line, Wait};
use super::table::{Cell, Field, Page, cell, flag, optional, or_dash, word};

/// Looks in a row that must find a draining node empty.
const EMPTY_LOOKS: u32 = 3;
/// Nodes that a hint lists.
const HINTED_MAX: usize = 12;

#[derive(Subcommand, Debug)]
pub(super) enum Nodes {
    /// List the nodes
    #[command(after_help = "Example:\n  millctl nodes list -o wide --watch\n  millctl nodes list --fresh")]
    List(Ask),
    /// Show a node in detail
    #[command(after_help = "Example:\n  millctl nodes show decode-1")]
    Show {
        /// The node's name
        name: String,
        #[command(flatten)]
        ask: Ask,
    },
    /// Route no new requests to a node; running ones continue
    #[command(after_help = "Example:\n  millctl nodes cordon decode-1")]
    Cordon(Named),
    /// Route requests to a node again
    #[command(after_help = "Example:\n  millctl nodes uncordon decode-1")]
    Uncordon(Named),
    /// Cordon a node and let its requests finish, so that it can be stopped
    #[command(after_help = "Example:\n  millctl nodes drain decode-1 --wait --timeout 300 && systemctl stop decode-node")]
    Drain {
        #[command(flatten)]
        node: Named,
        #[command(flatten)]
        wait: Wait,
    },
    /// Remove a dead or departed node from the list, with its cordon
    #[command(after_help = "Example:\n  millctl nodes forget decode-7")]
    Forget(Named),
    /// Revoke a node's certificate: close its connections, and refuse new ones and its renewal
    #[command(after_help = "Example:\n  millctl nodes revoke decode-gpu7")]
    Revoke {
        #[command(flatten)]
        node: Named,
        /// The node's role; needed only if it is not listed any more
        #[arg(long, value_parser = ["prefill", "decode"])]
        role: Option<String>,
    },
    /// Accept a revoked node's certificate again
    #[command(after_help = "Example:\n  millctl nodes unrevoke decode-gpu7")]
    Unrevoke(Named),
}

/// A node to be changed.
#[derive(Args, Clone, Debug)]
pub(super) struct Named {
    /// The node's name
    name: String,
    #[command(flatten)]
    change: Change,
}

/// What `nodes list` prints.
#[derive(Serialize)]
struct Listed {
    nodes: Vec<Node>,
    stale: bool,
}

/// What `nodes show` prints.
#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    node: Node,
    stale: bool,
}

/// What `cordon`, `uncordon` and `drain` print.
#[derive(Serialize)]
struct StateSet {
    node: String,
    state: NodeState,
    /// `Some(true)` if it was waited for, and nobody needs it any more.
    drained: Option<bool>,
    /// The requests that are still there.
    remaining: u64,
    kv: Option<DrainStatus>,
}

pub(super) async fn run(command: Nodes) -> Result<()> {
    match command {
        Nodes::List(ask) => {
            let question = async |line: &mut Line| {
                let Status { nodes, stale, .. } = line.ask(&Request::Status).await?;
                Ok(Listed { nodes, stale })
            };
            ask.show_of(question, |listed: &Listed| add_table(Page::new(), &listed.nodes)).await.map(drop)
        }
        Nodes::Show { name, ask } => show(&name, &ask).await,
        Nodes::Cordon(node) => set(&node, NodeState::Cordoned, None).await,
        Nodes::Uncordon(node) => set(&node, NodeState::Up, None).await,
        Nodes::Drain { node, wait } => set(&node, NodeState::Draining, wait.wait.then_some(wait)).await,
        Nodes::Forget(Named { name, change }) => {
            let plan = format!("forget {name}, if it is dead or left");
            change.apply(&plan, Request::Forget { node: name }, changed).await
        }
        Nodes::Revoke { node: Named { name, change }, role } => {
            let plan = format!("revoke the certificate of {name}; its requests move to other nodes");
            change.apply(&plan, Request::Revoke { node: name, role }, revoked).await
        }
        Nodes::Unrevoke(Named { name, change }) => {
            let plan = format!("accept the certificate of {name} again");
            change.apply(&plan, Request::Unrevoke { node: name }, changed).await
        }
    }
}

async fn show(name: &str, ask: &Ask) -> Result<()> {
    let question = async |line: &mut Line| {
        let status = line.ask(&Request::Status).await?;
        let mut node = find(&status, name)?.clone();
        let ranks = node.group(&status.nodes).into_iter().cloned().collect();
        if let Some(group) = &mut node.data_parallel {
            group.ranks = ranks;
        }
        Ok(Shown { node, stale: status.stale })
    };
    ask.show_of(question, |shown: &Shown| details(&shown.node)).await.map(drop)
}

async fn set(named: &Named, state: NodeState, wait: Option<Wait>) -> Result<()> {
    let Named { name, change } = named;
    match Line::with(&change.which, async |line| set_on(line, named, state, wait).await).await? {
        Some(set) => change.shape.print(&set, &state_set(&set)),
        None => change.plan(&format!("set {name} to {}; what runs there goes on", state.as_str())),
    }
}

async fn set_on(line: &mut Line, Named { name, change }: &Named, state: NodeState, wait: Option<Wait>) -> Result<Option<StateSet>> {
    let status = line.ask(&Request::Status).await?;
    let group = find(&status, name)?.data_parallel.clone().unwrap_or_default().nodes;
    if change.dry_run {
        return Ok(None);
    }
    line.ask::<NodeChanged>(&Request::SetState { node: name.clone(), state }).await?;

    let (node, kv) = match wait {
        Some(wait) => {
            for other in group.iter().filter(|other| *other != name) {
                drained(line, other, wait).await?;
            }
            drained(line, name, wait).await?
        }
        None => (find(&line.ask(&Request::Status).await?, name)?.clone(), None),
    };
    // The replica that answers may not have applied the change yet.
    let state = if node.state == NodeState::Up { state } else { node.state };
    Ok(Some(StateSet { node: name.clone(), state, drained: wait.map(|_| true), remaining: remaining(&node), kv }))
}

/// Waits until nobody needs the node, and it has passed its prefixes on.
async fn drained(line: &mut Line, name: &str, wait: Wait) -> Result<(Node, Option<DrainStatus>)> {
    let mut empty = 0;
    let look = async || {
        let status = line.ask(&Request::Status).await?;
        let node = find(&status, name)?;
        if !node.is_alive() {
            return Ok(Ok((node.clone(), None)));
        }

        let kv = node.drain;
        let moving = kv
            .filter(|kv| !kv.done)
            .map(|kv| format!("{} cached prefixes ({} tokens) have not moved yet", kv.left_prefixes, kv.left_tokens));
        let missing = still_needed(node).or(moving);
        empty = if missing.is_none() { empty + 1 } else { 0 };
        let silent: Vec<&str> = status.members.iter().filter(|m| !m.reachable).map(|m| m.name.as_str()).collect();
        let unknown = if silent.is_empty() { String::new() } else { format!(" (not asked: {})", silent.join(", ")) };
        Ok(match missing {
            None if empty >= EMPTY_LOOKS => Ok((node.clone(), kv)),
            None => Err(format!("it is empty; making sure{unknown}")),
            Some(missing) => Err(format!("{missing}{unknown}")),
        })
    };
    wait.until(&format!("{name} is draining but not empty"), look).await
}

/// The node of that name.
fn find<'a>(status: &'a Status, name: &str) -> Result<&'a Node> {
    status.nodes.iter().find(|node| node.name == name).ok_or_else(|| {
        let names: Vec<&str> = status.nodes.iter().map(|node| node.name.as_str()).take(HINTED_MAX).collect();
        Exit::NotFound.hinted(format!("no node {name:?}"), format!("there are: {}", names.join(", ")))
    })
}

/// Whom to dial; `None` when what is known of the node is no address.
pub(super) fn target(node: &Node) -> Option<Dialer> {
    Some(Dialer::new(node.address.parse().ok()?, Role::parse(&node.kind)?, Some(node.name.clone())))
}

/// Requests that are still there, whoever knows of them.
fn remaining(node: &Node) -> u64 {
    node.requests.max(u64::from(node.running) + u64::from(node.waiting))
}

/// Why a node is not empty, if it is not.
fn still_needed(node: &Node) -> Option<String> {
    // Nobody else knows what it computes for gateways that do not answer.
    let Some(in_use) = node.blocks.in_use else { return Some("the responding replica has no heartbeat from it".into()) };
    let requests = remaining(node);
    if requests == 0 && in_use == 0 && node.queued_tokens == 0 {
        return None;
    }
    let by: Vec<String> = node.requests_by.iter().map(|(gateway, count)| format!("{count} of {gateway}")).collect();
    let by = if by.is_empty() { String::new() } else { format!(" ({})", by.join(", ")) };
    Some(format!("{requests} requests{by}, {} tokens queued, {in_use} blocks in use", node.queued_tokens))
}

/// Adds a list of nodes. The narrow table shows their models and roles only where those say something.
pub(super) fn add_table(page: Page, nodes: &[Node]) -> Page {
    let has_several_models = nodes.iter().any(|node| node.serves != nodes[0].serves);
    let has_changed_role = nodes.iter().any(|node| node.role != node.kind);
    let mut fields: Vec<Field<Node>> = vec![
        Field::wide("ID", |node| cell(node.id)),
        Field::new("NODE", |node| cell(&node.name)),
        Field::new("KIND", |node| cell(&node.kind)),
        Field::new("STATE", state),
        Field::new("USABLE", |node| flag(node.usable)),
        Field::wide("EPOCH", |node| cell(node.epoch)),
        Field::wide("PID", |node| cell(node.pid)),
        Field::wide("ADDRESS", |node| cell(&node.address)),
        Field::new("REQUESTS", |node| cell(node.requests)),
        Field::new("RUNNING", |node| cell(node.running)),
        Field::new("WAITING", |node| cell(node.waiting)),
        Field::wide("QUEUED TOKENS", |node| cell(node.queued_tokens)),
        Field::new("IN USE", |node| optional(node.blocks.in_use)),
        Field::new("CACHED", |node| cell(node.blocks.cached)),
        Field::new("BLOCKS", |node| cell(node.blocks.total)),
        Field::wide("PREEMPTED", |node| cell(node.preemptions)),
        Field::wide("MEMORY MIB", |node| cell(mib(node.resident_bytes_max))),
        Field::wide("HEARD MS AGO", |node| optional(node.last_heard_ms)),
        Field::new("MODEL", |node: &Node| cell(&node.serves)).wide_unless(has_several_models),
        Field::wide("FINGERPRINT", |node| cell(&node.model.fingerprint)),
        Field::new("ROLE", |node: &Node| cell(&node.role)).wide_unless(has_changed_role),
        Field::wide("PINNED", |node| flag(node.role_pinned)),
        Field::wide("ZONE", |node| optional(node.zone.as_ref())),
    ];
    if nodes.iter().any(|node| node.revoked) {
        fields.push(Field::new("REVOKED", |node| flag(node.revoked)));
    }
    page.rows(&fields, nodes).with_names("node", nodes.iter().map(|node| &node.name))
}

fn state(node: &Node) -> Cell {
    word(node.state.as_str(), node.state == NodeState::Up)
}

const fn mib(bytes: u64) -> u64 {
    bytes >> 20
}

/// The columns of a data-parallel group's ranks.
const GROUP: &[Field<Node>] = &[
    Field::new("RANK", |node| optional(node.data_parallel.as_ref().map(|own| own.rank))),
    Field::new("NODE", |node| cell(&node.name)),
    Field::new("WEIGHTS MIB", |node| cell(node.data_parallel.as_ref().map_or(0, |own| mib(own.weight_bytes)))),
    Field::new("EXPERTS MIB", |node| cell(node.data_parallel.as_ref().map_or(0, |own| mib(own.expert_bytes)))),
    Field::new("RUNNING", |node| cell(node.running)),
    Field::new("WAITING", |node| cell(node.waiting)),
    Field::new("QUEUED TOKENS", |node| cell(node.queued_tokens)),
    Field::new("IN USE", |node| optional(node.blocks.in_use)),
    Field::new("BLOCKS", |node| cell(node.blocks.total)),
];

/// How a node is split, such as `8 ranks (tensor parallel 4, 2 pipeline stages) on 2 hosts`. `None` for one rank.
pub(super) fn ranks(node: &Node) -> Option<String> {
    let ranks = node.ranks?;
    let tensor = u64::from(ranks.tensor_parallel_size);
    let stages = u64::from(ranks.pipeline_parallel_size);
    let place = node.data_parallel.as_ref().map(|own| format!("data-parallel rank {} of {}", own.rank, own.size));
    if tensor * stages == 1 && place.is_some() {
        return place;
    }

    let parts = [
        place,
        (tensor > 1).then(|| format!("tensor parallel {tensor}")),
        ranks.expert_parallel.then(|| "expert parallel".to_owned()),
        (stages > 1).then(|| format!("{stages} pipeline stages")),
    ];
    let hosts = if ranks.hosts > 1 { format!(" on {} hosts", ranks.hosts) } else { String::new() };
    Some(format!("{} ranks ({}){hosts}", tensor * stages, parts.into_iter().flatten().collect::<Vec<_>>().join(", ")))
}

/// One node.
fn details(node: &Node) -> Page {
    let [in_use, evictable, free] = [node.blocks.in_use, node.blocks.evictable, node.blocks.free].map(or_dash);
    let by = Vec::from_iter(node.requests_by.iter().map(|(gateway, count)| format!("{gateway} {count}")));
    let heard = node.last_heard_ms.map_or("never".into(), |ms| format!("{ms} ms ago"));
    let usable = if node.usable { "yes" } else { "no" };
    let page = Page::new()
        .cells([cell(format_args!("{} {}", node.kind, node.name)), state(node)])
        .line(format_args!("number {}   epoch {}   pid {}   address {}", node.id, node.epoch, node.pid, node.address))
        .line(format_args!("model {}   {}", node.model.name, node.model.fingerprint))
        .line(ranks(node).unwrap_or_else(|| "1 rank".into()))
        .line(format_args!("heard {heard}   usable {usable}"))
        .line(format_args!("requests {}   {}", node.requests, by.join("   ")))
        .line(format_args!("running {}   waiting {}   queued tokens {}", node.running, node.waiting, node.queued_tokens))
        .line(format_args!("preempted {} so far   resident memory at most {} MiB", node.preemptions, mib(node.resident_bytes_max)))
        .line(format_args!("blocks   in use {in_use}   evictable {evictable}   free {free}   of {}", node.blocks.total))
        .line(format_args!("cached {} blocks in the index", node.blocks.cached))
        .with_names("node", [&node.name]);

    let Some(DataParallel { expert_imbalance, ranks, .. }) = &node.data_parallel else { return page };
    let imbalance = expert_imbalance.map_or("not measured yet".into(), |ratio| format!("{ratio:.2}"));
    page.line(format_args!("expert imbalance {imbalance}")).rows(GROUP, ranks)
}

fn state_set(set: &StateSet) -> Page {
    let name = &set.node;
    let page = Page::new().with_names("node", [name]);
    if set.state != NodeState::Draining {
        return page.line(format_args!("{name} is {}", set.state.as_str()));
    }
    if set.drained.is_none() {
        return page.line(format_args!("{name} is draining: {} requests are still there", set.remaining));
    }

    let page = page.line(format_args!("{name} is drained: nothing runs there, it can be stopped"));
    let Some(DrainStatus { moved_prefixes, moved_tokens, left_prefixes, left_tokens, .. }) = set.kv else { return page };
    page.line(format_args!(
        "cached prefixes: {moved_prefixes} moved ({moved_tokens} tokens), {left_prefixes} stay behind ({left_tokens} tokens)"
    ))
}

fn changed(change: &NodeChanged) -> Page {
    Page::new().line(format_args!("{} is {}", change.node, change.state)).with_names("node", [&change.node])
}

fn revoked(change: &NodeChanged) -> Page {
    let mut page = changed(change).line("a valid join token still admits the machine under a new key; see `millctl token list`");
    for replica in change.unconfirmed.iter().flatten() {
        page = page.line(format_args!("{replica} has not confirmed it: it is unreachable"));
    }
    page
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(fields: Value) -> Node {
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn a_node_is_empty_when_nobody_needs_it() {
        let idle = node(json!({"name": "d", "requests": 0, "running": 0, "blocks": {"in_use": 0, "total": 8}}));
        assert_eq!(still_needed(&idle), None);
        let busy = [
            json!({"requests": 2, "blocks": {"in_use": 0}}),
            json!({"running": 1, "blocks": {"in_use": 0}}),
            json!({"waiting": 1, "blocks": {"in_use": 0}}),
            json!({"queued_tokens": 5, "blocks": {"in_use": 0}}),
            json!({"blocks": {"in_use": 3}}),
            json!({"blocks": {"in_use": null}}),
        ];
        for fields in busy {
            assert!(still_needed(&node(fields.clone())).is_some(), "{fields}");
        }
        let told = still_needed(&node(json!({"requests": 2, "requests_by": {"c-1": 2}, "blocks": {"in_use": 0}}))).unwrap();
        assert_eq!(told, "2 requests (2 of c-1), 0 tokens queued, 0 blocks in use");
    }

    #[test]
    fn a_wrong_name_is_not_found_and_the_right_ones_are_said() {
        let status = Status { nodes: vec![node(json!({"name": "decode-1"}))], ..Status::default() };
        let error = find(&status, "decode-7").unwrap_err();
        assert_eq!((Exit::of(&error), Exit::hint(&error).as_deref()), (Exit::NotFound, Some("there are: decode-1")));
        assert_eq!(find(&status, "decode-1").unwrap().name, "decode-1");
    }

    #[test]
    fn drained_and_draining_read_differently() {
        let set = |drained: Option<bool>, remaining: u64| {
            state_set(&StateSet { node: "d".into(), state: NodeState::Draining, drained, remaining, kv: None }).render(false, false)
        };
        assert!(set(Some(true), 0).starts_with("d is drained"));
        assert_eq!(set(None, 3), "d is draining: 3 requests are still there\n");
    }
}
