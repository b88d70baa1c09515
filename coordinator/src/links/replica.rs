//! Links between replicas: whom to dial as the members change, and what comes over such a link.
//!
//! The first message on it says which log the peer has; only then is a raft frame of it heard. A peer that is no member, or has
//! another log than the one that is enrolled, is told so and cut off: its vote must not count.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use millrace_net::dial::Dialer;
use millrace_net::endpoint::Endpoint;
use millrace_net::link::{HELLO_TIMEOUT, Link, LinkReceiver};
use millrace_net::shutdown::Shutdown;
use millrace_types::ids::ReplicaId;
use millrace_types::message::{Frame, Role};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info, warn};

use super::{Links, outbox};
use crate::auto_join;
use crate::config::ReplicaConfig;
use crate::replicas::Replicas;
use crate::roster::Place;

/// How often links are compared with the members.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Looks without a leader after which all others are dialed: a replica with a low number that was taken out is dialed by nobody. They are
/// dialed in rounds of so many looks, by turns where the log and where the command line says: all may have moved at once.
const ALONE_LOOKS: u32 = 10;
/// Time for a last word to arrive.
const LAST_WORD_WAIT_MAX: Duration = Duration::from_secs(1);

/// A replica that is being dialed, and the task that does it: it ends when the set is dropped.
struct Dialed {
    place: Place,
    _task: JoinSet<()>,
}

/// A link that counts until this is dropped, be it because the task that serves it is.
struct Attached(u64, ReplicaId, Arc<Replicas>);

impl Drop for Attached {
    fn drop(&mut self) {
        self.2.detach(self.1, self.0);
    }
}

impl Links {
    /// Keeps links to the replicas that are ours to dial, tells removed ones that they are, and nodes where the replicas are; until
    /// shutdown.
    pub async fn keep(self: Arc<Self>, endpoint: Endpoint, shutdown: Shutdown) {
        let (mut dialed, mut told, mut alone) = (BTreeMap::new(), None, 0);
        let mut look = tokio::time::interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = look.tick() => {}
                _ = shutdown.wait() => return,
            }
            alone = if self.proposer.raft.status().leader.is_some() { 0 } else { alone + 1 };
            // With --auto-join, a lagging member can have a higher id than a leader that it has never heard of.
            let dials_all = self.config.flags.auto_join && self.proposer.raft.status().leader == Some(self.config.me.0);
            let others = to_dial(self.proposer.roster.others(), &self.config, alone, |id| dials_all || dialed.contains_key(id));
            self.redial(&mut dialed, others, &endpoint, &shutdown);
            self.expel_removed();
            let now = self.proposer.roster.told();
            if let Some(list) = now.as_ref().filter(|_| now != told) {
                self.proposer.nodes.send_to_all(&Frame::Replicas(list.clone()));
            }
            told = now;
        }
    }

    fn redial(
        self: &Arc<Self>,
        dialed: &mut BTreeMap<ReplicaId, Dialed>,
        wanted: BTreeMap<ReplicaId, Place>,
        endpoint: &Endpoint,
        shutdown: &Shutdown,
    ) {
        // A link that works is kept, wherever the other is said to be.
        let linked = self.proposer.replicas.linked_ids();
        dialed.retain(|id, old| wanted.get(id).is_some_and(|place| *place == old.place || linked.contains(id)));
        for (id, place) in wanted {
            if let (Some(addr), false) = (place.addr.clone(), dialed.contains_key(&id) || linked.contains(&id)) {
                let target = Dialer::new(addr, Role::Coordinator, Some(place.name.clone()));
                let mut task = JoinSet::new();
                task.spawn(self.clone().dial(endpoint.clone(), target, shutdown.clone()));
                dialed.insert(id, Dialed { place, _task: task });
            }
        }
    }

    async fn dial(self: Arc<Self>, endpoint: Endpoint, target: Dialer, shutdown: Shutdown) {
        // Our words do not change: a closed channel keeps its last value.
        let (_, hello) = watch::channel(self.hello());
        let (up, mut links) = mpsc::channel(1);
        tokio::spawn(target.keep_connected(endpoint, hello, up, shutdown));
        while let Some((link, receiver)) = links.recv().await {
            self.clone().serve(link, receiver).await;
        }
    }

    fn expel_removed(&self) {
        let replicas = &self.proposer.replicas;
        for id in replicas.linked_ids().into_iter().filter(|id| self.proposer.roster.was_removed(*id)) {
            if let Err(why) = self.proposer.roster.judge(id, 0) {
                info!(replica = %id, "notified a replica of its removal");
                replicas.send(id, Frame::NoMember(why));
            }
            replicas.forget(id);
        }
    }

    pub(super) async fn serve_replica(self: Arc<Self>, link: Link, mut receiver: LinkReceiver) {
        let Some(id) = self.proposer.roster.id_in(link.hello()).filter(|_| link.peer().name != self.config.flags.name) else {
            return link.close("no other replica of this cluster has that name");
        };
        let Some(log) = self.meet(&link, &mut receiver).await else {
            return link.close("the first message must say which log you have");
        };
        if let Err(why) = self.proposer.roster.judge(id, log) {
            warn!(replica = %id, why, "refused a replica");
            // If the link has ended, it will be told when it comes again.
            let _ = link.send_frame(&Frame::NoMember(why.clone()));
            return link.drain(LAST_WORD_WAIT_MAX, &why).await;
        }
        let replicas = self.proposer.replicas.clone();
        let attached = Attached(replicas.attach(id, outbox(&link)), id, replicas.clone());
        info!(replica = %id, "replica connected");
        while let Some(message) = receiver.receive().await {
            // An expelled replica is not heard, whatever it goes on saying.
            if !replicas.holds(id, attached.0) {
                link.drain(LAST_WORD_WAIT_MAX, "the replica is not a member").await;
                break;
            }
            self.on_replica_message(id, &link, message);
        }
        drop(attached);
        info!(replica = %id, closed = ?link.is_closed(), "replica disconnected");
    }

    /// Says which log is ours and hears which is the peer's. A peer without a log gets the answer to its probe instead.
    async fn meet(&self, link: &Link, receiver: &mut LinkReceiver) -> Option<u128> {
        link.send_frame(&Frame::Log(self.proposer.raft.status().log)).ok()?;
        match tokio::time::timeout(HELLO_TIMEOUT, receiver.receive()).await {
            Ok(Some(Frame::Log(log))) => Some(log),
            Ok(Some(Frame::Query { id, json })) if json == auto_join::PROBE => {
                let ordinal = self.config.replica_of(&link.peer().name)?;
                auto_join::answer(link, id, &auto_join::offer(&self.proposer, ordinal).await).await;
                None
            }
            _ => None,
        }
    }

    fn on_replica_message(self: &Arc<Self>, from: ReplicaId, link: &Link, message: Frame) {
        let replicas = &self.proposer.replicas;
        match message {
            Frame::Raft(frame) => self.proposer.raft.step(from.0, &frame),
            Frame::Forward { id, command } => self.answer_forward(from, link, id, command),
            Frame::Forwarded { id, result } => replicas.answered(from, id, result),
            Frame::Query { id, json } => self.answer_query(link, id, json),
            Frame::Answer { id, result } => replicas.answered(from, id, result.map(String::into_bytes)),
            Frame::NoMember(why) => self.proposer.raft.told_removed(from.0, why),
            _ => debug!(replica = %from, "unexpected message between replicas"),
        }
    }
}

