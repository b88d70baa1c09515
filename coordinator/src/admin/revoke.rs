//! Revokes a node's certificate, and takes that back. [`crate::revocation`] says how it is stored.

use millrace_core::cluster::{Answer, Command, Entry, NodeState};
use millrace_core::message::{Join, Role};
use serde_json::{Value, json};

use super::{Admin, no_answer};
use crate::revocation;

/// A join that was already in the log can come between a revocation's entries, which are then written again.
const TRIES_MAX: usize = 3;

impl Admin {
    /// `role` is needed for a node that is not listed any more. `unconfirmed` names the replicas that do not report the revocation.
    pub(super) async fn revoke(&self, name: &str, role: Option<&str>) -> Result<Value, String> {
        self.freshen().await?;
        let holder = millrace_net::pki::certified_name(name);
        if holder != name {
            return Err(format!("conflict: {name} has the certificate of {holder}; revoke that"));
        }
        if self.dispatcher.backlog().link_to(name).is_some_and(|link| link.has_role_certificate()) {
            return Err(format!(
                "conflict: {name} has a role certificate, with which it can take any name; replace the CA instead"
            ));
        }
        let record = self.revocation_record(name, role)?;
        let mut tries = 1;
        while !self.write_revocation(&record).await? {
            if tries == TRIES_MAX {
                return Err(format!("conflict: {name} keeps joining; try again"));
            }
            tries += 1;
        }
        let answers = self.ask_others(json!({"q": "revoked", "fresh": true})).await;
        let lists = |answer: &Value| answer.as_array().is_some_and(|names| names.contains(&json!(name)));
        let unconfirmed = answers.into_iter().filter(|(_, answer)| !answer.as_ref().is_some_and(lists));
        let unconfirmed: Vec<_> = unconfirmed.map(|(id, _)| self.config.replica_name(id)).collect();
        Ok(json!({"node": name, "state": "revoked", "unconfirmed": unconfirmed}))
    }

    pub(super) async fn unrevoke(&self, name: &str) -> Result<Value, String> {
        if !self.is_revoked(name).await? {
            return Err(format!("not found: no revoked node {name:?}"));
        }
        self.change_node(name, "no longer revoked", |node| Command::Forget { node }).await
    }

    /// Forgetting a revoked node would let it in again.
    pub(super) async fn forget(&self, name: &str) -> Result<Value, String> {
        if self.is_revoked(name).await? {
            return Err(format!("conflict: {name} is revoked, and stays listed until `millctl nodes unrevoke {name}`"));
        }
        self.change_node(name, "forgotten", |node| Command::Forget { node }).await
    }

    async fn is_revoked(&self, name: &str) -> Result<bool, String> {
        self.freshen().await?;
        Ok(self.proposer.cluster.read().node_named(name).is_some_and(revocation::is_revoked))
    }

    fn revocation_record(&self, name: &str, role: Option<&str>) -> Result<Join, String> {
        let cluster = self.proposer.cluster.read();
        let (role, model) = match (cluster.node_named(name), role.and_then(Role::parse)) {
            (Some(node), _) => (node.role, node.model.clone()),
            (None, Some(role)) => (role, cluster.model().unwrap_or(self.dispatcher.model()).clone()),
            (None, None) => return Err(format!("not found: node {name:?}; to revoke one that is not listed, give its --role")),
        };
        Ok(Join {
            name: name.to_owned(),
            role,
            address: revocation::ADDRESS.into(),
            instance: rand::random(),
            pid: 0,
            model,
            slots: 0,
        })
    }

    /// Returns whether the record was still the node's at the last entry.
    async fn write_revocation(&self, record: &Join) -> Result<bool, String> {
        let commit = async |command| self.proposer.change(&Entry::Command(command)).await.map_err(|error| no_answer(&error));
        let (node, epoch) = match commit(Command::Join(record.clone())).await? {
            Answer::Joined { node, epoch } => (node, epoch),
            Answer::Held(_) => return Err("conflict: the leader's release cannot revoke; upgrade the coordinators first".into()),
            Answer::Refused(reason) => return Err(format!("conflict: {reason}")),
            other => return Err(format!("unexpected response {other:?}")),
        };
        let is_cordoned = commit(Command::SetState { node, state: NodeState::Cordoned }).await? == Answer::Done;
        Ok(is_cordoned && commit(Command::Leave { node, epoch }).await? == Answer::Done)
    }
}
