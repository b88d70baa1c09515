//! `millctl nodes`: how the nodes are; taking them out of service and back.
//!
//! A node is *drained* when it takes no new requests and nobody needs it any more: no gateway that answers has a request there, and the
//! node itself says that nothing runs, waits or holds a block. Gateways learn of the drain within milliseconds of one another, so it must be so
//! for [`EMPTY_LOOKS`] looks in a row.

use anyhow::Result;
use clap::{Args, Subcommand};
use millrace_api::DrainStatus;
use millrace_core::message::Role;
use millrace_net::dial::Dialer;
use serde::Deserialize;
use serde_json::{Value, json};

use super::exit::Exit;
use super::output::{Ask, Change, Line, Wait, read};
use super::status::Status;
pub use super::status::{Blocks, Model, Node};
use super::table::{Column, Page, cell, column, list, state, text, wide, yes_no};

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

pub(super) async fn run(command: Nodes) -> Result<()> {
    match command {
        Nodes::List(ask) => {
            let question = async |line: &mut Line| {
                let mut status = line.ask(&json!({"q": "status"})).await?;
                Ok(json!({"nodes": status["nodes"].take(), "stale": status["stale"].take()}))
            };
            let page = |answer: &Value| Page::new().objects("node", "name", &node_columns(&answer["nodes"]), &answer["nodes"]);
            ask.show_of(question, page).await.map(drop)
        }
        Nodes::Show { name, ask } => show(&name, &ask).await,
        Nodes::Cordon(node) => set(&node, "cordoned", None).await,
        Nodes::Uncordon(node) => set(&node, "up", None).await,
        Nodes::Drain { node, wait } => set(&node, "draining", wait.wait.then_some(wait)).await,
        Nodes::Forget(Named { name, change }) => {
            let plan = format!("forget {name}, if it is dead or left");
            change.apply(&plan, json!({"q": "forget", "node": name}), changed).await
        }
        Nodes::Revoke { node: Named { name, change }, role } => {
            let plan = format!("revoke the certificate of {name}; its requests move to other nodes");
            change.apply(&plan, json!({"q": "revoke", "node": name, "role": role}), revoked).await
        }
        Nodes::Unrevoke(Named { name, change }) => {
            let plan = format!("accept the certificate of {name} again");
            change.apply(&plan, json!({"q": "unrevoke", "node": name}), changed).await
        }
    }
}

async fn show(name: &str, ask: &Ask) -> Result<()> {
    let question = async |line: &mut Line| {
        let mut status = line.ask(&json!({"q": "status"})).await?;
        find(&read(&status)?, name)?;
        let mut node = list(&status["nodes"]).iter().find(|node| node["name"] == name).cloned().unwrap_or_default();
        if !node["data_parallel"].is_null() {
            node["data_parallel"]["ranks"] = json!(group(&status["nodes"], &node));
        }
        node["stale"] = status["stale"].take();
        Ok(node)
    };
    ask.show_of(question, shown).await.map(drop)
}

async fn set(named: &Named, state: &str, wait: Option<Wait>) -> Result<()> {
    let Named { name, change } = named;
    match Line::with(&change.which, async |line| set_on(line, named, state, wait).await).await? {
        Some(set) => change.shape.print(&set, &changed(&set)),
        None => change.plan(&format!("set {name} to {state}; what runs there goes on")),
    }
}

