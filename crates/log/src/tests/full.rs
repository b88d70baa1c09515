//! Disks that are full, and disks that fail.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use raft::eraftpb::{Entry, Message, MessageType};

use super::ship::Follower;
use super::*;
use crate::message::encode;

/// As many bytes as make any log ask for room.
fn bulky(n: u32) -> Vec<u8> {
    vec![n as u8; 200_000]
}

/// Commits more than the full disk of a replica takes: what was committed, and the replica.
async fn outgrow(cluster: &Cluster, id: u64) -> (Vec<(u64, Vec<u8>)>, RaftHandle) {
    cluster.disk(id).fill(0);
    let mut acknowledged = Vec::new();
    for i in 0..8 {
        acknowledged.push((cluster.commit(&bulky(i)).await, bulky(i)));
    }
    (acknowledged, cluster.handle(id))
}

#[tokio::test]
async fn a_follower_with_a_full_disk_lags_and_catches_up() {
    let cluster = Cluster::start();
    let before = cluster.commit_many(0..3).await;
    let late = cluster.leader_of(&[1, 2, 3]).await.status().id % REPLICAS + 1;
    cluster.agree_on(&before).await;
    let (acknowledged, handle) = outgrow(&cluster, late).await;
    until("the disk is seen to be full", || handle.status().disk_full.then_some(())).await;
    until("it follows all the same", || handle.status().leader).await;
    let status = handle.status();
    assert!(status.applied < acknowledged[7].0 && status.failure.is_none(), "{status:?}");
    let journal = cluster.journal(late);
    assert!(before.iter().all(|item| journal.contains(item)), "and answers for what it has applied");
    cluster.disk(late).free();
    cluster.agree_on(&[before, acknowledged].concat()).await;
    assert!(!handle.status().disk_full);
}

/// The leader repeats its probe after every heartbeat, on the link that also carries the follower's answers to queries.
#[tokio::test]
async fn a_follower_with_a_full_disk_is_not_sent_its_backlog_again_and_again() {
    let cluster = Cluster::start();
    let late = cluster.leader().await.status().id % REPLICAS + 1;
    cluster.disk(late).fill(0);
    let mut acknowledged = Vec::new();
    for i in 0..400 {
        let command = vec![i as u8; 4000];
        acknowledged.push((cluster.commit(&command).await, command));
    }
    assert!(cluster.handle(late).status().disk_full);

    *cluster.faults.tapped.lock().unwrap() = Some(Vec::new());
    pause(1000).await;
    let sizes = Vec::from_iter(cluster.faults.tapped.lock().unwrap().take().unwrap().iter().map(Vec::len));
    let probes = Vec::from_iter(sizes.into_iter().filter(|bytes| *bytes > 4000));
    assert!(probes.len() > 1 && probes.iter().all(|bytes| *bytes < 20_000), "{probes:?}");

    cluster.disk(late).free();
    cluster.agree_on(&acknowledged).await;
}

#[tokio::test]
async fn a_leader_with_a_full_disk_hands_over() {
    let cluster = Cluster::start();
    cluster.commit(b"x").await;
    let old = cluster.leader_of(&[1, 2, 3]).await.status().id;
    let (acknowledged, handle) = outgrow(&cluster, old).await;
    until("another leads", || (handle.status().role != Role::Leader && handle.status().leader.is_some()).then_some(())).await;
    assert_eq!(handle.status().failure, None);
    cluster.disk(old).free();
    cluster.agree_on(&acknowledged).await;
}

fn with_reserve(reserve_bytes: u64) -> RaftConfig {
    RaftConfig { reserve_bytes, ..test_config(1, vec![1], "/d".into()) }
}

/// Commands until one is refused: those that were committed, and the refusal.
async fn fill_up(handle: &RaftHandle) -> (Vec<Vec<u8>>, ProposeError) {
    let mut kept = Vec::new();
    for i in 0..40 {
        match handle.propose(bulky(i)).await {
            Ok(_) => kept.push(bulky(i)),
            Err(error) => return (kept, error),
        }
    }
    panic!("the disk was not full");
}

