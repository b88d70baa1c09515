//! Elections, commits and the loss of leaders; `history` has the faults.

use super::*;

#[tokio::test]
async fn the_leader_commits_and_the_others_name_it() {
    let cluster = Cluster::start();
    let leader = cluster.leader_of(&[1, 2, 3]).await;
    let leader_id = leader.status().id;
    for handle in cluster.running().iter().filter(|h| h.status().id != leader_id) {
        let refused = handle.propose(b"x".to_vec()).await;
        assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(leader_id) }));
    }
    let bytes = COMMAND_BYTES_MAX + 1;
    assert_eq!(leader.propose(vec![0; bytes]).await, Err(ProposeError::TooLarge { bytes }));
    let acknowledged = cluster.commit_many(0..50).await;
    cluster.agree_on(&acknowledged).await;
    assert!(leader.status().committed >= 50 && leader.status().failure.is_none());
}

#[tokio::test]
async fn a_stopped_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::start();
    let mut acknowledged = cluster.commit_many(0..20).await;
    let old = cluster.leader_of(&[1, 2, 3]).await;
    let old_id = old.status().id;
    cluster.crash(old_id).await;
    assert_eq!(old.status().role, Role::Stopped);
    assert_eq!(old.propose(b"x".to_vec()).await, Err(ProposeError::Stopped));
    acknowledged.extend(cluster.commit_many(20..40).await);
    let rest: Vec<u64> = (1..=REPLICAS).filter(|id| *id != old_id).collect();
    assert!(cluster.leader_of(&rest).await.status().term > old.status().term);
    cluster.restart(old_id);
    acknowledged.extend(cluster.commit_many(40..60).await);
    cluster.agree_on(&acknowledged).await;
}

#[tokio::test]
async fn a_leader_that_is_cut_off_loses_what_waits_and_rejoins() {
    let cluster = Cluster::start();
    let mut acknowledged = cluster.commit_many(0..5).await;
    let old = cluster.leader_of(&[1, 2, 3]).await;
    let old_id = old.status().id;
    cluster.cut(&[old_id]);
    // CheckQuorum deposes it, so the proposal does not wait for ever.
    assert_eq!(old.propose(b"never".to_vec()).await, Err(ProposeError::Lost));
    acknowledged.push((cluster.commit(b"by the majority").await, b"by the majority".to_vec()));
    cluster.cut(&[]);
    cluster.agree_on(&acknowledged).await;
    assert!(!cluster.journal(old_id).iter().any(|(_, c)| c == b"never"));
}

#[tokio::test]
async fn a_log_longer_than_a_message_is_sent_in_pieces() {
    let mut cluster = Cluster::start();
    let late = cluster.leader_of(&[1, 2, 3]).await.status().id % REPLICAS + 1;
    cluster.crash(late).await;
    let mut acknowledged = Vec::new();
    for i in 0..12u8 {
        let command = vec![i; COMMAND_BYTES_MAX - 7];
        acknowledged.push((cluster.commit(&command).await, command));
    }
    cluster.restart(late);
    cluster.agree_on(&acknowledged).await;
}
