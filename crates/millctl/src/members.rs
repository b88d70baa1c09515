//! `millctl members`: the replicas of the coordinator; taking them in, giving them a vote, taking them out.

use anyhow::Result;
use clap::{Args, Subcommand};
use millrace_net::address::HostPort;
use serde_json::{Value, json};

use super::cluster::MEMBERS;
use super::exit::{AskError, Exit};
use super::output::{Ask, Change, Line, Wait, seconds};
use super::table::{Page, Tone, cell, text};

#[derive(Subcommand, Debug)]
pub enum Members {
    /// List the replicas
    #[command(after_help = "Example:\n  millctl members list --fresh")]
    List(Ask),
    /// Add a replica: start it with `coordinator --join`, and it becomes a voter when it has caught up
    #[command(after_help = "Example:\n  millctl members add coordinator-4 --address 10.0.0.4:7000 --learner")]
    Add {
        /// The replica's name, as in its certificate; ends in its id
        name: String,
        /// Where its QUIC endpoint will listen, HOST:PORT
        #[arg(long)]
        address: String,
        /// Keep it a learner: a gateway that follows the log without a vote
        #[arg(long)]
        learner: bool,
        #[command(flatten)]
        change: Change,
        /// Seconds that the replica may take to catch up
        #[arg(long, default_value_t = 60.0, value_name = "SECONDS", value_parser = seconds)]
        timeout: f64,
    },
    /// Promote a learner that has caught up to a voter
    #[command(after_help = "Example:\n  millctl members promote coordinator-4")]
    Promote(Named),
    /// Remove a replica, which then stops. A leader transfers leadership first
    #[command(after_help = "Example:\n  millctl members remove coordinator-2")]
    Remove(Named),
    /// Replace a replica, such as one that lost its disk
    #[command(after_help = "Example:\n  millctl members replace coordinator-3 coordinator-4 --address 10.0.0.4:7000")]
    Replace {
        /// The replica to remove
        old: String,
        /// Its replacement: a learner, or a new replica
        new: String,
        /// Where the new one's QUIC endpoint will listen, HOST:PORT; absent when it is a learner already
        #[arg(long)]
        address: Option<String>,
        #[command(flatten)]
        change: Change,
        /// Seconds that the new one may take to catch up
        #[arg(long, default_value_t = 60.0, value_name = "SECONDS", value_parser = seconds)]
        timeout: f64,
    },
    /// Transfer leadership to a voter, by default the most up to date
    #[command(after_help = "Example:\n  millctl members transfer-leader coordinator-2")]
    TransferLeader {
        /// The voter
        to: Option<String>,
        #[command(flatten)]
        change: Change,
    },
}

/// A replica to be changed.
#[derive(Args, Clone, Debug)]
pub struct Named {
    /// The replica's name or id
    name: String,
    #[command(flatten)]
    change: Change,
}

pub async fn run(command: Members) -> Result<()> {
    let add = |name: &str, address: &str| match address.parse::<HostPort>() {
        Ok(_) => Ok(json!({"q": "members", "op": "add", "name": name, "address": address})),
        Err(error) => Err(Exit::Usage.error(format!("address {address:?}: {error}"))),
    };
    match command {
        Members::List(ask) => ask.show(json!({"q": "members_list"}), members).await,
        Members::Add { name, address, learner, change, timeout } => {
            let (plan, add) = (format!("add {name} at {address} as a learner"), add(&name, &address)?);
            if learner {
                return apply(&change, &plan, add, changed).await;
            }
            let promote = json!({"q": "members", "op": "promote", "member": name});
            if change.dry_run {
                return dry_run(&change, &(plan + ", and promote it when it has caught up"), vec![add, promote]).await;
            }
            once_caught_up(&change, Some(add), (&name, promote), timeout).await
        }
        Members::Promote(Named { name, change }) => {
            let query = json!({"q": "members", "op": "promote", "member": name});
            apply(&change, &format!("give {name} a vote"), query, changed).await
        }
        Members::Remove(Named { name, change }) => {
            let query = json!({"q": "members", "op": "remove", "member": name});
            apply(&change, &format!("remove {name} from the cluster permanently"), query, changed).await
        }
        Members::Replace { old, new, address, change, timeout } => {
            let add = address.map(|address| add(&new, &address)).transpose()?;
            let replace = json!({"q": "members", "op": "replace", "old": old, "new": new});
            if change.dry_run {
                let plan = format!("replace {old} with {new}, when that has caught up");
                return dry_run(&change, &plan, add.into_iter().chain([replace]).collect()).await;
            }
            once_caught_up(&change, add, (&new, replace), timeout).await
        }
        Members::TransferLeader { to, change } => {
            let plan = format!("let {} lead", to.as_deref().unwrap_or("the most up-to-date voter"));
            apply(&change, &plan, json!({"q": "members", "op": "transfer_leader", "to": to}), leads).await
        }
    }
}

