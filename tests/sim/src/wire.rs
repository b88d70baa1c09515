//! Protocol versions in a world: which release each host runs, rolling upgrades, and the product's codec on every link.
//!
//! I11: nothing is sent or applied that its reader's version does not know, and options and priority reach every node.

use bytes::Bytes;
use millrace_core::message::{Assignment, Frame, PRIORITY_STEP_US};
use millrace_core::version::Version;
use millrace_net::frame::{Assembler, FrameKind, encode_frame};

use crate::event::{Event, Host};
use crate::gateway::client;
use crate::orders::GRANTED_TENANT;
use crate::world::World;

/// Between two restarts of a rolling upgrade, microseconds.
const UPGRADE_GAP_US: (u64, u64) = (50_000, 400_000);

/// The bytes of a frame on a link of `version`. `None` for a frame about caching that the link cannot carry, which a node drops.
pub fn encode(version: Version, frame: &Frame) -> Option<Bytes> {
    if frame.is_about_tiers() && frame.min_version() > version {
        return None;
    }
    Some(encode_frame(version, frame).unwrap_or_else(|error| panic!("I11: {error}: {frame:?}")))
}

/// The next frame, once `assembler` has all of it from `bytes`.
pub fn decode(assembler: &mut Assembler, bytes: &mut Bytes) -> Option<Frame> {
    let whole = assembler.feed(bytes).expect("a peer of this program writes frames");
    whole.then(|| assembler.decode().expect("what a peer wrote can be read"))
}

/// What arrives of a frame that is sent on a link of `version`.
pub fn carry(version: Version, frame: &Frame) -> Option<Frame> {
    let mut bytes = encode(version, frame)?;
    Some(decode(&mut Assembler::new(FrameKind::Message), &mut bytes).expect("all bytes are there"))
}

impl World {
    /// The version that the processes on two hosts negotiate.
    pub(crate) fn common_version(&self, a: Host, b: Host) -> Version {
        self.hosts[a].version.min(self.hosts[b].version)
    }

    /// The oldest version that a process runs.
    pub(crate) fn oldest_version(&self) -> Version {
        self.hosts.iter().map(|host| host.version).min().unwrap_or(Version::MAX)
    }

    /// An operator installs the newest release on one more host, and restarts its process.
    pub(crate) fn upgrade(&mut self) {
        let old: Vec<Host> = (0..self.hosts.len()).filter(|host| self.plan.versions[*host] < Version::MAX).collect();
        if self.calm || old.is_empty() {
            return;
        }
        let (host, after_us) = (self.random.pick(&old), self.random.between(UPGRADE_GAP_US));
        self.schedule(after_us, Event::Upgrade);
        self.plan.versions[host] = Version::MAX;
        self.gateway.placements.coverage.upgraded_hosts += 1;
        self.stop(host);
    }

    /// A frame has arrived at a node.
    pub(crate) fn check_arrival(&mut self, frame: &Frame) {
        let (assignment, from_gateway): (&Assignment, _) = match frame {
            Frame::Assignment(assignment) if !assignment.is_background => (assignment, true),
            Frame::OpenTransfer(open) => (&open.assignment, false),
            _ => return,
        };
        let attempt = assignment.ticket.attempt;
        let spec = self.gateway.requests[&client(attempt.request)].spec();
        assert_eq!(assignment.options.logits, spec.options.logits, "I11: {attempt} arrives with other options");
        let folded = assignment.priority != spec.priority;
        // A prefill node's time runs, so only the gateway's budget is known to hold the whole shift.
        let shifted = !from_gateway || assignment.ticket.budget_us >= u64::from(spec.priority.unsigned_abs()) * PRIORITY_STEP_US;
        let may_fold = self.plan.mixed && assignment.priority == 0 && shifted;
        assert!(!folded || may_fold, "I11: {attempt} has priority {} and arrives as {assignment:?}", spec.priority);
        let is_granted = assignment.granted_priority != 0;
        let may_be = !is_granted || spec.tenant == GRANTED_TENANT && assignment.granted_priority == spec.priority;
        assert!(may_be, "I8: {attempt} of {} has a priority that nobody granted", spec.tenant);
        let transfer_with_options = !from_gateway && !spec.options.logits.is_plain();
        let coverage = &mut self.gateway.placements.coverage;
        coverage.priorities += u64::from(assignment.priority != 0);
        coverage.granted_priorities += u64::from(is_granted);
        coverage.folded_priorities += u64::from(folded);
        coverage.transfers_with_options += u64::from(transfer_with_options);
    }
}
