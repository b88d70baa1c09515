//! `millctl cluster`: the whole cluster at a glance, as far as the replica that answers can know it.

use anyhow::Result;
use clap::Subcommand;
use millrace_admin::Request;
use millrace_admin::members::Member;
use millrace_admin::models::{LoadedWeights, Model, WeightsState};
use millrace_admin::status::Status;
use serde::Serialize;

use super::exit::Exit;
use super::output::{Ask, Line};
use super::table::{Cell, Field, Page, Tone, cell, flag, joined, optional, or_dash, problem, variant, word};

#[derive(Subcommand, Debug)]
pub(super) enum Cluster {
    /// Show replicas, nodes and the leader. Without a quorum, show what is known and exit with 4
    #[command(after_help = "Example:\n  millctl cluster status -o json")]
    Status {
        #[command(flatten)]
        ask: Ask,
        /// Exit with 3 when the cluster is degraded
        #[arg(long)]
        check: bool,
    },
}

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    status: Status,
    /// The door of a local cluster. It is in front of the replicas, who do not know it.
    http: Option<String>,
}

pub(super) async fn run(command: Cluster) -> Result<()> {
    let Cluster::Status { ask, check } = command;
    let question = async |line: &mut Line| {
        let status = line.ask(&Request::Status).await?;
        Ok(Shown { status, http: line.reach.http.as_ref().map(ToString::to_string) })
    };
    verdict(&ask.show_of(question, page).await?.status, check)
}

const MEMBERS: &[Field<Member>] = &[
    Field::new("ID", |member| cell(member.id)),
    Field::new("MEMBER", |member| cell(&member.name)),
    Field::new("ROLE", |member| word(variant(&member.role), member.is_well())),
    Field::new("ADDRESS", |member| optional(member.address.as_ref())),
    Field::new("HTTP", |member| optional(member.http.as_ref())),
    Field::new("PID", |member| optional(member.pid)),
    Field::new("TERM", |member| optional(member.term)),
    Field::new("APPLIED", |member| optional(member.applied)),
    Field::new("LAG", |member| optional(member.lag)),
    Field::wide("REQUESTS", |member| optional(member.reachable.then_some(member.health.requests))),
    Field::wide("VERSION", |member| optional(member.reachable.then_some(&member.health.version))),
    Field::wide("PROTOCOL", |member| optional(member.health.protocol.as_ref())),
    Field::wide("FAILURE", |member| problem(member.health.failure.as_deref(), Tone::Bad)),
];

const MODELS: &[Field<Model>] = &[
    Field::new("MODEL", |model| cell(&model.name)),
    Field::new("READY", |model| flag(model.ready)),
    Field::new("PREFILL", |model| cell(model.prefill)),
    Field::new("DECODE", |model| cell(model.decode)),
    Field::new("FINGERPRINT", |model| optional(model.fingerprint.as_ref())),
    Field::wide("WEIGHTS", |model| cell(variant(&model.weights))),
];

const LOADED_WEIGHTS: &[Field<LoadedWeights>] = &[
    Field::new("MODEL", |weights| cell(&weights.model)),
    Field::new("WEIGHTS", |weights| cell(&weights.fingerprint)),
    Field::new("STATE", |weights| cell(variant(&weights.state))),
    Field::new("CAUSE", |weights| optional(weights.cause.as_ref())),
    Field::new("NODES", |weights| cell(joined(&weights.nodes))),
];

/// The names of the cluster and of its models.
pub(super) fn heading(status: &Status) -> [Cell; 2] {
    let models = Vec::from_iter(status.models.iter().map(|model| model.name.clone()));
    [cell(format_args!("cluster {}", status.cluster)), cell(format_args!("model {}", joined(&models)))]
}

