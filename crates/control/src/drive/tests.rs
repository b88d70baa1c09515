//! Orders of events that the simulators meet only by chance: a follower that lags, and a log that does not answer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{ClusterVersion, Entry, Eviction, ReplicaInfo};
use millrace_types::ids::{Epoch, NodeId, ReplicaId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Delta, Evict, Frame, Hello, Join, LinkPurpose, Load, ModelIdentity, NodeReport, Role};
use parking_lot::Mutex;

use super::*;
use crate::decisions::Decisions;
use crate::deltas::{FOLD_WAIT, RETRY_PAUSE, Report, Reported};
use crate::gateway::Gateway;
use crate::models::Models;
use crate::routing::Routing;

const SECOND: Duration = Duration::from_secs(1);
const NEW_KEY: NewTenantKey = || TenantKey([7; 32]);

struct Replica {
    now: Instant,
    gateway: Gateway,
    links: NodeLinks,
    sent: Arc<Mutex<Vec<Frame>>>,
}

fn join(name: &str) -> Join {
    let layout =
        KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
    let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
    Join { name: name.into(), role: Role::Decode, address: "127.0.0.1:9".into(), instance: 1, pid: 1, model, slots: 4 }
}

fn proposal(link: &mut NodeLink) -> Entry {
    let Some(LinkOutput::Propose(command)) = link.poll_output() else { panic!("nothing is proposed") };
    Entry::Command(command)
}

impl Replica {
    fn new() -> Self {
        let now = Instant::now();
        let (models, routing) = (Models::single(join("").model), Routing::new(now, Decisions::default()));
        let gateway = Gateway::serving(ReplicaId(1), models, Arc::default(), Arc::default(), routing);
        let replica = Self { now, links: NodeLinks::new(gateway.clone(), NEW_KEY), gateway, sent: Arc::default() };
        replica.apply(&Entry::RaiseVersion { to: ClusterVersion::CURRENT.number() });
        replica
    }

    fn apply(&self, entry: &Entry) -> Answer {
        let mut cluster = self.gateway.cluster.write();
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, entry)
    }

    /// What the leader answers while this replica has not applied the entry.
    fn leaders_answer(&self, entry: &Entry) -> Answer {
        let mut cluster = self.gateway.cluster.read().clone();
        cluster.apply_entry(cluster.applied() + 1, entry)
    }

    /// A link on which a node has asked to join.
    fn joining(&self, name: &str) -> NodeLink {
        let hello = Hello {
            cluster: "c".into(),
            name: name.into(),
            instance: 1,
            node: NodeId(0),
            epoch: Epoch(0),
            model: None,
            purpose: LinkPurpose::Main,
        };
        let sent = self.sent.clone();
        let outbox = Arc::new(move |frame| {
            sent.lock().push(frame);
            true
        });
        let mut link = self.links.accept(self.now, &hello, Role::Decode, outbox);
        link.feed(self.now, LinkInput::Frame(Frame::Join(join(name))));
        link
    }

    fn joined(&self, name: &str) -> (NodeLink, NodeId, Epoch) {
        let mut link = self.joining(name);
        while link.member().is_none() {
            let answer = self.apply(&proposal(&mut link));
            link.feed(self.now, LinkInput::Proposed(Ok(answer)));
        }
        let (node, epoch) = link.member().unwrap();
        (link, node, epoch)
    }

    fn take_sent(&self) -> Vec<Frame> {
        std::mem::take(&mut self.sent.lock())
    }
}

#[test]
fn a_follower_sends_the_storage_policy_before_it_answers_a_join() {
    let replica = Replica::new();
    replica.apply(&Entry::Evicted(Eviction::new(Evict::All, None, Vec::new())));
    let mut link = replica.joining("d");
    let tenant = proposal(&mut link);
    assert!(matches!(tenant, Entry::Command(Command::PutTenant { .. })));
    link.feed(replica.now, LinkInput::Proposed(Ok(replica.apply(&tenant))));
    let entry = proposal(&mut link);
    link.feed(replica.now, LinkInput::Proposed(Ok(replica.leaders_answer(&entry))));
    assert_eq!((replica.take_sent(), link.member()), (vec![], None));
    replica.apply(&entry);
    link.feed(link.deadline(), LinkInput::Tick);
    let sent = replica.take_sent();
    let [Frame::StoragePolicy(policy), Frame::Joined { node, epoch }] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!((policy.evictions.len(), link.member()), (1, Some((*node, *epoch))));
}