async fn set_on(line: &mut Line, Named { name, change }: &Named, state: &str, wait: Option<Wait>) -> Result<Option<Value>> {
    let status = line.ask(&json!({"q": "status"})).await?;
    find(&read(&status)?, name)?;
    if change.dry_run {
        return Ok(None);
    }
    line.ask(&json!({"q": "set_state", "node": name, "state": state})).await?;
    let own = list(&status["nodes"]).iter().filter(|node| node["name"] == *name);
    let others = own.flat_map(|node| list(&node["data_parallel"]["nodes"])).map(text).filter(|other| other != name);
    for (other, wait) in others.collect::<Vec<_>>().into_iter().filter_map(|other| Some((other, wait?))) {
        drained(line, &other, wait).await?;
    }
    let (node, kv) = match wait {
        Some(wait) => drained(line, name, wait).await?,
        None => (find(&line.get(&json!({"q": "status"})).await?, name)?.clone(), None),
    };
    let state = if node.state == "up" { state } else { &node.state };
    // `drained`: it was waited for, and nobody needs it any more.
    Ok(Some(json!({"node": name, "state": state, "drained": wait.map(|_| true), "remaining": node.remaining(), "kv": kv})))
}

/// Waits until nobody needs the node, and it has passed its prefixes on.
async fn drained(line: &mut Line, name: &str, wait: Wait) -> Result<(Node, Option<DrainStatus>)> {
    let mut empty = 0;
    let look = async || {
        let answer = line.ask(&json!({"q": "status"})).await?;
        let status: Status = read(&answer)?;
        let node = find(&status, name)?;
        if !node.alive() {
            return Ok(Ok((node.clone(), None)));
        }

        let listed = list(&answer["nodes"]).iter().find(|node| node["name"] == name);
        let kv = listed.and_then(|node| DrainStatus::deserialize(&node["drain"]).ok());
        let moving = kv
            .filter(|kv| !kv.done)
            .map(|kv| format!("{} cached prefixes ({} tokens) have not moved yet", kv.left_prefixes, kv.left_tokens));
        let missing = node.still_needed().or(moving);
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

impl Node {
    /// Whether it should be there.
    pub(super) fn alive(&self) -> bool {
        !matches!(self.state.as_str(), "dead" | "left")
    }

    /// Whom to dial; `None` when what is known of it is no address.
    pub(super) fn target(&self) -> Option<Dialer> {
        Some(Dialer::new(self.address.parse().ok()?, Role::parse(&self.kind)?, Some(self.name.clone())))
    }

    /// Requests that are still there, whoever knows of them.
    fn remaining(&self) -> u64 {
        self.requests.max(u64::from(self.running) + u64::from(self.waiting))
    }

    /// Why it is not empty, if it is not.
    fn still_needed(&self) -> Option<String> {
        // Nobody else knows what it computes for gateways that do not answer.
        let Some(in_use) = self.blocks.in_use else { return Some("the responding replica has no heartbeat from it".into()) };
        let requests = self.remaining();
        if requests == 0 && in_use == 0 && self.queued_tokens == 0 {
            return None;
        }
        let by: Vec<String> = self.requests_by.iter().map(|(gateway, count)| format!("{count} of {gateway}")).collect();
        let by = if by.is_empty() { String::new() } else { format!(" ({})", by.join(", ")) };
        Some(format!("{requests} requests{by}, {} tokens queued, {in_use} blocks in use", self.queued_tokens))
    }
}

/// The columns of a list of nodes.
const NODES: &[Column] = &[
    wide("ID", "id"),
    column("NODE", "name"),
    column("KIND", "kind"),
    column("STATE", "state").by(state),
    column("USABLE", "usable").by(yes_no),
    wide("EPOCH", "epoch"),
    wide("PID", "pid"),
    wide("ADDRESS", "address"),
    column("REQUESTS", "requests"),
    column("RUNNING", "running"),
    column("WAITING", "waiting"),
    wide("QUEUED TOKENS", "queued_tokens"),
    column("IN USE", "blocks.in_use"),
    column("CACHED", "blocks.cached"),
    column("BLOCKS", "blocks.total"),
    wide("PREEMPTED", "preemptions"),
    wide("MEMORY MIB", "resident_bytes_max").by(|bytes| cell(mib(bytes))),
    wide("HEARD MS AGO", "last_heard_ms"),
];

/// [`NODES`] and the model, which the narrow table shows only when the nodes differ in it; likewise a changed role.
pub(super) fn node_columns(nodes: &Value) -> Vec<Column> {
    let several = list(nodes).iter().any(|node| node["serves"] != nodes[0]["serves"]);
    let model = if several { column("MODEL", "serves") } else { wide("MODEL", "serves") };
    let changed = list(nodes).iter().any(|node| node["role"].is_string() && node["role"] != node["kind"]);
    let role = if changed { column("ROLE", "role") } else { wide("ROLE", "role") };
    let revoked = list(nodes).iter().any(|node| node["revoked"] == true).then(|| column("REVOKED", "revoked").by(yes_no));
    let more =
        [model, wide("FINGERPRINT", "model.fingerprint"), role, wide("PINNED", "role_pinned").by(yes_no), wide("ZONE", "zone")];
    [NODES, &more, revoked.as_slice()].concat()
}

fn mib(bytes: &Value) -> u64 {
    bytes.as_u64().unwrap_or(0) >> 20
}

/// Those of `nodes` that are in the data-parallel group of `node`, by rank.
pub(crate) fn group<'a>(nodes: &'a Value, node: &Value) -> Vec<&'a Value> {
    list(&node["data_parallel"]["nodes"])
        .iter()
        .filter_map(|name| list(nodes).iter().find(|other| other["name"] == *name))
        .collect()
}