fn page(Shown { status, http }: &Shown) -> Page {
    let mut head = Vec::from(heading(status));
    head.push(cell(format_args!("http {}", or_dash(http.as_ref()))));
    head.push(cell(format_args!("leader {}", or_dash(status.leader.as_ref()))));
    head.push(quorum(status));
    if status.stale {
        head.push(cell("(stale: figures may be old)").tone(Tone::Warn));
    }

    let page = super::sessions::add_lines(Page::new().cells(head), &status.sessions);
    let mut page = add_members(add_unknown(page, &status.unknown), &status.members);
    if status.models.len() > 1 {
        page = page.rows(MODELS, &status.models);
    }
    let loaded = || status.models.iter().flat_map(|model| &model.loaded_weights);
    if loaded().any(|weights| weights.state == WeightsState::Standby) {
        page = page.rows(LOADED_WEIGHTS, loaded());
    }
    super::nodes::add_table(page, &status.nodes)
}

pub(super) fn add_members(page: Page, members: &[Member]) -> Page {
    page.rows(MEMBERS, members).with_names("member", members.iter().map(|member| &member.name))
}

/// Whether most replicas follow a leader.
pub(super) fn quorum(status: &Status) -> Cell {
    if status.quorum { cell("quorum").tone(Tone::Good) } else { cell("NO QUORUM").tone(Tone::Bad) }
}

/// Adds a line for each thing that an answer leaves unknown.
pub(super) fn add_unknown(page: Page, unknown: &[String]) -> Page {
    unknown.iter().fold(page, |page, what| page.cells([cell(format_args!("unknown: {what}")).tone(Tone::Warn)]))
}

fn verdict(status: &Status, check: bool) -> Result<()> {
    if !status.quorum {
        let hint = "streams in flight go on; `millctl doctor` looks at each replica by itself";
        return Err(Exit::Unavailable.hinted("there is no quorum: nothing can be changed", hint));
    }
    let members = status.members.iter().filter(|member| !member.is_well()).map(|member| &member.name);
    let nodes = status.nodes.iter().filter(|node| node.is_missing()).map(|node| &node.name);
    let missing: Vec<&str> = members.chain(nodes).map(String::as_str).collect();
    if check && !missing.is_empty() {
        return Err(Exit::Degraded.error(format!("missing: {}", missing.join(", "))));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn status() -> Value {
        json!({
            "cluster": "x", "models": [{"name": "m"}], "leader": "coordinator-1", "quorum": true, "stale": false,
            "members": [{"id": 1, "name": "coordinator-1", "role": "leader", "address": "127.0.0.1:7001", "http": "127.0.0.1:7", "pid": 5,
                         "term": 2, "applied": 9, "lag": 0, "reachable": true}],
            "nodes": [{"id": 4, "name": "decode-1", "kind": "decode", "epoch": 3, "state": "up", "usable": true, "pid": 6, "running": 0,
                       "waiting": 0, "blocks": {"total": 64, "in_use": 2, "cached": 7}}],
        })
    }

    #[test]
    fn status_reads_as_a_table() {
        let text = page(&Shown { status: from_value(status()).unwrap(), http: None }).render(false, false);
        assert!(text.starts_with("cluster x   model m   http -   leader coordinator-1   quorum\n"), "{text}");
        assert!(text.contains("coordinator-1  leader  127.0.0.1:7001"), "{text}");
        let node: Vec<&str> = text.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(node, ["decode-1", "decode", "up", "yes", "0", "0", "0", "2", "7", "64"]);
    }

    #[test]
    fn whole_degraded_and_lost_have_their_codes() {
        let code = |status: &Value, check| {
            let status: Status = from_value(status.clone()).unwrap();
            verdict(&status, check).err().map(|error| (Exit::of(&error), error.to_string()))
        };
        assert_eq!(code(&status(), true), None);
        let mut degraded = status();
        degraded["nodes"][0]["usable"] = json!(false);
        assert_eq!(code(&degraded, false), None, "nobody asked for a check");
        assert_eq!(code(&degraded, true), Some((Exit::Degraded, "missing: decode-1".into())));
        degraded["nodes"][0]["state"] = json!("left");
        assert_eq!(code(&degraded, true), None, "it left on purpose");
        degraded["quorum"] = json!(false);
        assert_eq!(code(&degraded, false).map(|(exit, _)| exit), Some(Exit::Unavailable));
    }
}
