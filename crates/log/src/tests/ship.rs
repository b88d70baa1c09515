//! Snapshots in chunks: over a network that loses them, from a leader that goes on leading, and from peers that lie.

use raft::eraftpb::{Message, MessageType};

use super::*;
use crate::message::encode;
use crate::snapshot::Meta;
use crate::wal::LogPoint;

const SMALL_LOG: LogLimits = LogLimits { entries_max: 20, bytes_max: 1 << 30, entries_kept: 2 };

fn command(i: u8) -> Vec<u8> {
    (0..400_000u32).map(|n| (n as u8) ^ i).collect()
}

/// A cluster with a replica that needs a snapshot of some 20 chunks; gives the replica's id.
async fn one_behind() -> (Cluster, u64, Vec<(u64, Vec<u8>)>) {
    let cluster = Cluster::found(&[1, 2, 3], SMALL_LOG);
    let late = cluster.leader_of(&[1, 2, 3]).await.status().id % REPLICAS + 1;
    cluster.crash(late).await;
    let mut acknowledged = Vec::new();
    for i in 0..12 {
        acknowledged.push((cluster.commit(&command(i)).await, command(i)));
    }
    acknowledged.extend(cluster.commit_many(0..40).await);
    cluster.compacted(13).await;
    (cluster, late, acknowledged)
}

#[tokio::test]
async fn a_snapshot_of_many_chunks_arrives_and_the_leader_stays() {
    let (mut cluster, late, mut acknowledged) = one_behind().await;
    let rest: Vec<u64> = (1..=REPLICAS).filter(|id| *id != late).collect();
    let leader = cluster.leader_of(&rest).await.status();
    cluster.restart(late);
    acknowledged.extend(cluster.commit_many(100..120).await);
    until("the snapshot is installed", || (cluster.handle(late).status().snapshot_index > 13).then_some(())).await;
    cluster.agree_on(&acknowledged).await;
    let now = cluster.handle(leader.id).status();
    assert_eq!((now.role, now.term), (Role::Leader, leader.term));
    let names = cluster.disk(late).names();
    assert!(!names.iter().any(|name| name.starts_with("inbound")), "{names:?}");
    // What came by snapshot is also what a restart finds.
    cluster.crash(late).await;
    cluster.restart(late);
    cluster.agree_on(&acknowledged).await;
}

#[tokio::test]
async fn lost_chunks_are_sent_again_and_a_receiver_that_restarts_begins_anew() {
    let (mut cluster, late, acknowledged) = one_behind().await;
    cluster.faults.lose_one_in.store(6, Ordering::Relaxed);
    cluster.restart(late);
    until("a chunk arrives", || cluster.disk(late).names().into_iter().find(|name| name.starts_with("inbound"))).await;
    cluster.crash(late).await;
    cluster.restart(late);
    until("the snapshot is installed", || (cluster.handle(late).status().snapshot_index > 13).then_some(())).await;
    cluster.faults.lose_one_in.store(0, Ordering::Relaxed);
    cluster.agree_on(&acknowledged).await;
}

fn put_all(kind: u8, fields: &[u64], bytes: Option<&[u8]>) -> Vec<u8> {
    let mut frame = b"MRSHIP\0\x01".to_vec();
    frame.push(kind);
    fields.iter().for_each(|field| put_u64(&mut frame, *field));
    bytes.into_iter().for_each(|bytes| put_bytes(&mut frame, bytes));
    frame
}