/// The columns of a data-parallel group's ranks.
const GROUP: &[Column] = &[
    column("RANK", "data_parallel.rank"),
    column("NODE", "name"),
    column("WEIGHTS MIB", "data_parallel.weight_bytes").by(|bytes| cell(mib(bytes))),
    column("EXPERTS MIB", "data_parallel.expert_bytes").by(|bytes| cell(mib(bytes))),
    column("RUNNING", "running"),
    column("WAITING", "waiting"),
    column("QUEUED TOKENS", "queued_tokens"),
    column("IN USE", "blocks.in_use"),
    column("BLOCKS", "blocks.total"),
];

/// How a node is split, such as `8 ranks (tensor parallel 4, 2 pipeline stages) on 2 hosts`. `None` for one rank.
pub(super) fn ranks(node: &Value) -> Option<String> {
    let size = |field: &str| node["ranks"][field].as_u64();
    let (tensor, stages, hosts) = (size("tensor_parallel_size")?, size("pipeline_parallel_size")?, size("hosts")?);
    let data = &node["data_parallel"];
    let place = (!data.is_null()).then(|| format!("data-parallel rank {} of {}", data["rank"], data["size"]));
    if tensor.saturating_mul(stages) == 1 && place.is_some() {
        return place;
    }
    let parts = [
        place,
        (tensor > 1).then(|| format!("tensor parallel {tensor}")),
        (node["ranks"]["expert_parallel"] == true).then(|| "expert parallel".to_owned()),
        (stages > 1).then(|| format!("{stages} pipeline stages")),
    ];
    let hosts = if hosts > 1 { format!(" on {hosts} hosts") } else { String::new() };
    Some(format!("{} ranks ({}){hosts}", tensor.saturating_mul(stages), parts.into_iter().flatten().collect::<Vec<_>>().join(", ")))
}