/// Whom to dial, and where, after so many looks without a leader. Who is dialed already stays so: its link may be the only one.
fn to_dial(
    mut others: BTreeMap<ReplicaId, Place>,
    config: &ReplicaConfig,
    alone: u32,
    dialed: impl Fn(&ReplicaId) -> bool,
) -> BTreeMap<ReplicaId, Place> {
    let round = alone / ALONE_LOOKS;
    others.retain(|id, _| *id < config.me || round > 0 || dialed(id));
    if round > 0 && round.is_multiple_of(2) {
        others.iter_mut().for_each(|(id, place)| place.addr = config.peer(*id).cloned().or(place.addr.take()));
    }
    others
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use clap::Parser;

    use super::*;
    use crate::cli::Flags;

    #[test]
    fn who_is_alone_dials_everybody_by_the_log_and_by_the_command_line_in_turn() {
        let peers = "1=10.0.0.1:7,2=10.0.0.2:7,3=10.0.0.3:7";
        let fixed = "coordinator --id 2 --name c-2 --listen 10.0.0.2:7 --dir d --certs c --cluster x --model m --peers";
        let config = ReplicaConfig::new(Flags::try_parse_from(fixed.split(' ').chain([peers])).unwrap()).unwrap();
        let logged = |id: u8| Place { name: format!("c-{id}"), addr: Some(SocketAddr::from(([10, 9, 9, id], 7)).into()) };
        let dials = |alone, dialed: &[u64]| {
            let others = [1_u8, 3].map(|id| (ReplicaId(id.into()), logged(id)));
            let wanted = to_dial(others.into(), &config, alone, |id| dialed.contains(&id.0));
            wanted.into_values().filter_map(|place| Some(place.addr?.to_string())).collect::<Vec<_>>()
        };
        let (by_log, by_line) = (["10.9.9.1:7", "10.9.9.3:7"], ["10.0.0.1:7", "10.0.0.3:7"]);
        assert_eq!(dials(0, &[]), by_log[..1]);
        assert_eq!(dials(0, &[3]), by_log, "what it dialed while it was alone");
        for (round, places) in [(1, by_log), (2, by_line), (3, by_log), (4, by_line)] {
            assert_eq!(dials(round * ALONE_LOOKS, &[]), places, "round {round}");
        }
    }
}
