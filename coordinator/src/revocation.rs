//! Revoked node certificates in the replicated state, and their way to the endpoint that enforces them.
//!
//! A revocation is a record in the node list: a cordoned node that has left, with the address [`ADDRESS`]. The leader never forgets
//! a cordoned node by itself, so the record stays. A stored log must replay to the same state, so the log's rules do not know of
//! revocations: it is the leader that refuses to propose a join under such a name.

use std::collections::BTreeSet;
use std::time::Duration;

use millrace_cluster::cluster::{Answer, Cluster, Command, Node};
use millrace_net::endpoint::Endpoint;
use millrace_net::shutdown::Shutdown;

use crate::state::SharedCluster;

/// No node has it: an address is `HOST:PORT`.
pub(crate) const ADDRESS: &str = "revoked";
/// How often the endpoint gets the list.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn is_revoked(node: &Node) -> bool {
    node.address == ADDRESS
}

pub(crate) fn names(cluster: &Cluster) -> BTreeSet<String> {
    cluster.nodes().filter(|node| is_revoked(node)).map(|node| node.name.clone()).collect()
}

/// Whether `command` begins a revocation. It takes the name from a live process, which an ordinary join may not.
pub(crate) fn is_begun_by(command: &Command) -> bool {
    matches!(command, Command::Join(join) if join.address == ADDRESS)
}

/// The leader's answer to a `command` that it must not propose, because it would replace a revocation.
///
/// A node can ask to join just before its links are closed. It must keep trying, like one that is refused when it connects, so that it
/// returns once the revocation is taken back.
pub(crate) fn veto(cluster: &Cluster, command: &Command) -> Option<Answer> {
    let Command::Join(join) = command else { return None };
    let is_refused = !is_begun_by(command) && cluster.node_named(&join.name).is_some_and(is_revoked);
    is_refused.then(|| Answer::Held(format!("the certificate of {} is revoked", join.name)))
}

/// Gives `endpoint` the list at once, and keeps it current until shutdown.
pub(crate) fn enforce(cluster: SharedCluster, endpoint: Endpoint, shutdown: Shutdown) {
    let update = move || {
        let cluster = cluster.read();
        endpoint.set_revoked(cluster.applied(), names(&cluster));
    };
    update();
    tokio::spawn(async move {
        while tokio::time::timeout(POLL_INTERVAL, shutdown.wait()).await.is_err() {
            update();
        }
    });
}

#[cfg(test)]
mod tests {
    use millrace_control::join::told;
    use millrace_types::layout::{KvDtype, KvLayout, KvParts};
    use millrace_types::message::{Frame, Join, ModelIdentity, Role};

    use super::*;

    fn join(address: &str) -> Command {
        let layout =
            KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
        let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
        let name = "decode-1".into();
        Command::Join(Join { name, role: Role::Decode, address: address.into(), instance: 1, pid: 7, model, slots: 4 })
    }

    #[test]
    fn a_revoked_node_that_asks_to_join_is_told_to_keep_trying() {
        let mut cluster = Cluster::default();
        assert_eq!(veto(&cluster, &join("127.0.0.1:9")), None);

        cluster.apply_entry(1, &join(ADDRESS).into());
        let answer = veto(&cluster, &join("127.0.0.1:9")).expect("the name is revoked");
        let reason = "the certificate of decode-1 is revoked".into();
        assert_eq!(told(Ok(answer)), Frame::JoinRefused { reason, retry: true });
    }
}