/// One node.
fn shown(node: &Value) -> Page {
    let of = |field: &str| text(&node[field]);
    let blocks = |field: &str| text(&node["blocks"][field]);
    let pool = [("in use", "in_use"), ("evictable", "evictable"), ("free", "free"), ("of", "total")];
    let pool = pool.map(|(what, field)| format!("{what} {}", blocks(field))).join("   ");
    let by = node["requests_by"].as_object().into_iter().flatten().map(|(gateway, count)| format!("{gateway} {count}"));
    let heard = node["last_heard_ms"].as_u64().map_or("never".into(), |ms| format!("{ms} ms ago"));
    let usable = if node["usable"] == true { "yes" } else { "no" };
    let page = Page::new()
        .cells([cell(format_args!("{} {}", of("kind"), of("name"))), state(&node["state"])])
        .line(format_args!("number {}   epoch {}   pid {}   address {}", of("id"), of("epoch"), of("pid"), of("address")))
        .line(format_args!("model {}   {}", text(&node["model"]["name"]), text(&node["model"]["fingerprint"])))
        .line(ranks(node).unwrap_or_else(|| "1 rank".into()))
        .line(format_args!("heard {heard}   usable {usable}"))
        .line(format_args!("requests {}   {}", of("requests"), by.collect::<Vec<_>>().join("   ")))
        .line(format_args!("running {}   waiting {}   queued tokens {}", of("running"), of("waiting"), of("queued_tokens")))
        .line(format_args!(
            "preempted {} so far   resident memory at most {} MiB",
            of("preemptions"),
            mib(&node["resident_bytes_max"])
        ))
        .line(format_args!("blocks   {pool}"))
        .line(format_args!("cached {} blocks in the index", blocks("cached")))
        .named("node", "name", [node]);
    let data = &node["data_parallel"];
    if data.is_null() {
        return page;
    }
    let imbalance = data["expert_imbalance"].as_f64().map_or("not measured yet".into(), |ratio| format!("{ratio:.2}"));
    page.line(format_args!("expert imbalance {imbalance}")).table(GROUP, list(&data["ranks"]))
}

/// What a change has made of a node.
fn changed(node: &Value) -> Page {
    let (name, state) = (text(&node["node"]), text(&node["state"]));
    let page = Page::new().named("node", "node", [node]);
    match state.as_str() {
        "draining" if node["drained"] == true => {
            let page = page.line(format_args!("{name} is drained: nothing runs there, it can be stopped"));
            let Ok(DrainStatus { moved_prefixes, moved_tokens, left_prefixes, left_tokens, .. }) =
                DrainStatus::deserialize(&node["kv"])
            else {
                return page;
            };
            page.line(format_args!("cached prefixes: {moved_prefixes} moved ({moved_tokens} tokens), {left_prefixes} stay behind ({left_tokens} tokens)"))
        }
        "draining" => page.line(format_args!("{name} is draining: {} requests are still there", text(&node["remaining"]))),
        _ => page.line(format_args!("{name} is {state}")),
    }
}

fn revoked(node: &Value) -> Page {
    let page = changed(node).line("a valid join token still admits the machine under a new key; see `millctl token list`");
    list(&node["unconfirmed"]).iter().fold(page, |page, replica| {
        page.line(format_args!("{} has not confirmed it: it is unreachable, or its release ignores revocations", text(replica)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(fields: Value) -> Node {
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn a_node_is_empty_when_nobody_needs_it() {
        let idle = node(json!({"name": "d", "requests": 0, "running": 0, "blocks": {"in_use": 0, "total": 8}}));
        assert_eq!(idle.still_needed(), None);
        let busy = [
            json!({"requests": 2, "blocks": {"in_use": 0}}),
            json!({"running": 1, "blocks": {"in_use": 0}}),
            json!({"waiting": 1, "blocks": {"in_use": 0}}),
            json!({"queued_tokens": 5, "blocks": {"in_use": 0}}),
            json!({"blocks": {"in_use": 3}}),
            json!({"blocks": {"in_use": null}}),
        ];
        for fields in busy {
            assert!(node(fields.clone()).still_needed().is_some(), "{fields}");
        }
        let told = node(json!({"requests": 2, "requests_by": {"c-1": 2}, "blocks": {"in_use": 0}})).still_needed().unwrap();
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
            changed(&json!({"node": "d", "state": "draining", "drained": drained, "remaining": remaining})).render(false, false)
        };
        assert!(set(Some(true), 0).starts_with("d is drained"));
        assert_eq!(set(None, 3), "d is draining: 3 requests are still there\n");
    }
}