#[test]
fn a_node_is_indexing_until_this_replica_has_its_blocks_or_a_second_has_passed() {
    for is_applied in [true, false] {
        let replica = Replica::new();
        let (mut link, node, epoch) = replica.joined("d");
        [Frame::Indexing, Frame::Indexed(epoch, 1)].into_iter().for_each(|frame| link.feed(replica.now, LinkInput::Frame(frame)));
        link.feed(replica.now + SECOND / 2, LinkInput::Tick);
        assert!(replica.gateway.nodes.is_indexing("d", epoch));
        if is_applied {
            replica.apply(&Entry::Command(Command::Deltas(vec![Delta { node, epoch, base_seq: 0, seq: 1, ops: Vec::new() }])));
        }
        link.feed(if is_applied { link.deadline() } else { replica.now + SECOND }, LinkInput::Tick);
        assert!(!replica.gateway.nodes.is_indexing("d", epoch));
    }
}

#[test]
fn joins_are_bounded_for_each_link_and_for_the_replica() {
    let replica = Replica::new();
    let mut links: Vec<_> = (0..64).map(|number| replica.joining(&format!("d{number}"))).collect();
    links.iter_mut().for_each(|link| _ = proposal(link));
    links[0].feed(replica.now, LinkInput::Frame(Frame::Join(join("d0"))));
    assert!(links[0].poll_output().is_none() && replica.joining("late").poll_output().is_none());
    assert_eq!(replica.take_sent(), [Frame::NotNow("too many joins at a time".into())]);
    links[0].feed(replica.now, LinkInput::Proposed(Err("no leader".into())));
    assert_eq!(replica.take_sent(), [Frame::NotNow("no leader".into())]);
    proposal(&mut replica.joining("late"));
}

#[test]
fn a_node_that_speaks_for_another_loses_its_link() {
    let replica = Replica::new();
    let ((mut link, ..), (_other, node, epoch)) = (replica.joined("d"), replica.joined("other"));
    for message in [Frame::NodeReport(NodeReport::new((node, epoch), Role::Decode, Load::default())), Frame::Leave { node, epoch }]
    {
        link.feed(replica.now, LinkInput::Frame(message));
        assert!(matches!((link.poll_output(), link.poll_output()), (Some(LinkOutput::Close(_)), None)));
    }
}

#[test]
fn duties_propose_one_entry_at_a_time_and_start_again_after_a_failure() {
    let replica = Replica::new();
    let info = ReplicaInfo { http_address: "h".into(), pid: 1, instance: 1 };
    let mut duties = Duties::new(replica.now, replica.gateway.clone(), DutiesSetup::new(info, NEW_KEY));
    let tick = || DutiesInput::Tick(LogStatus { is_leader: true, has_leader: true, ..LogStatus::default() });
    duties.feed(replica.now, tick());
    assert!(duties.poll_output().is_some());
    duties.feed(duties.deadline(), tick());
    duties.feed(duties.deadline(), DutiesInput::Proposed(Err("no quorum".into())));
    assert_eq!(duties.poll_output(), None);
    let (now, mut commands) = (duties.deadline(), Vec::new());
    duties.feed(now, tick());
    while let Some(DutiesOutput::Propose(entry)) = duties.poll_output() {
        duties.feed(now, DutiesInput::Proposed(Ok(replica.apply(&entry))));
        commands.extend(if let Entry::Command(command) = entry { Some(command) } else { None });
    }
    assert!(matches!(commands[..], [Command::PutTenant { .. }, Command::Renew { .. }, Command::Announce { .. }]), "{commands:?}");
}

#[test]
fn a_batch_of_reports_is_proposed_again_before_later_ones() {
    let (now, mut reports) = (Instant::now(), CacheReports::new(Arc::default()));
    let delta = |seq| Delta { node: NodeId(1), epoch: Epoch(1), base_seq: seq - 1, seq, ops: Vec::new() };
    let report = |seq| ReportsInput::Report(Reported { report: Report::Delta(delta(seq)), reply: Arc::new(|_| true) });
    [1, 2].into_iter().for_each(|seq| reports.feed(now, report(seq)));
    assert_eq!((reports.poll_output(), reports.deadline()), (None, Some(now + FOLD_WAIT)));
    reports.feed(now + FOLD_WAIT, ReportsInput::Tick);
    let first = Some(Command::Deltas(vec![delta(1), delta(2)]));
    assert_eq!(reports.poll_output(), first);
    reports.feed(now + SECOND, report(3));
    reports.feed(now + SECOND, ReportsInput::Proposed(Err("no quorum".into())));
    reports.feed(now + SECOND + RETRY_PAUSE, ReportsInput::Tick);
    assert_eq!(reports.poll_output(), first);
    reports.feed(now + SECOND * 2, ReportsInput::Proposed(Ok(Answer::Done)));
    assert_eq!(reports.poll_output(), Some(Command::Deltas(vec![delta(3)])));
}
