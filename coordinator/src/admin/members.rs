//! Operators' changes of the members: who may come, vote, go, and lead.
//!
//! Any replica is asked; the leader does it. A change goes through the log as one entry that changes who decides and what the
//! state knows of the replicas. One at a time: another is a conflict. A leader that is to go hands leadership over first, and its
//! successor takes it out.

use std::time::{Duration, Instant};

use millrace_admin::members::{Leader, MemberChanged, MemberList, MembersOp, Membership};
use millrace_admin::status::Status;
use millrace_admin::{Error, ErrorKind, Request};
use millrace_cluster::cluster::{self, Answer, Command, Member, MemberChange};
use millrace_control::auto_join::{Applicant, Incumbent};
use millrace_types::address::HostPort;
use millrace_types::ids::ReplicaId;

use super::{Admin, encode};
use crate::propose::COMMIT_WAIT_MAX;
use millrace_log::{Change, ChangeError, ProposeError, RaftStatus, Role};

/// Time that a change may take, the hand-over of leadership before it included.
pub(crate) const CHANGE_WAIT_MAX: Duration = Duration::from_secs(6);
/// Time that the leader has to answer a question that was passed on: longer than a change may take there.
const PASSED_ON_WAIT_MAX: Duration = Duration::from_secs(8);
/// Pause before something is tried again that is about to be possible.
const PAUSE: Duration = Duration::from_millis(50);

/// What a replica says that does not lead any more: the one that was asked first looks for the leader again.
fn moved() -> Error {
    Error::unavailable("leadership has moved; try again")
}

impl Admin {
    pub(super) async fn members_list(&self, fresh: bool) -> MemberList {
        let status = self.status_as(fresh).await;
        MemberList::new(status, self.proposer.raft.status().members.is_joint())
    }

    /// The whole cluster; says when a quorum has vouched for it.
    pub(super) async fn status_as(&self, fresh: bool) -> Status {
        let status = self.status().await;
        Status { fresh, stale: status.stale && !fresh, ..status }
    }

