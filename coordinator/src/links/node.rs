//! The task of one node's link. What the node's frames mean is in [`NodeLink`].

use std::sync::Arc;
use std::time::Instant;

use millrace_cluster::cluster::{Command, Entry};
use millrace_control::drive::{LinkInput, LinkOutput, NodeLink};
use millrace_net::link::{Link, LinkReceiver};
use millrace_types::message::Frame;
use tokio::sync::mpsc;
use tokio::time::sleep_until;
use tracing::{debug, info, warn};

use super::{Links, outbox};

/// A node's link, while it is served.
struct Served {
    links: Arc<Links>,
    link: Link,
    machine: NodeLink,
    /// The link's count of acknowledgements at the last ping.
    acknowledged: u64,
    /// Takes the answer that the machine waits for. It waits for one at a time.
    answers: mpsc::Sender<LinkInput>,
}

impl Links {
    pub(super) async fn serve_node(self: Arc<Self>, link: Link, mut receiver: LinkReceiver) {
        self.dispatcher.backlog().watch(link.clone());
        let machine = self.nodes.accept(Instant::now(), link.hello(), link.peer().role, outbox(&link));
        let (answers, mut answered) = mpsc::channel(1);
        let mut served = Served { links: self, link, machine, acknowledged: 0, answers };
        if let Some(replicas) = served.links.proposer.roster.told() {
            served.send(Frame::Replicas(replicas));
        }
        // One timer for all frames: most leave the deadline as it is.
        let mut timer = std::pin::pin!(sleep_until(served.machine.deadline().into()));
        loop {
            while let Some(output) = served.machine.poll_output() {
                served.act(output);
            }
            if timer.deadline() != served.machine.deadline().into() {
                timer.as_mut().reset(served.machine.deadline().into());
            }
            let input = tokio::select! {
                frame = receiver.receive() => match frame {
                    Some(Frame::Probed(report)) => {
                        served.links.admin.probed(&served.link.peer().name, report);
                        continue;
                    }
                    Some(frame) => LinkInput::Frame(frame),
                    None => break,
                },
                Some(answer) = answered.recv() => answer,
                () = &mut timer => LinkInput::Tick,
            };
            served.machine.feed(Instant::now(), input);
        }
        served.machine.close();
        info!(node = served.link.peer().name, closed = ?served.link.is_closed(), "node disconnected");
        // The machine outlives its proposal, so that a node cannot pass the limit on joins by connecting again.
        drop(served.answers);
        answered.recv().await;
    }
}

impl Served {
    fn act(&mut self, output: LinkOutput) {
        let (links, node) = (&self.links, &self.link.peer().name);
        match output {
            LinkOutput::Event(from, event) => links.dispatcher.deliver(from, event),
            LinkOutput::Transferred(stats) => links.dispatcher.count_transfer(&stats, self.machine.transport_to(&stats.node)),
            LinkOutput::Losses(process, report) => links.dispatcher.journal().cache.lost(process, &report),
            LinkOutput::Report(reported) => {
                if links.reports.try_send(reported).is_err() {
                    debug!(node, "cache changes are dropped: too many wait");
                }
            }
            LinkOutput::OrderResult(report) => links.proposer.nodes.orders.reported(report),
            LinkOutput::ImageRequest(asked) => self.send(Frame::ImagePiece(asked, links.dispatcher.image_files().piece(&asked))),
            LinkOutput::Ping => self.ping(),
            LinkOutput::Propose(command) => self.propose(command),
            LinkOutput::ProposeDeparture(command) => self.propose_departure(command),
            LinkOutput::AskReplicas(offer) => {
                let admin = links.admin.clone();
                self.answer_later(async move { LinkInput::ReplicasAccept(admin.others_accept(&offer).await) });
            }
            LinkOutput::Refused { reason, retry } => {
                if links.admin.refused(node, &reason) {
                    info!(node, reason, retry, "node refused");
                }
            }
            LinkOutput::Close(reason) => self.link.close(reason),
        }
    }

    /// A link that takes no more frames ends by itself.
    fn send(&self, frame: Frame) {
        let _ = self.link.send_frame(&frame);
    }

    fn ping(&mut self) {
        let count = self.link.acknowledgements();
        if count > std::mem::replace(&mut self.acknowledged, count) {
            self.machine.feed(Instant::now(), LinkInput::Acknowledged);
        }
        self.send(Frame::Ping);
    }

    fn propose(&self, command: Command) {
        let proposer = self.links.proposer.clone();
        self.answer_later(async move { LinkInput::Proposed(proposer.propose_entry(Entry::Command(command)).await) });
    }

    fn answer_later(&self, answer: impl Future<Output = LinkInput> + Send + 'static) {
        let answers = self.answers.clone();
        tokio::spawn(async move { answers.send(answer.await).await.is_ok() });
    }

    fn propose_departure(&self, command: Command) {
        let Ok(permit) = self.links.answering.clone().try_acquire_owned() else { return };
        let (proposer, node) = (self.links.proposer.clone(), self.link.peer().name.clone());
        tokio::spawn(async move {
            match proposer.propose(&command).await {
                Ok(_) => info!(node, ?command, "a node is being stopped"),
                Err(error) => warn!(node, ?command, %error, "a node's departure was not committed"),
            }
            drop(permit);
        });
    }
}
