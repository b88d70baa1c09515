//! The way of a command into the log from any replica: proposed here by the leader, passed to the leader by a follower.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{self, Answer, Command, Entry};
use millrace_control::drive::Proposed;
use millrace_control::join;
use millrace_types::ids::ReplicaId;

use crate::nodes::Nodes;
use crate::replicas::{CallError, Replicas};
use crate::revocation;
use crate::roster::Roster;
use crate::state::SharedCluster;
use millrace_log::{ProposeError, RaftHandle};

/// How long a command may take to be applied.
pub(crate) const COMMIT_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a follower waits for the leader's answer: a little longer.
pub(crate) const FORWARD_WAIT_MAX: Duration = Duration::from_secs(4);
/// How long an operator's change waits for a leader, and how often it tries meanwhile.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(3);
const LEADER_PAUSE: Duration = Duration::from_millis(20);

/// Why a command has no answer of the state machine. It may be tried again; it may also have taken effect unless said otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoAnswer {
    /// Nothing was proposed.
    #[error("there is no leader now")]
    NoLeader,
    /// Nothing was proposed: the leader's rule is against it for now.
    #[error("{0}")]
    NotNow(String),
    /// Raft gave no answer.
    #[error(transparent)]
    Raft(#[from] ProposeError),
    /// The leader gave no answer.
    #[error(transparent)]
    Forward(#[from] CallError),
    /// It was not applied in time: a quorum is missing.
    #[error("not committed in time: no quorum?")]
    Timeout,
    #[error("answer: {0}")]
    Answer(String),
}

impl NoAnswer {
    /// Whether leadership is changing and certainly nothing was proposed, so that the command may be submitted again.
    fn is_leaderless(&self) -> bool {
        match self {
            Self::NoLeader | Self::Raft(ProposeError::NotLeader { .. } | ProposeError::Dropped) => true,
            Self::Forward(CallError::Unsent(_)) => true,
            // A forwarded command's error travels as text.
            Self::Forward(CallError::Refused(text)) => {
                text.starts_with("not the leader") || *text == ProposeError::Dropped.to_string()
            }
            _ => false,
        }
    }
}

#[derive(Clone)]
pub struct Proposer {
    pub me: ReplicaId,
    pub raft: RaftHandle,
    pub replicas: Arc<Replicas>,
    /// Who lives, for the rule about joins.
    pub nodes: Arc<Nodes>,
    pub cluster: SharedCluster,
    pub roster: Arc<Roster>,
}

impl Proposer {
    /// Puts a command into the log and gives the state machine's answer.
    pub async fn propose(&self, command: &Command) -> Result<Answer, NoAnswer> {
        self.submit(command.encode()).await
    }

    /// [`Self::propose`] for any entry, with the outcome as the machines of `millrace_control::drive` take it.
    pub(crate) async fn propose_entry(&self, entry: Entry) -> Proposed {
        self.submit(entry.encode()).await.map_err(|error| error.to_string())
    }

    /// Puts an operator's change into the log. It waits out an election, so that the operator need not try again.
    pub(crate) async fn change(&self, entry: &Entry) -> Result<Answer, NoAnswer> {
        let bytes = entry.encode();
        until_led(LEADER_WAIT_MAX, || self.submit(bytes.clone())).await
    }

    async fn submit(&self, bytes: Vec<u8>) -> Result<Answer, NoAnswer> {
        let answer = match self.raft.status().leader {
            Some(leader) if leader != self.me.0 => self.replicas.forward(ReplicaId(leader), bytes, FORWARD_WAIT_MAX).await?,
            Some(_) => {
                // One that no replica can read would stop them all, and again at each start.
                let entry = Entry::decode(&bytes).map_err(|error| NoAnswer::NotNow(error.to_string()))?;
                self.propose_here(&entry, bytes).await?
            }
            None => return Err(NoAnswer::NoLeader),
        };
        cluster::decode_answer(&answer).map_err(|e| NoAnswer::Answer(e.to_string()))
    }

    /// Answers a command that the replica `from` passed on. A replica speaks of itself only for itself.
    pub async fn forwarded(&self, from: ReplicaId, bytes: Vec<u8>) -> Result<Vec<u8>, String> {
        let entry = Entry::decode(&bytes).map_err(|e| e.to_string())?;
        let speaker = match &entry {
            Entry::Command(
                Command::Enroll { replica, .. } | Command::Announce { replica, .. } | Command::Checksum { replica, .. },
            ) => *replica,
            Entry::Weights(_, cluster::weights::WeightsChange::Declare { replica, .. }) => *replica,
            Entry::RaiseVersion { .. } => return Err("only the leader raises the cluster version".into()),
            _ => from,
        };
        if speaker != from {
            return Err(format!("replica {from} speaks for another"));
        }
        // Encoded anew, so that only the current format enters the log.
        self.propose_here(&entry, entry.encode()).await.map_err(|e| e.to_string())
    }

    async fn propose_here(&self, entry: &Entry, bytes: Vec<u8>) -> Result<Vec<u8>, NoAnswer> {
        let Entry::Command(command) = entry else { return self.commit(bytes).await };
        let revoked = revocation::veto(&self.cluster.read(), command);
        let held = join::veto(&self.nodes, &self.cluster, Instant::now(), command).filter(|_| !revocation::is_begun_by(command));
        if let Some(answer) = revoked.or(held) {
            return Ok(answer.encode());
        }
        match command {
            // What changes the members goes with a change of raft's, in one entry.
            Command::Members(_) => return Err(NoAnswer::NotNow("the members change by an operator's query only".into())),
            Command::Enroll { replica, .. } if !self.raft.status().members.contains(replica.0) => {
                return Err(NoAnswer::NotNow(format!("replica {replica} is not a member")));
            }
            _ => {}
        }
        self.commit(bytes).await
    }

    async fn commit(&self, bytes: Vec<u8>) -> Result<Vec<u8>, NoAnswer> {
        match tokio::time::timeout(COMMIT_WAIT_MAX, self.raft.propose(bytes)).await {
            Ok(answer) => Ok(answer?),
            Err(_) => Err(NoAnswer::Timeout),
        }
    }
}

/// Submits again while there is no leader to take the command, for at most `wait_max`.
async fn until_led<F>(wait_max: Duration, mut submit: impl FnMut() -> F) -> Result<Answer, NoAnswer>
where
    F: Future<Output = Result<Answer, NoAnswer>>,
{
    let until = Instant::now() + wait_max;
    loop {
        match submit().await {
            Err(error) if error.is_leaderless() && Instant::now() < until => tokio::time::sleep(LEADER_PAUSE).await,
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The outcome of a change whose submissions fail in these ways and then succeed.
    async fn after(errors: Vec<NoAnswer>, wait_max: Duration) -> Result<Answer, NoAnswer> {
        let mut errors = errors.into_iter();
        until_led(wait_max, || std::future::ready(errors.next().map_or(Ok(Answer::Done), Err))).await
    }

    #[tokio::test]
    async fn a_change_waits_out_an_election_and_is_never_proposed_twice() {
        let (hour, leader) = (Duration::from_secs(3600), ReplicaId(2));
        let remote = |error: ProposeError| NoAnswer::from(CallError::Refused(NoAnswer::from(error).to_string()));
        let mut election = vec![CallError::Unsent(leader).into(), NoAnswer::NoLeader];
        for error in [ProposeError::NotLeader { leader: Some(3) }, ProposeError::Dropped] {
            election.extend([remote(error.clone()), error.into()]);
        }
        assert_eq!(after(election, hour).await, Ok(Answer::Done));
        let lost = [ProposeError::Lost.into(), remote(ProposeError::Lost)];
        for unknown in
            lost.into_iter().chain([NoAnswer::Timeout, CallError::Unreachable(leader).into(), CallError::Timeout(leader).into()])
        {
            assert_eq!(after(vec![unknown.clone()], hour).await, Err(unknown));
        }
        assert_eq!(after(vec![NoAnswer::NoLeader], Duration::ZERO).await, Err(NoAnswer::NoLeader), "the wait is bounded");
    }
}