    /// Waits until all that was acknowledged before now is applied here.
    pub(super) async fn freshen(&self) -> Result<(), Error> {
        let until = Instant::now() + COMMIT_WAIT_MAX;
        loop {
            let wait = until.saturating_duration_since(Instant::now());
            let error = match tokio::time::timeout(wait, self.proposer.raft.read_index()).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no quorum answers".into(),
            };
            if Instant::now() + PAUSE >= until {
                return Err(Error::unavailable(format!("a linearizable read failed: {error}")));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Carries out a change here if this replica leads, else lets the leader do it, unless it was passed on here. Returns the
    /// encoded response.
    pub(super) async fn members_op(&self, op: &MembersOp, passed_on: bool) -> Result<String, Error> {
        let until = Instant::now() + CHANGE_WAIT_MAX;
        loop {
            let status = self.proposer.raft.status();
            let error = match status.leader.map(ReplicaId) {
                None => Error::unavailable("there is no leader now"),
                Some(leader) if leader != self.proposer.me && passed_on => return Err(moved()),
                Some(leader) if leader != self.proposer.me => match self.pass_on(leader, op).await {
                    Err(reason) if reason == moved() => reason,
                    answer => return answer,
                },
                Some(_) => match self.lead_op(op).await {
                    Ok(answer) => return Ok(answer),
                    Err(Refused::ForGood(reason)) => return Err(reason),
                    Err(Refused::ForNow(reason)) => reason,
                },
            };
            // An applicant retries with the next peer: this replica may be waiting to be admitted too.
            if Instant::now() >= until || matches!(op, MembersOp::Admit { .. } | MembersOp::AdmitLearner { .. }) {
                return Err(error);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn pass_on(&self, leader: ReplicaId, op: &MembersOp) -> Result<String, Error> {
        let request = Request::Members { op: op.clone(), passed_on: true };
        match self.proposer.replicas.query(leader, request.encode(false), PASSED_ON_WAIT_MAX).await {
            Ok(response) => Ok(response),
            Err(crate::replicas::CallError::Refused(error)) => Err(Error::decode(&error)),
            Err(error) => Err(Error::unavailable(error)),
        }
    }

    async fn lead_op(&self, op: &MembersOp) -> Result<String, Refused> {
        let status = self.proposer.raft.status();
        if let MembersOp::TransferLeader { to } = op {
            let to = to.as_deref().map(|to| self.replica(to)).transpose()?;
            return self.transfer_leader(&status, to).await;
        }
        if let MembersOp::DryRun { steps } = op {
            return self.dry_run(steps, status).map(|()| encode(&()));
        }
        let change = self.change_of(op)?;
        let _one = self.proposer.roster.changing.try_lock().map_err(|_| Refused::conflict(&ChangeError::Pending))?;
        if self.is_made(&change, &status) {
            return self.changed(&change).await;
        }
        self.proposer.cluster.read().may_change(&change).map_err(|reason| Refused::ForGood(Error::conflict(reason)))?;
        let command = Command::Members(change.clone()).encode();
        let asked = self.proposer.raft.change(raft_change(&change), status.members_index, command);
        let answer = match tokio::time::timeout(COMMIT_WAIT_MAX, asked).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => return Err(self.not_changed(error)),
            Err(_) => return Err(Refused::ForGood(Error::unavailable("not committed in time: no quorum?"))),
        };
        match cluster::decode_answer(&answer) {
            Ok(Answer::Done) => self.changed(&change).await,
            Ok(Answer::Refused(reason)) => Err(Refused::ForGood(Error::conflict(reason))),
            other => Err(Refused::ForGood(Error::failed(format!("unexpected response {other:?}")))),
        }
    }

    fn dry_run(&self, steps: &[MembersOp], mut status: RaftStatus) -> Result<(), Refused> {
        for step in steps {
            if let MembersOp::TransferLeader { to } = step {
                to.as_deref().map_or(Ok(()), |to| self.may_lead(&status, self.replica(to)?))?;
                continue;
            }
            let change = self.change_of(step)?;
            if self.is_made(&change, &status) {
                continue;
            }
            self.proposer.cluster.read().may_change(&change).map_err(|reason| Refused::ForGood(Error::conflict(reason)))?;
            let next = status.members.preview(raft_change(&change)).map_err(|error| self.not_changed(error.into()))?;
            // `add` and `replace` wait for the new voter to start; `promote` alone does not.
            if let (MemberChange::Promote { replica }, [_]) = (&change, steps)
                && !is_alive(&status, replica.0)
            {
                return Err(Refused::conflict(&ChangeError::Silent(replica.0)));
            }
            let alive = next.voters.iter().filter(|id| is_alive(&status, **id) || !status.members.is_voter(**id)).count();
            if next.voters != status.members.voters && alive * 2 <= next.voters.len() {
                return Err(Refused::conflict(&ChangeError::QuorumAtRisk { alive, voters: next.voters.len() }));
            }
            status.members = next.into();
        }
        Ok(())
    }

    fn incumbent(&self, name: &str) -> Option<Incumbent> {
        let status = self.proposer.raft.status();
        let id = status.members.ids().into_iter().map(ReplicaId).find(|id| self.name_of(*id) == name)?;
        let enrolled = self.proposer.cluster.read().member(id).is_some_and(|member| member.log.is_some());
        // A new leader has heard from nobody yet, but has its links.
        let alive = is_alive(&status, id.0) || self.proposer.replicas.linked_ids().contains(&id);
        Some(Incumbent { id, alive, enrolled })
    }

    /// Whether the members are as the change would make them: who asks again after a time-out is told so, and goes on from there.
    fn is_made(&self, change: &MemberChange, status: &RaftStatus) -> bool {
        let (members, cluster) = (&status.members, self.proposer.cluster.read());
        match change {
            MemberChange::Add { replica, name, address } => {
                let same = |member: &Member| (&member.name, &member.address) == (name, address);
                members.contains(replica.0) && cluster.member(*replica).is_some_and(same)
            }
            MemberChange::Promote { replica } => members.is_voter(replica.0),
            MemberChange::Remove { replica } => cluster.was_removed(*replica),
            MemberChange::Replace { old, new } => cluster.was_removed(*old) && members.is_voter(new.0),
        }
    }

    /// Waits for the end of a joint state, so that nobody is told that a voter is replaced while it is still needed.
    async fn changed(&self, change: &MemberChange) -> Result<String, Refused> {
        let mut status = self.proposer.raft.watch_status();
        let over = tokio::time::timeout(COMMIT_WAIT_MAX, status.wait_for(|status| !status.members.is_joint())).await;
        let members = match over {
            Ok(Ok(status)) => status.members.clone(),
            _ => {
                return Err(Refused::ForGood(Error::unavailable(
                    "the old voters are still needed: too few of the new ones are reachable",
                )));
            }
        };
        let id = match change {
            MemberChange::Add { replica, .. } | MemberChange::Promote { replica } | MemberChange::Remove { replica } => replica,
            MemberChange::Replace { new, .. } => new,
        };
        let names = |ids: &[u64]| ids.iter().map(|id| self.name_of(ReplicaId(*id))).collect::<Vec<_>>();
        let role = match (members.is_learner(id.0), members.is_voter(id.0)) {
            (true, _) => Membership::Learner,
            (_, true) => Membership::Voter,
            _ => Membership::Removed,
        };
        let (voters, learners) = (names(&members.voters), names(&members.learners));
        Ok(encode(&MemberChanged { member: self.name_of(*id), id: id.0, role, voters, learners }))
    }

    fn may_lead(&self, status: &RaftStatus, to: ReplicaId) -> Result<(), Refused> {
        match to.0 {
            to if !status.members.contains(to) => Err(self.not_changed(ChangeError::NoMember(to).into())),
            to if status.members.voters.binary_search(&to).is_err() => Err(Refused::conflict(&ChangeError::NoVoter(to))),
            to if !is_alive(status, to) => Err(Refused::conflict(&ChangeError::Silent(to))),
            _ => Ok(()),
        }
    }

    async fn transfer_leader(&self, status: &RaftStatus, to: Option<ReplicaId>) -> Result<String, Refused> {
        match to {
            Some(to) if to == self.proposer.me => {}
            Some(to) => {
                self.may_lead(status, to)?;
                self.proposer.raft.transfer_leader(to.0);
            }
            None => self.proposer.raft.hand_over(),
        }
        let heir = |status: &RaftStatus| match to {
            Some(to) => status.leader == Some(to.0),
            None => status.role != Role::Leader && status.leader.is_some(),
        };
        let mut watched = self.proposer.raft.watch_status();
        match tokio::time::timeout(COMMIT_WAIT_MAX, watched.wait_for(heir)).await {
            Ok(Ok(status)) => Ok(encode(&Leader { leader: status.leader.map(|id| self.name_of(ReplicaId(id))) })),
            _ => Err(Refused::ForGood(Error::timeout("nobody took the leadership over"))),
        }
    }

    fn not_changed(&self, error: ProposeError) -> Refused {
        match error {
            ProposeError::Change(ChangeError::Leads(_)) => {
                self.proposer.raft.hand_over();
                Refused::ForNow(Error::unavailable("the leader cannot be removed, because no voter took over"))
            }
            ProposeError::Change(ChangeError::NoMember(id)) => {
                Refused::ForGood(Error::not_found(format!("member {}", self.name_of(ReplicaId(id)))))
            }
            ProposeError::Change(ChangeError::Outdated) | ProposeError::Dropped | ProposeError::NotLeader { .. } => {
                Refused::ForNow(Error::unavailable(error))
            }
            ProposeError::Change(error) => Refused::conflict(&error),
            error => Refused::ForGood(Error::unavailable(error)),
        }
    }

    fn change_of(&self, op: &MembersOp) -> Result<MemberChange, Refused> {
        Ok(match op {
            MembersOp::Add { name, address } => {
                let address =
                    address.parse::<HostPort>().map_err(|e| Refused::ForGood(Error::usage(format!("address {address:?}: {e}"))))?;
                let replica = self.config.replica_of(name).ok_or_else(|| {
                    let like = self.config.replica_name(self.proposer.cluster.read().next_replica());
                    Refused::ForGood(Error::usage(format!("replicas' names end in their numbers, like {like}")))
                })?;
                MemberChange::Add { replica, name: name.clone(), address: address.to_string() }
            }
            MembersOp::Promote { member } => MemberChange::Promote { replica: self.replica(member)? },
            MembersOp::Remove { member } => MemberChange::Remove { replica: self.replica(member)? },
            MembersOp::Replace { old, new } => MemberChange::Replace { old: self.replica(old)?, new: self.replica(new)? },
            MembersOp::AdmitLearner { applicant }
                if self.incumbent(&applicant.name).is_some_and(|member| member.id.0 == applicant.id) =>
            {
                return Err(Refused::ForGood(Error::conflict(format!("{} is a member already", applicant.name))));
            }
            MembersOp::Admit { applicant } | MembersOp::AdmitLearner { applicant } => {
                let applicant = Applicant { id: applicant.id, name: applicant.name.clone(), address: applicant.address.clone() };
                applicant
                    .next_change(self.incumbent(&applicant.name))
                    .map_err(|reason| Refused::ForGood(Error::conflict(reason)))?
            }
            MembersOp::TransferLeader { .. } | MembersOp::DryRun { .. } => {
                return Err(Refused::ForGood(Error::usage("not a change of the members")));
            }
        })
    }

    /// A replica by its name or number.
    fn replica(&self, text: &str) -> Result<ReplicaId, Refused> {
        let numbered = text.parse().ok().map(ReplicaId);
        numbered
            .or_else(|| self.proposer.roster.id_of(text))
            .ok_or_else(|| Refused::ForGood(Error::not_found(format!("member {text:?}"))))
    }

    pub(super) fn name_of(&self, id: ReplicaId) -> String {
        self.proposer.cluster.read().member(id).map_or_else(|| self.config.replica_name(id), |member| member.name.clone())
    }
}

/// Why a change is not made.
enum Refused {
    /// It may be possible in a moment.
    ForNow(Error),
    /// For the operator.
    ForGood(Error),
}

impl Refused {
    fn conflict(error: &ChangeError) -> Self {
        let may_pass = matches!(error, ChangeError::Pending | ChangeError::Silent(_) | ChangeError::Behind { .. });
        Self::ForGood(Error::new(if may_pass { ErrorKind::Pending } else { ErrorKind::Conflict }, error))
    }
}

fn is_alive(leader: &RaftStatus, id: u64) -> bool {
    id == leader.id || leader.peers.iter().any(|peer| peer.id == id && peer.alive)
}

fn raft_change(change: &MemberChange) -> Change {
    match change {
        MemberChange::Add { replica, .. } => Change::AddLearner(replica.0),
        MemberChange::Promote { replica } => Change::Promote(replica.0),
        MemberChange::Remove { replica } => Change::Remove(replica.0),
        MemberChange::Replace { old, new } => Change::Replace { old: old.0, new: new.0 },
    }
}
