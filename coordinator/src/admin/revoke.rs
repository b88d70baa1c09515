//! Revokes a node's certificate, and takes that back. [`crate::revocation`] says how it is stored.

use millrace_admin::nodes::NodeChanged;
use millrace_admin::{Error, Request};
use millrace_cluster::cluster::{Answer, Command, Entry, NodeState};
use millrace_types::message::{Join, Role};

use super::{Admin, no_answer};
use crate::revocation;

/// A join that was already in the log can come between a revocation's entries, which are then written again.
const TRIES_MAX: usize = 3;

impl Admin {
    /// `role` is needed for a node that is not listed any more. `unconfirmed` names the replicas that do not report the revocation.
    pub(super) async fn revoke(&self, name: &str, role: Option<&str>) -> Result<NodeChanged, Error> {
        self.freshen().await?;
        let holder = millrace_types::rank_name::certified_name(name);
        if holder != name {
            return Err(Error::conflict(format!("{name} has the certificate of {holder}; revoke that")));
        }
        if self.dispatcher.backlog().link_to(name).is_some_and(|link| link.has_role_certificate()) {
            return Err(Error::conflict(format!(
                "{name} has a role certificate, with which it can take any name; replace the CA instead"
            )));
        }
        let record = self.revocation_record(name, role)?;
        let mut tries = 1;
        while !self.write_revocation(&record).await? {
            if tries == TRIES_MAX {
                return Err(Error::conflict(format!("{name} keeps joining; try again")));
            }
            tries += 1;
        }

        let mut unconfirmed = Vec::new();
        for (id, revoked) in self.ask_others::<Vec<String>>(Request::Revoked.encode(true)).await {
            if !revoked.unwrap_or_default().iter().any(|revoked| revoked == name) {
                unconfirmed.push(self.config.replica_name(id));
            }
        }
        Ok(NodeChanged { node: name.to_owned(), state: "revoked".into(), unconfirmed: Some(unconfirmed) })
    }

    pub(super) async fn unrevoke(&self, name: &str) -> Result<NodeChanged, Error> {
        if !self.is_revoked(name).await? {
            return Err(Error::not_found(format!("no revoked node {name:?}")));
        }
        self.change_node(name, "no longer revoked", |node| Command::Forget { node }).await
    }

    /// Forgetting a revoked node would let it in again.
    pub(super) async fn forget(&self, name: &str) -> Result<NodeChanged, Error> {
        if self.is_revoked(name).await? {
            return Err(Error::conflict(format!("{name} is revoked, and stays listed until `millctl nodes unrevoke {name}`")));
        }
        self.change_node(name, "forgotten", |node| Command::Forget { node }).await
    }

    async fn is_revoked(&self, name: &str) -> Result<bool, Error> {
        self.freshen().await?;
        Ok(self.proposer.cluster.read().node_named(name).is_some_and(revocation::is_revoked))
    }

    fn revocation_record(&self, name: &str, role: Option<&str>) -> Result<Join, Error> {
        let cluster = self.proposer.cluster.read();
        let (role, model) = match (cluster.node_named(name), role.and_then(Role::parse)) {
            (Some(node), _) => (node.role, node.model.clone()),
            (None, Some(role)) => (role, cluster.model().unwrap_or(self.dispatcher.model()).clone()),
            (None, None) => {
                return Err(Error::not_found(format!("node {name:?}; to revoke one that is not listed, give its --role")));
            }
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
    async fn write_revocation(&self, record: &Join) -> Result<bool, Error> {
        let commit = async |command| self.proposer.change(&Entry::Command(command)).await.map_err(|error| no_answer(&error));
        let (node, epoch) = match commit(Command::Join(record.clone())).await? {
            Answer::Joined { node, epoch } => (node, epoch),
            Answer::Refused(reason) => return Err(Error::conflict(reason)),
            other => return Err(Error::failed(format!("unexpected response {other:?}"))),
        };
        let is_cordoned = commit(Command::SetState { node, state: NodeState::Cordoned }).await? == Answer::Done;
        Ok(is_cordoned && commit(Command::Leave { node, epoch }).await? == Answer::Done)
    }
}
