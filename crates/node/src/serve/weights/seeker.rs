//! What a node does while no source of its model is listed: wait for another node's download, claim the download, or give up on
//! peers. No I/O.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// After another node's claim has gone, it may renew it first: its coordinator may only have restarted.
const GRACE: Duration = Duration::from_secs(5);
/// Other nodes to wait for in turn. If none of them becomes a source, their model is not the one that the cluster serves.
const DOWNLOADERS_MAX: usize = 3;

/// What the coordinators have said together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// Too few have answered.
    Silence,
    /// Those that answered do not serve the model.
    Unserved,
    /// This other node has the claim.
    Downloader(String),
    /// Nobody has it.
    Unclaimed,
    /// This node has it.
    Granted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Ask again soon.
    Wait,
    /// Ask again now, for the claim.
    Claim,
    GiveUp(&'static str),
}

pub(super) struct Seeker {
    timeout: Duration,
    may_download: bool,
    may_wait: bool,
    deadline: Instant,
    awaited: BTreeSet<String>,
    unclaimed_since: Option<Instant>,
}

impl Seeker {
    /// `timeout` bounds each wait in which no node is known to download.
    pub(super) fn new(now: Instant, timeout: Duration, may_download: bool, may_wait: bool) -> Self {
        Self { timeout, may_download, may_wait, deadline: now + timeout, awaited: BTreeSet::new(), unclaimed_since: None }
    }

    /// Time has passed in a fetch that failed.
    pub(super) fn restart(&mut self, now: Instant) {
        self.deadline = now + self.timeout;
    }

    pub(super) fn next(&mut self, now: Instant, heard: &Heard) -> Step {
        self.unclaimed_since = (*heard == Heard::Unclaimed).then(|| self.unclaimed_since.unwrap_or(now));
        match heard {
            Heard::Granted => Step::GiveUp("this node downloads the model for the cluster"),
            Heard::Unserved => Step::GiveUp("the coordinators do not serve this --model-name"),
            Heard::Silence => self.wait(now, "too few coordinators answered within --peer-weights-timeout"),
            _ if self.may_download && !self.may_wait => Step::GiveUp("no node offers the model"),
            Heard::Downloader(name) => self.await_download(now, name),
            Heard::Unclaimed if !self.may_download => self.wait(now, "no node offered the model within --peer-weights-timeout"),
            Heard::Unclaimed if self.awaited.is_empty() || self.unclaimed_since.is_some_and(|since| now >= since + GRACE) => {
                Step::Claim
            }
            Heard::Unclaimed => Step::Wait,
        }
    }

    fn await_download(&mut self, now: Instant, name: &str) -> Step {
        if self.awaited.insert(name.into()) {
            tracing::info!(node = name, "waiting for another node to download the model");
        }
        self.restart(now);
        if self.awaited.len() > DOWNLOADERS_MAX { Step::GiveUp("the downloads of other nodes gave no source") } else { Step::Wait }
    }

    fn wait(&self, now: Instant, reason: &'static str) -> Step {
        if now < self.deadline { Step::Wait } else { Step::GiveUp(reason) }
    }
}

#[cfg(test)]
mod tests {
    use super::Heard::{Granted, Silence, Unclaimed};
    use super::*;

    /// The first letter of each step, with a timeout of 10 s.
    fn steps((may_download, may_wait): (bool, bool), rounds: &[(u64, Heard)]) -> String {
        let start = Instant::now();
        let mut seeker = Seeker::new(start, Duration::from_secs(10), may_download, may_wait);
        let step = |(seconds, heard): &(u64, Heard)| format!("{:?}", seeker.next(start + Duration::from_secs(*seconds), heard));
        rounds.iter().map(step).map(|step| step[..1].to_owned()).collect()
    }

    #[test]
    fn a_node_waits_as_long_as_another_downloads_and_then_takes_over() {
        let (by, usual) = (|name: &str| Heard::Downloader(name.into()), (true, true));
        assert_eq!(steps(usual, &[(0, Silence), (1, Unclaimed), (1, Granted)]), "WCG");
        assert_eq!(steps(usual, &[(0, by("a")), (900, by("a")), (909, Silence), (910, Silence)]), "WWWG");
        assert_eq!(steps(usual, &[(0, by("a")), (1, Unclaimed), (4, by("a")), (7, Unclaimed), (12, Unclaimed)]), "WWWWC");
        assert_eq!(steps(usual, &["a", "b", "c", "d"].map(|name| (0, by(name)))), "WWWG");
        assert_eq!(steps((false, true), &[(0, Unclaimed), (9, by("a")), (18, Unclaimed), (19, Unclaimed)]), "WWWG");
        assert_eq!(steps((true, false), &[(0, Silence), (1, by("a")), (1, Unclaimed)]), "WGG");
    }
}
