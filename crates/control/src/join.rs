//! Taking nodes in: what this replica answers to a node that asks to be a member.
//!
//! The log decides about names, models and bounds. Here is only what the log cannot see: that the process is who its certificate
//! says, that it serves what this replica serves, and that no other live process has its name.

use std::time::Instant;

use millrace_core::cluster::{Answer, Command};
use millrace_core::message::{Join, Message, ModelIdentity, Role};

use crate::SharedCluster;
use crate::gateway::Gateway;
use crate::nodes::Nodes;

/// What the node's link proved.
#[derive(Clone, Debug)]
pub struct Identity {
    pub name: String,
    pub role: Role,
    pub instance: u128,
}

/// Whether the join fits who asks and what is served here; the reason if not.
pub fn check(who: &Identity, join: &Join, model: &ModelIdentity) -> Result<(), String> {
    if join.name != who.name {
        return Err(format!("the certificate says {:?}, the join {:?}", who.name, join.name));
    }
    if join.role != who.role {
        return Err(format!("the certificate says {}, the join {}", who.role.as_str(), join.role.as_str()));
    }
    if join.instance != who.instance {
        return Err("the instance is not the one of this link".into());
    }
    match model.differs(&join.model) {
        Some(field) => {
            Err(format!("the cluster serves {:?}, and {field} of this node's {:?} differs", model.name, join.model.name))
        }
        None => Ok(()),
    }
}

/// The refusal that a node gets before the log is asked; `None` when its join may be proposed.
pub fn refusal(gateway: &Gateway, now: Instant, who: &Identity, join: &Join) -> Option<Message> {
    if let Err(reason) = check(who, join, &gateway.model) {
        return Some(Message::JoinRefused { reason, retry: false });
    }
    name_is_held(&gateway.nodes, &gateway.cluster, now, join).map(|reason| Message::JoinRefused { reason, retry: true })
}

/// The leader's answer to a join that it must not propose. It may hear the name's holder when the forwarding replica does not.
pub fn veto(nodes: &Nodes, cluster: &SharedCluster, now: Instant, command: &Command) -> Option<Answer> {
    let Command::Join(join) = command else { return None };
    name_is_held(nodes, cluster, now, join).map(Answer::Held)
}

/// Whether another live process has the name that `join` wants: then it is not proposed, because the log would take
/// the name from that one.
fn name_is_held(nodes: &Nodes, cluster: &SharedCluster, now: Instant, join: &Join) -> Option<String> {
    let holder = nodes.live_other(now, &join.name, join.instance)?;
    let pid = cluster.read().node_named(&join.name).filter(|n| n.instance == holder.instance).map(|n| n.pid);
    let pid = pid.map_or_else(|| "unknown pid".into(), |pid| format!("pid {pid}"));
    // The same words each time: whoever asks again and again is told, logged and counted once.
    Some(format!("identity {} is held by a live process ({pid})", join.name))
}

/// The reply to a proposed join, from the log's answer or the reason that there is none.
pub fn told(answer: Result<Answer, String>) -> Message {
    match answer {
        Ok(Answer::Joined { node, epoch }) => Message::Joined { node, epoch },
        Ok(Answer::Refused(reason)) => Message::JoinRefused { reason, retry: false },
        Ok(Answer::Held(reason)) => Message::JoinRefused { reason, retry: true },
        Ok(other) => Message::NotNow(format!("unexpected answer {other:?}")),
        Err(error) => Message::NotNow(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millrace_core::ids::{Epoch, NodeId};
    use millrace_core::layout::{KvDtype, KvLayout, KvParts};
    use parking_lot::RwLock;

    use super::*;
    use crate::nodes::FRESH;

    fn model() -> ModelIdentity {
        let layout =
            KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
        ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout }
    }

    fn asks(instance: u128) -> Join {
        let address = "127.0.0.1:9".into();
        Join { name: "prefill-0".into(), role: Role::Prefill, address, instance, pid: 77, model: model(), slots: 4 }
    }

    fn who(instance: u128) -> Identity {
        Identity { name: "prefill-0".into(), role: Role::Prefill, instance }
    }

    #[test]
    fn a_join_must_fit_its_link_and_the_model() {
        assert_eq!(check(&who(1), &asks(1), &model()), Ok(()));
        type Spoil = fn(&mut Join);
        let cases: [(Spoil, &str); 6] = [
            (|j| j.name = "prefill-1".into(), "certificate"),
            (|j| j.role = Role::Decode, "certificate"),
            (|j| j.instance = 2, "instance"),
            (|j| j.model.weights = [9; 32], "weights"),
            (|j| j.model.layout.dtype = KvDtype::Bf16, "kv_dtype"),
            (|j| j.model.layout.dtype = KvDtype::Int8, "kv_dtype"),
        ];
        for (spoil, word) in cases {
            let mut join = asks(1);
            spoil(&mut join);
            let reason = check(&who(1), &join, &model()).unwrap_err();
            assert!(reason.contains(word), "{reason}");
        }
    }

    #[test]
    fn a_live_process_keeps_its_name() {
        let (nodes, now) = (Nodes::default(), Instant::now());
        let cluster: SharedCluster = Arc::new(RwLock::default());
        let Answer::Joined { node, epoch } = cluster.write().apply(1, &Command::Join(asks(1))) else { panic!("joined") };
        let link = nodes.attach(now, "prefill-0", 1, Arc::new(|_| true));
        nodes.joined("prefill-0", link, (node, epoch));
        let reason = name_is_held(&nodes, &cluster, now, &asks(2)).unwrap();
        assert_eq!(reason, "identity prefill-0 is held by a live process (pid 77)");
        assert_eq!(name_is_held(&nodes, &cluster, now, &asks(1)), None, "it is its own");
        assert_eq!(name_is_held(&nodes, &cluster, now + FRESH * 2, &asks(2)), None, "it is silent");
    }

    #[test]
    fn only_the_log_refuses_for_good() {
        let (node, epoch) = (NodeId(1), Epoch(2));
        assert_eq!(told(Ok(Answer::Joined { node, epoch })), Message::Joined { node, epoch });
        assert!(matches!(told(Ok(Answer::Refused("no".into()))), Message::JoinRefused { retry: false, .. }));
        assert!(matches!(told(Ok(Answer::Held("it lives".into()))), Message::JoinRefused { retry: true, .. }));
        let later = told(Err("there is no leader now".into()));
        assert_eq!(later, Message::NotNow("there is no leader now".into()), "and the node waits for one");
    }
}
