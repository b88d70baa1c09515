//! Taking nodes in: what this replica answers to a node that asks to be a member.
//!
//! The log decides about names, models and bounds. Here is only what the log cannot see: that the process is who its certificate
//! says, that it serves what this replica serves, and that no other live process has its name.

use std::time::Instant;

use millrace_cluster::cluster::{Answer, Command};
use millrace_types::message::{Frame, Join, Role};

use crate::SharedCluster;
use crate::gateway::Gateway;
use crate::models::Offer;
use crate::nodes::Nodes;

/// What the node's link proved.
#[derive(Clone, Debug)]
pub struct Identity {
    pub name: String,
    pub role: Role,
    pub instance: u128,
}

/// Whether the join fits who asks; the reason if not.
pub fn check(who: &Identity, join: &Join) -> Result<(), String> {
    if join.name != who.name {
        return Err(format!("the certificate says {:?}, the join {:?}", who.name, join.name));
    }
    if join.role != who.role {
        return Err(format!("the certificate says {}, the join {}", who.role.as_str(), join.role.as_str()));
    }
    if join.instance != who.instance {
        return Err("the instance is not the one of this connection".into());
    }
    Ok(())
}

/// The refusal that a node gets before the log is asked; `None` when its join may be proposed.
pub fn refusal(gateway: &Gateway, now: Instant, who: &Identity, join: &Join) -> Option<Frame> {
    if let Err(reason) = check(who, join) {
        return Some(Frame::JoinRefused { reason, retry: false });
    }
    if let Some(refusal) = model_refusal(gateway, join) {
        return Some(refusal);
    }
    name_is_held(&gateway.nodes, &gateway.cluster, now, join).map(|reason| Frame::JoinRefused { reason, retry: true })
}

fn model_refusal(gateway: &Gateway, join: &Join) -> Option<Frame> {
    let (models, config) = (&gateway.models, gateway.nodes.config(&join.name, join.instance));
    let offer = offer_of(gateway, join);
    if models.accepting(&offer).is_some() {
        return None;
    }

    // A new model's nodes often start just before the first coordinator that serves it.
    let retry = models.named(&join.model.name).is_none();
    Some(Frame::JoinRefused { reason: models.mismatch(&join.model, &offer, config), retry })
}

fn offer_of(gateway: &Gateway, join: &Join) -> Offer {
    let offer = Offer::new(&join.model, gateway.nodes.config(&join.name, join.instance));
    let nodes = &gateway.nodes;
    offer.with_tokenizer(nodes.tokenizer_content(&join.name, join.instance), nodes.tokenizer_parts(&join.name, join.instance))
}

/// The model of a join, if this replica does not serve it. Ask the others about it, and pass their answers to [`defer`].
pub fn unserved(gateway: &Gateway, join: &Join) -> Option<Offer> {
    let offer = offer_of(gateway, join);
    gateway.models.accepting(&offer).is_none().then_some(offer)
}

/// A refusal for the model stands only when every other replica agrees; `None` is one that did not answer. Otherwise the node keeps
/// asking the replicas in turn.
pub fn defer(refusal: Frame, others_accept: &[Option<bool>]) -> Frame {
    match refusal {
        Frame::JoinRefused { reason, .. } if others_accept.iter().any(|accepts| *accepts != Some(false)) => {
            Frame::NotNow(format!("{reason} (waiting: another coordinator may serve it)"))
        }
        refusal => refusal,
    }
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
pub fn told(answer: Result<Answer, String>) -> Frame {
    match answer {
        Ok(Answer::Joined { node, epoch }) => Frame::Joined { node, epoch },
        Ok(Answer::Refused(reason)) => Frame::JoinRefused { reason, retry: false },
        Ok(Answer::Held(reason)) => Frame::JoinRefused { reason, retry: true },
        Ok(other) => Frame::NotNow(format!("unexpected response {other:?}")),
        Err(error) => Frame::NotNow(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millrace_types::ids::{Epoch, NodeId};
    use millrace_types::layout::{KvDtype, KvLayout, KvParts};
    use millrace_types::message::ModelIdentity;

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
    fn a_join_must_fit_its_link() {
        assert_eq!(check(&who(1), &asks(1)), Ok(()));
        type Spoil = fn(&mut Join);
        let cases: [(Spoil, &str); 3] = [
            (|j| j.name = "prefill-1".into(), "certificate"),
            (|j| j.role = Role::Decode, "certificate"),
            (|j| j.instance = 2, "instance"),
        ];
        for (spoil, word) in cases {
            let mut join = asks(1);
            spoil(&mut join);
            let reason = check(&who(1), &join).unwrap_err();
            assert!(reason.contains(word), "{reason}");
        }
    }

    #[test]
    fn a_live_process_keeps_its_name() {
        let (nodes, now) = (Nodes::default(), Instant::now());
        let cluster = SharedCluster::default();
        let Answer::Joined { node, epoch } = cluster.write().apply_entry(1, &Command::Join(asks(1)).into()) else {
            panic!("joined")
        };
        let link = nodes.connect(now, "prefill-0", 1, Arc::new(|_| true));
        nodes.joined("prefill-0", link, (node, epoch));
        let reason = name_is_held(&nodes, &cluster, now, &asks(2)).unwrap();
        assert_eq!(reason, "identity prefill-0 is held by a live process (pid 77)");
        assert_eq!(name_is_held(&nodes, &cluster, now, &asks(1)), None, "it is its own");
        assert_eq!(name_is_held(&nodes, &cluster, now + FRESH * 2, &asks(2)), None, "it is silent");
    }

    #[test]
    fn only_the_log_refuses_for_good() {
        let (node, epoch) = (NodeId(1), Epoch(2));
        assert_eq!(told(Ok(Answer::Joined { node, epoch })), Frame::Joined { node, epoch });
        assert!(matches!(told(Ok(Answer::Refused("no".into()))), Frame::JoinRefused { retry: false, .. }));
        assert!(matches!(told(Ok(Answer::Held("it lives".into()))), Frame::JoinRefused { retry: true, .. }));
        let later = told(Err("there is no leader now".into()));
        assert_eq!(later, Frame::NotNow("there is no leader now".into()), "and the node waits for one");
    }
}
