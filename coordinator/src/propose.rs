//! The way of a command into the log from any replica: proposed here by the leader, passed to the leader by a follower.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_control::join;
use millrace_core::cluster::{self, Answer, Command, Entry};
use millrace_core::ids::ReplicaId;
use millrace_core::kinds::Kinds;

use crate::nodes::Nodes;
use crate::replicas::{CallError, Replicas};
use crate::roster::Roster;
use crate::state::SharedCluster;
use millrace_log::{ProposeError, RaftHandle};

/// How long a command may take to be applied.
pub const COMMIT_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a follower waits for the leader's answer: a little longer.
pub const FORWARD_WAIT_MAX: Duration = Duration::from_secs(4);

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
        let bytes = self.cluster.read().encode_command(command);
        self.submit(bytes).await
    }

    /// [`Self::propose`] for an entry that may need a newer cluster version.
    pub(crate) async fn propose_entry(&self, entry: &Entry) -> Result<Answer, NoAnswer> {
        let bytes = self.cluster.read().encode_entry(entry).map_err(|error| NoAnswer::NotNow(error.to_string()))?;
        self.submit(bytes).await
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
        entry.allowed_at(self.cluster.read().version()).map_err(|e| e.to_string())?;
        let speaker = match &entry {
            Entry::Command(
                Command::Enroll { replica, .. } | Command::Announce { replica, .. } | Command::Checksum { replica, .. },
            ) => *replica,
            Entry::RaiseVersion { .. } => return Err("only the leader raises the cluster version".into()),
            _ => from,
        };
        if speaker != from {
            return Err(format!("replica {from} speaks for another"));
        }
        self.propose_here(&entry, bytes).await.map_err(|e| e.to_string())
    }

    async fn propose_here(&self, entry: &Entry, bytes: Vec<u8>) -> Result<Vec<u8>, NoAnswer> {
        let Entry::Command(command) = entry else { return self.commit(bytes).await };
        if let Some(answer) = join::veto(&self.nodes, &self.cluster, Instant::now(), command) {
            return Ok(cluster::encode_answer(&answer));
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
