//! `millctl members`: the replicas of the coordinator; taking them in, giving them a vote, taking them out.

use anyhow::Result;
use clap::{Args, Subcommand};
use millrace_admin::members::{Leader, MemberChanged, MemberList, MembersOp, Membership};
use millrace_admin::{ErrorKind, Request};
use millrace_types::address::HostPort;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cluster::add_members;
use super::exit::{AskError, Exit};
use super::output::{Ask, Change, Line, Wait, seconds};
use super::table::{Page, Tone, cell, joined};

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
        Ok(_) => Ok(MembersOp::Add { name: name.to_owned(), address: address.to_owned() }),
        Err(error) => Err(Exit::Usage.error(format!("address {address:?}: {error}"))),
    };
    match command {
        Members::List(ask) => ask.show(Request::MembersList, members).await,
        Members::Add { name, address, learner, change, timeout } => {
            let (plan, add) = (format!("add {name} at {address} as a learner"), add(&name, &address)?);
            if learner {
                return apply(&change, &plan, add, changed).await;
            }
            let promote = MembersOp::Promote { member: name.clone() };
            if change.dry_run {
                return dry_run(&change, &(plan + ", and promote it when it has caught up"), vec![add, promote]).await;
            }
            once_caught_up(&change, Some(add), (&name, promote), timeout).await
        }
        Members::Promote(Named { name, change }) => {
            let op = MembersOp::Promote { member: name.clone() };
            apply(&change, &format!("give {name} a vote"), op, changed).await
        }
        Members::Remove(Named { name, change }) => {
            let op = MembersOp::Remove { member: name.clone() };
            apply(&change, &format!("remove {name} from the cluster permanently"), op, changed).await
        }
        Members::Replace { old, new, address, change, timeout } => {
            let add = address.map(|address| add(&new, &address)).transpose()?;
            let replace = MembersOp::Replace { old: old.clone(), new: new.clone() };
            if change.dry_run {
                let plan = format!("replace {old} with {new}, when that has caught up");
                return dry_run(&change, &plan, add.into_iter().chain([replace]).collect()).await;
            }
            once_caught_up(&change, add, (&new, replace), timeout).await
        }
        Members::TransferLeader { to, change } => {
            let plan = format!("let {} lead", to.as_deref().unwrap_or("the most up-to-date voter"));
            apply(&change, &plan, MembersOp::TransferLeader { to }, leads).await
        }
    }
}

const fn request(op: MembersOp) -> Request {
    Request::Members { op, passed_on: false }
}

async fn apply<Response: Serialize + DeserializeOwned>(
    change: &Change,
    plan: &str,
    op: MembersOp,
    page: fn(&Response) -> Page,
) -> Result<()> {
    if change.dry_run { dry_run(change, plan, vec![op]).await } else { change.apply(plan, request(op), page).await }
}

/// Prints the plan unless the leader would refuse a step. Without a cluster that can check it, the plan comes with a warning.
async fn dry_run(change: &Change, plan: &str, steps: Vec<MembersOp>) -> Result<()> {
    if let Err(error) = Line::ask_once::<()>(&change.which, &request(MembersOp::DryRun { steps })).await {
        match error.downcast_ref() {
            Some(AskError::Refused(_)) => return Err(error),
            _ => eprintln!("warning: the plan was not checked against the cluster: {error:#}"),
        }
    }
    change.plan(plan)
}

/// Takes a replica in, unless it is a learner already, and asks for `op` until it has the log: until then the answer is a conflict that says
/// what it lacks.
async fn once_caught_up(change: &Change, add: Option<MembersOp>, (name, op): (&str, MembersOp), timeout: f64) -> Result<()> {
    let last_step = request(op);
    let done = Line::with(&change.which, async |line| {
        if let Some(add) = add {
            line.ask::<MemberChanged>(&request(add)).await?;
        }
        let look = async || match line.ask(&last_step).await {
            Ok(done) => Ok(Ok(done)),
            Err(error) if is_pending(&error) => Ok(Err(error.to_string())),
            Err(error) => Err(error),
        };
        Wait { wait: true, timeout }.until(&format!("{name} does not have the log"), look).await
    });
    let answer: MemberChanged = done.await?;
    change.shape.print(&answer, &changed(&answer))
}

fn is_pending(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(AskError::Refused(refusal)) if refusal.kind == ErrorKind::Pending)
}

fn members(list: &MemberList) -> Page {
    let notes = [
        (!list.quorum).then(|| cell("NO QUORUM").tone(Tone::Bad)),
        list.stale.then(|| cell("(stale: may be old; --fresh asks a quorum)").tone(Tone::Warn)),
        list.joint.then(|| cell("voters are being exchanged").tone(Tone::Warn)),
    ];
    let page = if notes.iter().all(Option::is_none) { Page::new() } else { Page::new().cells(notes.into_iter().flatten()) };
    add_members(page, &list.members)
}

/// What a change has made of a replica.
fn changed(MemberChanged { member, role, voters, learners, .. }: &MemberChanged) -> Page {
    let role = match role {
        Membership::Learner => "a learner",
        Membership::Voter => "a voter",
        Membership::Removed => "removed",
    };
    let [voters, learners] = [voters, learners].map(|names| joined(names).replace(',', ", "));
    Page::new().line(format_args!("{member} is {role}   voters: {voters}   learners: {learners}")).with_names("member", [member])
}

fn leads(Leader { leader }: &Leader) -> Page {
    Page::new().line(format_args!("{} leads", leader.as_deref().unwrap_or("nobody"))).with_names("member", leader)
}

#[cfg(test)]
mod tests {
    use millrace_admin::Error;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn answers_read_as_sentences() {
        let answer = json!({"member": "c-4", "id": 4, "role": "learner", "voters": ["c-1", "c-2"], "learners": ["c-4"]});
        let answer = from_value(answer).unwrap();
        assert_eq!(changed(&answer).render(false, false), "c-4 is a learner   voters: c-1, c-2   learners: c-4\n");
        assert_eq!(changed(&answer).names, ["member/c-4"]);
        let gone = from_value(json!({"member": "c-3", "role": "removed"})).unwrap();
        assert!(changed(&gone).render(false, false).starts_with("c-3 is removed   voters: -"));
        let stale = MemberList { stale: true, ..MemberList::default() };
        assert!(members(&stale).render(false, false).starts_with("NO QUORUM   (stale"));
    }

    #[test]
    fn only_what_time_may_mend_is_waited_for() {
        let is_waited_for = |kind| is_pending(&AskError::Refused(Error::new(kind, "replica 4 does not answer")).into());
        assert!(is_waited_for(ErrorKind::Pending));
        assert!(!is_waited_for(ErrorKind::Conflict));
    }
}