async fn apply(change: &Change, plan: &str, query: Value, page: fn(&Value) -> Page) -> Result<()> {
    if change.dry_run { dry_run(change, plan, vec![query]).await } else { change.apply(plan, query, page).await }
}

/// Prints the plan unless the leader would refuse a step. Without a cluster that can check it, the plan comes with a warning.
async fn dry_run(change: &Change, plan: &str, steps: Vec<Value>) -> Result<()> {
    let query = json!({"q": "members", "op": "dry_run", "steps": steps});
    if let Err(error) = Line::with(&change.which, async |line| line.ask(&query).await).await {
        match error.downcast_ref() {
            Some(AskError::Refused(reason)) if !reason.contains("unknown variant `dry_run`") => return Err(error),
            _ => eprintln!("warning: the plan was not checked against the cluster: {error:#}"),
        }
    }
    change.plan(plan)
}

/// Takes a replica in, unless it is a learner already, and asks `query` until it has the log: until then the answer is a conflict that says
/// what it lacks.
async fn once_caught_up(change: &Change, add: Option<Value>, (name, query): (&str, Value), timeout: f64) -> Result<()> {
    let done = Line::with(&change.which, async |line| {
        if let Some(add) = &add {
            line.ask(add).await?;
        }
        let look = async || match line.ask(&query).await {
            Ok(done) => Ok(Ok(done)),
            Err(error) if Exit::of(&error) == Exit::Conflict && is_about_time(&error.to_string()) => Ok(Err(error.to_string())),
            Err(error) => Err(error),
        };
        Wait { wait: true, timeout }.until(&format!("{name} does not have the log"), look).await
    });
    let answer = done.await?;
    change.shape.print(&answer, &changed(&answer))
}

fn is_about_time(reason: &str) -> bool {
    reason.contains("does not answer") || reason.contains("entries behind") || reason.contains("under way")
}

fn members(answer: &Value) -> Page {
    let notes = [
        (answer["quorum"] != true).then(|| cell("NO QUORUM").tone(Tone::Bad)),
        (answer["stale"] == true).then(|| cell("(stale: may be old; --fresh asks a quorum)").tone(Tone::Warn)),
        (answer["joint"] == true).then(|| cell("voters are being exchanged").tone(Tone::Warn)),
    ];
    let page = if notes.iter().all(Option::is_none) { Page::new() } else { Page::new().cells(notes.into_iter().flatten()) };
    page.objects("member", "name", MEMBERS, &answer["members"])
}

/// What a change has made of a replica.
fn changed(answer: &Value) -> Page {
    let (member, role) = (text(&answer["member"]), text(&answer["role"]));
    let is = if role == "removed" { "is removed".to_owned() } else { format!("is a {role}") };
    let names = |role: &str| text(&answer[role]).replace(',', ", ");
    Page::new().line(format_args!("{member} {is}   voters: {}   learners: {}", names("voters"), names("learners"))).named(
        "member",
        "member",
        [answer],
    )
}

fn leads(answer: &Value) -> Page {
    let leader = answer["leader"].as_str().unwrap_or("nobody");
    Page::new().line(format_args!("{leader} leads")).named("member", "leader", [answer])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_read_as_sentences() {
        let answer = json!({"member": "c-4", "id": 4, "role": "learner", "voters": ["c-1", "c-2"], "learners": ["c-4"]});
        assert_eq!(changed(&answer).render(false, false), "c-4 is a learner   voters: c-1, c-2   learners: c-4\n");
        assert_eq!(changed(&answer).names, ["member/c-4"]);
        let gone = json!({"member": "c-3", "role": "removed"});
        assert!(changed(&gone).render(false, false).starts_with("c-3 is removed   voters: -"));
        assert!(members(&json!({"stale": true})).render(false, false).starts_with("NO QUORUM   (stale"));
    }

    #[test]
    fn only_what_time_may_mend_is_waited_for() {
        assert!(is_about_time("conflict: replica 4 is 900 entries behind; at most 256 are allowed"));
        assert!(is_about_time("conflict: replica 4 does not answer"));
        assert!(!is_about_time("conflict: replica 4 is a voter already"));
    }
}