/// The frame with which `from` says which snapshot it has for `to`.
fn snapshot(from: u64, to: u64, term: u64) -> Vec<u8> {
    let mut message = Message { from, to, term, ..Default::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    let members = Members { voters: vec![1, 2, 3], ..Members::default() };
    message.set_snapshot(Meta { at: LogPoint { index: 1 << 30, term }, members }.snapshot());
    encode(&message)
}

/// A follower of replica 2 in term 5, in virtual time.
pub(super) struct Follower {
    pub disk: SimDisk,
    pub replica: Stepped<Journal>,
    now: Instant,
}

impl Follower {
    pub fn new(reserve_bytes: u64) -> Self {
        let (disk, now) = (SimDisk::default(), Instant::now());
        let config = RaftConfig { reserve_bytes, ..test_config(1, vec![1, 2, 3], "/d".into()) };
        let replica = Stepped::open(Arc::new(disk.clone()), config, Journal::default(), now, 1).unwrap();
        let mut follower = Self { disk, replica, now };
        let mut heartbeat = Message { from: 2, to: 1, term: 5, ..Default::default() };
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        follower.says_to(&encode(&heartbeat));
        follower
    }

    /// What it answers about a shipment: kind and offset.
    pub(crate) fn says_to(&mut self, frame: &[u8]) -> Vec<(u64, u64)> {
        self.replica.handle().step(2, frame);
        self.replica.step(self.now).unwrap();
        let frames = std::iter::from_fn(|| self.replica.next_frame()).map(|(_, frame)| frame);
        let answer = |frame: Vec<u8>| {
            let mut fields = Reader(frame.strip_prefix(b"MRSHIP\0\x01\x03")?);
            fields.u64()?;
            Some((fields.u64()?, fields.u64()?))
        };
        frames.filter_map(answer).collect()
    }
}

const HERE: u64 = 0;
const TAKEN: u64 = 1;

#[test]
fn a_follower_says_that_all_is_there_before_it_looks_at_it() {
    let mut follower = Follower::new(1 << 20);
    let state = b"journal";
    let begin = put_all(1, &[7, state.len() as u64, u64::from(crc32fast::hash(state))], Some(&snapshot(2, 1, 5)));
    assert_eq!(follower.says_to(&begin), [(HERE, 0)]);
    assert_eq!(follower.says_to(&put_all(2, &[7, 0], Some(state))), [(HERE, 7), (TAKEN, 0)]);
}

#[test]
fn a_follower_without_room_lets_the_leader_wait() {
    let mut follower = Follower::new(1 << 20);
    let begin = put_all(1, &[7, 100, 0], Some(&snapshot(2, 1, 5)));
    follower.replica.driver.room.full = true;
    follower.replica.driver.publish();
    assert!(follower.says_to(&begin).is_empty());
    follower.replica.driver.room.full = false;
    follower.replica.driver.publish();
    assert_eq!(follower.says_to(&begin), [(HERE, 0)]);
    follower.disk.fill(0);
    assert!(follower.says_to(&put_all(2, &[7, 0], Some(b"data"))).is_empty(), "nobody knew that it is full");
    assert!(follower.says_to(&begin).is_empty());
    follower.disk.fill(0);
    follower.now += Duration::from_secs(10);
    assert!(follower.says_to(&begin).is_empty());
    assert!(!follower.disk.names().iter().any(|name| name.starts_with("inbound")), "what cannot be written leaves nothing behind");
    follower.disk.free();
    follower.now += Duration::from_secs(10);
    assert_eq!(follower.says_to(&begin), [(HERE, 0)]);
}

#[tokio::test]
async fn snapshots_of_liars_leave_nothing_behind() {
    let cluster = Cluster::start();
    cluster.commit_many(0..5).await;
    let leader = cluster.leader_of(&[1, 2, 3]).await.status();
    let victim = cluster.handle(leader.id % REPLICAS + 1);
    let (me, other) = (victim.status().id, (1..=REPLICAS).find(|id| *id != leader.id && *id != victim.status().id).unwrap());
    let (of_leader, of_other) = (snapshot(leader.id, me, leader.term), snapshot(other, me, leader.term));
    let junk = b"no state of this machine";
    let frames = [
        (other, put_all(1, &[1, 100, 0], Some(&of_other))),           // a follower
        (other, put_all(1, &[2, 100, 0], Some(&of_leader))),          // in the leader's name
        (leader.id, put_all(1, &[3, u64::MAX, 0], Some(&of_leader))), // larger than any
        (leader.id, put_all(1, &[4, 100, 0], Some(b"no message"))),
        (leader.id, put_all(2, &[5, 0], Some(junk))), // of nothing that was begun
        (leader.id, put_all(9, &[6, 0], None)),
        (leader.id, put_all(1, &[7, junk.len() as u64, 0], Some(&of_leader))),
        (leader.id, put_all(2, &[7, 0], Some(junk))), // whole, with a wrong checksum
        (leader.id, put_all(1, &[8, junk.len() as u64, u64::from(crc32fast::hash(junk))], Some(&of_leader))),
        (leader.id, put_all(2, &[8, 0], Some(junk))), // whole, and no state
        (leader.id, put_all(1, &[9, 10, 0], Some(&of_leader))),
        (leader.id, put_all(2, &[9, 0], Some(junk))), // longer than announced
    ];
    let before = victim.status().frames_refused;
    for (from, frame) in &frames {
        victim.step(*from, frame);
    }
    for id in 100..140 {
        victim.step(leader.id, &put_all(1, &[id, 1 << 20, 0], Some(&of_leader)));
    }
    until("the lies are refused", || {
        let now = victim.status();
        // Those of a former leader are not counted.
        (now.frames_refused >= before + 6 || now.term > leader.term).then_some(())
    })
    .await;
    cluster.agree_on(&[]).await;
    let status = victim.status();
    assert_eq!((status.failure, status.snapshot_index), (None, 0));
    let inbound: Vec<String> = cluster.disk(me).names().into_iter().filter(|name| name.starts_with("inbound")).collect();
    assert!(inbound.len() <= 1, "one shipment at a time: {inbound:?}");
}

/// A machine whose state takes as long to write down as the test likes.
#[derive(Clone)]
struct Slow(Arc<(Mutex<bool>, std::sync::Condvar)>);

impl StateMachine for Slow {
    type State = Self;

    fn apply(&mut self, index: u64, _: &[u8]) -> Result<Vec<u8>, EntryError> {
        Ok(index.to_le_bytes().to_vec())
    }

    fn view(&self) -> Self {
        self.clone()
    }

    fn encode(state: &Self) -> Vec<u8> {
        let (open, changed) = &*state.0;
        drop(changed.wait_while(open.lock().unwrap(), |open| !*open).unwrap());
        b"slow".to_vec()
    }

    fn decode(_: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(Arc::default()))
    }

    fn install(&mut self, _: Self) {}
}

#[tokio::test]
async fn the_log_goes_on_while_a_snapshot_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let config = RaftConfig { log: SMALL_LOG, ..test_config(1, vec![1], dir.path().into()) };
    let slow = Slow(Arc::default());
    let handle = start(config.clone(), slow.clone(), mpsc::channel(1).0).unwrap();
    leads(&handle).await;
    for _ in 0..100 {
        put(&handle, &[1; 50]).await;
    }
    assert_eq!(handle.status().snapshot_index, 0, "the snapshot is not written yet");
    *slow.0.0.lock().unwrap() = true;
    slow.0.1.notify_all();
    until("compacted", || (handle.status().snapshot_index > 0).then_some(())).await;
    let last = put(&handle, &[2; 50]).await;
    stop(&handle).await;
    let handle = start(config, Slow(Arc::default()), mpsc::channel(1).0).unwrap();
    leads(&handle).await;
    assert!(put(&handle, &[]).await > last, "what was appended while segments changed is there");
    handle.shutdown();
}