async fn commits_again(handle: &RaftHandle) {
    let deadline = Instant::now() + DEADLINE;
    while let Err(error) = handle.propose(b"after".to_vec()).await {
        assert!(error == ProposeError::DiskFull && Instant::now() < deadline, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_single_replica_with_a_full_disk_says_so_and_recovers() {
    // A bulky command fits a reserve of 1 MiB: it is kept, and the next refused. It does not fit 64 KiB: raft stands still with it.
    for (reserve, refusal) in [(1 << 20, ProposeError::DiskFull), (1 << 16, ProposeError::Lost)] {
        let disk = SimDisk::default();
        let (handle, journal) = alone(disk.clone(), with_reserve(reserve)).await;
        put(&handle, b"first").await;
        disk.fill(0);
        let (kept, error) = fill_up(&handle).await;
        assert_eq!(error, refusal);
        assert_eq!(handle.propose(b"no".to_vec()).await, Err(ProposeError::DiskFull));
        let reads = handle.read_index().await;
        assert_eq!(reads.is_ok(), error == ProposeError::DiskFull, "{reads:?}");
        let status = handle.status();
        assert!(status.disk_full && status.failure.is_none(), "{status:?}");
        if error == ProposeError::Lost {
            let change = handle.change(Change::AddLearner(2), status.members_index, Vec::new()).await;
            assert_eq!(change, Err(ProposeError::DiskFull));
        }
        assert_eq!(journal.0.lock().unwrap()[0].1, b"first", "it answers for what it has applied");
        disk.free();
        commits_again(&handle).await;
        stop(&handle).await;
        disk.crash(&mut |n| n / 2);
        let (handle, journal) = alone(disk.clone(), with_reserve(reserve)).await;
        put(&handle, b"last").await;
        let journal: Vec<Vec<u8>> = journal.0.lock().unwrap().iter().map(|(_, command)| command.clone()).collect();
        assert!(kept.iter().all(|command| journal.contains(command)), "what was acknowledged is there");
        handle.shutdown();
    }
}

#[test]
fn a_read_does_not_wait_until_there_is_room() {
    let mut follower = Follower::new(0);
    let handle = follower.replica.handle().clone();
    let (mut read, mut context) = (pin!(handle.read_index()), Context::from_waker(Waker::noop()));
    assert!(read.as_mut().poll(&mut context).is_pending());
    let mut append = Message { from: 2, to: 1, term: 5, index: 1, log_term: 1, ..Default::default() };
    append.set_msg_type(MessageType::MsgAppend);
    let entry = |index| Entry { index, term: 5, data: vec![0; COMMAND_BYTES_MAX].into(), ..Default::default() };
    append.set_entries(vec![entry(2), entry(3)].into());
    follower.disk.fill_for(5);
    follower.says_to(&encode(&append));
    // The leader has not answered, and no time has passed.
    assert_eq!(read.as_mut().poll(&mut context), Poll::Ready(Err(ProposeError::Dropped)));
}

#[tokio::test]
async fn a_failed_sync_stops_the_replica_and_loses_nothing_acknowledged() {
    let disk = SimDisk::default();
    let (handle, _) = alone(disk.clone(), with_reserve(1 << 20)).await;
    put(&handle, b"kept").await;
    disk.fail_next_sync();
    assert_eq!(handle.propose(b"unknown".to_vec()).await, Err(ProposeError::Stopped));
    handle.stopped().await;
    let failure = handle.status().failure;
    assert!(matches!(&failure, Some(RaftFailure::Disk(text)) if text.contains("sync")), "{failure:?}");
    disk.crash(&mut |_| 0);
    let (handle, journal) = alone(disk.clone(), with_reserve(1 << 20)).await;
    put(&handle, b"after").await;
    let journal: Vec<Vec<u8>> = journal.0.lock().unwrap().iter().map(|(_, command)| command.clone()).collect();
    assert_eq!(journal, [b"kept".to_vec(), b"after".to_vec()]);
}

#[tokio::test]
async fn a_compaction_without_room_waits_and_the_log_lives() {
    let disk = SimDisk::default();
    let log = LogLimits { entries_max: 10, bytes_max: 1 << 30, entries_kept: 2 };
    let (handle, _) = alone(disk.clone(), RaftConfig { log, ..test_config(1, vec![1], "/d".into()) }).await;
    // Room for the log's next step of zeros, not for the journal as a snapshot.
    put(&handle, &[1; 1 << 19]).await;
    disk.fill(1 << 18);
    for i in 0..30u8 {
        put(&handle, &[i]).await;
    }
    assert_eq!((handle.status().snapshot_index, handle.status().failure), (0, None));
    disk.free();
    until("compacted", || (handle.status().snapshot_index > 0).then_some(())).await;
    until("no file is left over", || disk.names().iter().all(|name| !name.ends_with(".tmp")).then_some(())).await;
    handle.shutdown();
}
