//! Requests that end their nodes: when one is blamed, and how long every gateway refuses it. See `docs/design/fault-tolerance.md`.
//!
//! Requests count as the same if their tenant, model, adapter, prompt, images and logits options are. The table is in memory. A gateway
//! repeats its entries and suspects to the others, so it needs no quorum and no new log format.

mod evidence;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::NodeState;
use millrace_types::identity::Chain;
use millrace_types::ids::{BlockHash, NodeId, RequestId};
use millrace_types::message::Suspicion;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::error;

use self::evidence::Evidence;
use crate::failure::FailureReason;
use crate::gateway::Gateway;
use crate::log_targets;
use crate::nodes::FRESH;
use crate::request::{Death, RequestState};
use crate::types::{FailureKind, REQUESTS_MAX, RETRY_ADVICE, SubmitError};

/// How long a request is refused, and how long a suspect is remembered after its client has gone.
pub(crate) const QUARANTINE_TIME: Duration = Duration::from_secs(600);
/// How long a request is refused the first time, if no node has reported a failed step. Machines are often lost together.
const SUSPENSION_TIME: Duration = Duration::from_secs(30);
/// Requests in quarantine; the one that would be released first makes room.
const ENTRIES_MAX: usize = 256;
/// How long a verdict waits for the log to declare the nodes dead. That covers a lease and a change of leader.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(15);
/// The log is stalled when it has applied nothing for this long: leases are renewed every second.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// A node that was last heard this long before an attempt was placed never got it.
const UNHEARD_MAX: Duration = Duration::from_millis(500);
/// How long it is remembered that a suspect has passed, for the requests that were held behind it.
const PASSED_TIME: Duration = Duration::from_secs(5);
/// Between two messages to the other gateways while nothing is new.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

/// A request in quarantine, as gateways tell one another and operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantined {
    /// A hash of the request, keyed with its tenant's secret.
    pub key: [u8; 16],
    /// The id of the response that was stopped.
    pub request: String,
    /// Who sent it.
    pub tenant: String,
    /// Its model.
    pub model: String,
    /// The nodes that died under it.
    pub nodes: Vec<String>,
    /// How much longer it is refused.
    pub left_ms: u64,
    /// Set if it is only a suspect. `left_ms` is then 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    evidence: Vec<Evidence>,
    /// Set if it was a suspect, to the time since it has passed its trial. `left_ms` is 0 then too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    passed: Option<Duration>,
    /// Its client is told to retry after `left_ms`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_suspended: bool,
}

/// What one gateway has done since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuarantineCounts {
    /// Requests that it has put in quarantine.
    pub quarantined: u64,
    /// Repeats of quarantined requests that it has refused.
    pub refused: u64,
}

/// One gateway's table.
#[derive(Default)]
pub struct Quarantine(Mutex<Table>);

#[derive(Default)]
struct Table {
    entries: BTreeMap<BlockHash, Entry>,
    suspects: BTreeMap<BlockHash, Suspect>,
    /// The requests that were suspended, and until when a further verdict is final for them.
    on_probation: BTreeMap<BlockHash, Instant>,
    last_share: Option<Instant>,
    /// Responses whose quarantine an operator has lifted, and until when another gateway may still list it.
    lifted: BTreeMap<String, Instant>,
    log: LogProgress,
    counts: QuarantineCounts,
}

/// Leases end only while the log advances. Without a quorum it confirms no death, and that says nothing about the node.
#[derive(Clone, Copy, Default)]
struct LogProgress {
    /// The last applied entry, and when it was first seen.
    applied: Option<(u64, Instant)>,
    is_stalled: bool,
    last_stalled: Option<Instant>,
}

impl LogProgress {
    /// Whether the log has advanced for long enough since `noticed` to have ended a lease.
    fn has_had_time(&self, now: Instant, noticed: Instant) -> bool {
        now >= self.last_stalled.map_or(noticed, |stalled| stalled.max(noticed)) + VERDICT_TIMEOUT
    }
}

struct Entry {
    about: Quarantined,
    until: Instant,
    /// The other gateways have been told.
    is_shared: bool,
}

/// Equal requests are tried one at a time, or the choices of one request would each end a node.
struct Suspect {
    /// Empty once one of them has passed.
    deaths: Vec<Death>,
    /// The one whose turn it is; `None` when it has ended, and its deaths wait for a retry.
    tried: Option<RequestId>,
    changed: Instant,
    /// Another gateway has reported it. It is not passed on, and is forgotten soon after the reports end.
    is_learned: bool,
}

impl Quarantine {
    /// The requests that are refused now.
    pub fn list(&self, now: Instant) -> Vec<Quarantined> {
        self.0.lock().list(now)
    }

    /// For metrics.
    pub fn counts(&self) -> QuarantineCounts {
        self.0.lock().counts
    }

    /// Takes the list of another gateway. It extends no entry, so two gateways cannot keep one alive between them.
    pub fn learn(&self, now: Instant, list: Vec<Quarantined>) {
        let mut table = self.0.lock();
        list.iter().filter(|about| !about.evidence.is_empty()).for_each(|about| table.learn_suspect(now, about));
        for about in &list {
            table.learn_pass(now, about);
        }
        for about in list.into_iter().filter(|about| u128::from(about.left_ms) > SHARE_INTERVAL.as_millis()) {
            if table.lifted.contains_key(&about.request) {
                continue;
            }
            let until = now + Duration::from_millis(about.left_ms).min(QUARANTINE_TIME);
            table.insert(Entry { about, until, is_shared: true });
        }
    }

    /// Ends the quarantine that began with the response `request`, and ignores other gateways that still list it. Returns whether
    /// there was one.
    pub fn lift(&self, now: Instant, request: RequestId) -> bool {
        let (mut table, request) = (self.0.lock(), request.to_string());
        let was_listed = table.entries.extract_if(.., |_, entry| entry.about.request == request).count() > 0;
        if was_listed || table.lifted.len() < ENTRIES_MAX {
            table.lifted.insert(request, now + QUARANTINE_TIME);
        }
        was_listed
    }

    /// Takes the number of the log's last applied entry, several times a second.
    pub(crate) fn watch_log(&self, now: Instant, applied: u64) {
        let log = &mut self.0.lock().log;
        let since = log.applied.filter(|(known, _)| *known == applied).map_or(now, |(_, since)| since);
        (log.applied, log.is_stalled) = (Some((applied, since)), now >= since + STALLED_AFTER);
        log.last_stalled = log.is_stalled.then_some(now).or(log.last_stalled);
    }

    /// Forgets what has expired, and returns the list if the other gateways are to be told now.
    pub(crate) fn due(&self, now: Instant) -> Option<Vec<Quarantined>> {
        let mut table = self.0.lock();
        table.entries.retain(|_, entry| now < entry.until);
        table.lifted.retain(|_, until| now < *until);
        table.on_probation.retain(|_, until| now < *until);
        table.suspects.retain(|_, suspect| suspect.tried.is_some() || now < suspect.changed + suspect.lifetime());
        let is_new = |suspect: &Suspect| !suspect.is_learned && table.last_share.is_none_or(|last| suspect.changed > last);
        let is_due = table.last_share.is_none_or(|last| now >= last + SHARE_INTERVAL)
            || table.entries.values().any(|entry| !entry.is_shared)
            || table.suspects.values().any(is_new);
        let list = is_due.then(|| [table.list(now), table.own_suspects(now)].concat()).filter(|list| !list.is_empty())?;
        table.last_share = Some(now);
        Some(list)
    }

    /// The other gateways have these entries, or cannot be reached.
    pub(crate) fn shared(&self, keys: &[BlockHash]) {
        self.0.lock().entries.iter_mut().for_each(|(key, entry)| entry.is_shared |= keys.contains(key));
    }

    /// A request has ended.
    pub(crate) fn close(&self, id: RequestId) {
        self.0.lock().suspects.values_mut().for_each(|suspect| _ = suspect.tried.take_if(|tried| *tried == id));
    }

    fn is_empty(&self) -> bool {
        let table = self.0.lock();
        table.entries.is_empty() && table.suspects.is_empty()
    }
}

impl Table {
    fn list(&self, now: Instant) -> Vec<Quarantined> {
        let left_ms = |entry: &Entry| entry.until.saturating_duration_since(now).as_millis() as u64;
        let current = self.entries.values().filter(|entry| now < entry.until);
        current.map(|entry| Quarantined { left_ms: left_ms(entry), ..entry.about.clone() }).collect()
    }

    fn insert(&mut self, entry: Entry) {
        let key = BlockHash(entry.about.key);
        self.suspects.remove(&key);
        if entry.about.is_suspended {
            self.on_probation.entry(key).or_insert(entry.until + QUARANTINE_TIME);
        } else if self.entries.get(&key).is_some_and(|known| known.about.is_suspended) {
            self.entries.remove(&key);
        }
        self.entries.entry(key).or_insert(entry);
        if self.entries.len() > ENTRIES_MAX {
            let first = self.entries.iter().min_by_key(|(_, entry)| entry.until).map(|(key, _)| *key);
            first.map(|key| self.entries.remove(&key));
        }
    }

    fn entry(&self, now: Instant, key: BlockHash) -> Option<&Entry> {
        self.entries.get(&key).filter(|entry| now < entry.until)
    }

    /// Whether the request may have its turn among equal ones. It inherits the deaths of one that has ended.
    fn take_turn(&mut self, now: Instant, key: BlockHash, request: &mut RequestState) -> bool {
        let id = request.id();
        match self.suspects.get(&key) {
            Some(Suspect { tried: Some(other), .. }) if *other != id => return false,
            Some(passed) if passed.deaths.is_empty() && request.deaths.list.iter().all(|death| death.noticed <= passed.changed) => {
                return true;
            }
            Some(Suspect { tried: None, deaths, .. }) if deaths.len() > request.deaths.list.len() => {
                request.deaths.list.clone_from(deaths);
            }
            _ => {}
        }
        self.suspects.remove(&key);
        if request.deaths.suspicion() == Suspicion::Strong {
            self.make_room();
            self.suspects
                .insert(key, Suspect { deaths: request.deaths.list.clone(), tried: Some(id), changed: now, is_learned: false });
        }
        true
    }

    fn make_room(&mut self) {
        if self.suspects.len() >= 2 * REQUESTS_MAX {
            self.suspects.retain(|_, suspect| suspect.tried.is_some());
        }
    }
}

impl Entry {
    /// Why the request is refused, for the client.
    fn explanation(&self, now: Instant) -> String {
        let (nodes, seconds) = (self.about.nodes.len(), self.until.saturating_duration_since(now).as_secs() + 1);
        if self.about.is_suspended {
            return format!("{nodes} nodes were lost while they computed it{RETRY_ADVICE}{seconds} s");
        }
        format!("the request is quarantined: {nodes} nodes failed while they computed it. It is refused for another {seconds} s")
    }

    /// The refusal of a new request.
    fn refusal(&self, now: Instant) -> SubmitError {
        let explanation = self.explanation(now);
        if self.about.is_suspended {
            SubmitError::Suspended(FailureReason::Suspended.detail(&explanation))
        } else {
            SubmitError::Invalid(explanation)
        }
    }
}

impl Gateway {
    /// Refuses a new request that is in quarantine. O(tokens) while any is, else O(1).
    pub(crate) fn check_quarantine(&self, now: Instant, request: &mut RequestState) -> Result<(), SubmitError> {
        let quarantine = &self.routing.quarantine;
        let Some(key) = (!quarantine.is_empty()).then(|| self.key_of(request)).flatten() else { return Ok(()) };
        let mut table = quarantine.0.lock();
        let Some(refusal) = table.entry(now, key).map(|entry| entry.refusal(now)) else { return Ok(()) };
        table.counts.refused += 1;
        Err(refusal)
    }

    /// Whether the next attempt may be placed now. Otherwise the request has been ended, or will ask again.
    pub(crate) fn may_place(&self, now: Instant, request: &mut RequestState) -> bool {
        let quarantine = &self.routing.quarantine;
        request.deaths.list.retain(|death| !self.is_excused(now, death));
        request.deaths.earlier.retain(|death| !self.is_excused(now, death));
        if request.is_spent() && !request.deaths.is_guilty() {
            // The newest node may only have paused.
            let is_settled = request.deaths.list.iter().all(|death| self.is_confirmed(now, death));
            if is_settled {
                request.give_up()
            } else {
                request.hold(now)
            }
            return false;
        }
        if self.follows_silent_node(now, request) {
            request.hold(now);
            return false;
        }
        for death in &mut request.deaths.list {
            death.is_in_group |= self.nodes.data_parallel(&death.node.name, death.node.epoch).is_some();
        }
        let is_concerned = !request.deaths.list.is_empty() || request.deaths.key.is_some() || request.is_untried();
        if !is_concerned || request.deaths.suspicion() != Suspicion::Strong && quarantine.is_empty() {
            return true;
        }
        let Some(key) = self.key_of(request) else { return true };
        let are_dead = request.deaths.is_guilty() && request.deaths.list.iter().all(|death| self.is_confirmed(now, death));
        let mut table = quarantine.0.lock();
        if are_dead && table.entry(now, key).is_none() {
            table.counts.quarantined += 1;
            let is_reported = request.deaths.list.iter().any(|death| death.is_reported);
            let is_suspended = !is_reported && !table.on_probation.contains_key(&key) && table.on_probation.len() < ENTRIES_MAX;
            let until = now + if is_suspended { SUSPENSION_TIME } else { QUARANTINE_TIME };
            table.insert(Entry { about: Quarantined { is_suspended, ..self.blame(key, request) }, until, is_shared: false });
        }
        match table.entry(now, key) {
            // Its client hears of it last, so a retry is refused wherever it goes.
            Some(entry) if entry.is_shared && entry.about.is_suspended => {
                request.refuse(FailureReason::Suspended, &entry.explanation(now))
            }
            Some(entry) if entry.is_shared => request.cancel(FailureKind::Rejected, &entry.explanation(now)),
            Some(_) => request.hold(now),
            None => {
                if table.take_turn(now, key, request) && !request.deaths.is_guilty() {
                    return true;
                }
                request.hold(now);
            }
        }
        false
    }

    /// Whether another choice of the same prompt runs on a node that has just fallen silent. The prompt may have ended that node, and
    /// nobody suspects it yet.
    fn follows_silent_node(&self, now: Instant, request: &RequestState) -> bool {
        let is_silent = |node: &NodeId| {
            self.cluster.read().node(*node).is_some_and(|node| node.state.usable() && !self.nodes.is_usable(now, node))
        };
        let is_fresh = request.is_untried() && u128::from(request.elapsed_us(now)) < VERDICT_TIMEOUT.as_micros();
        is_fresh && request.spec().beside.iter().any(is_silent)
    }

    /// Releases the equal requests that wait behind a suspect that has passed.
    pub(crate) fn note_passed(&self, now: Instant, request: &mut RequestState) {
        let Some(key) = std::mem::take(&mut request.deaths.has_passed).then_some(request.deaths.key).flatten() else { return };
        let mut table = self.routing.quarantine.0.lock();
        if let Some(suspect) = table.suspects.get_mut(&key).filter(|suspect| suspect.tried == Some(request.id())) {
            *suspect = Suspect { deaths: Vec::new(), tried: None, changed: now, is_learned: false };
        }
    }

    /// Whether the node gave notice, was dead before it got the request, or has not died at all.
    fn is_excused(&self, now: Instant, death: &Death) -> bool {
        let log = self.routing.quarantine.0.lock().log;
        let (cluster, node) = (self.cluster.read(), &death.node);
        let state = cluster.node(node.node).filter(|listed| listed.epoch == node.epoch).map(|listed| listed.state);
        if death.is_reported {
            return false;
        }
        // A process that lives and has joined again is known by its new epoch.
        let Some(seen) = self.nodes.seen(now, &node.name, node.epoch) else { return true };
        // A peer may report a death while the node's link here still looks alive.
        let is_back = seen.linked && seen.silent <= FRESH && seen.silent < now.saturating_duration_since(death.noticed);
        let was_dead = seen.silent > now.saturating_duration_since(death.placed) + UNHEARD_MAX;
        let is_unconfirmed = state.is_some_and(NodeState::alive) && log.has_had_time(now, death.noticed);
        matches!(state, Some(NodeState::Draining | NodeState::Left)) || is_back || was_dead || is_unconfirmed
    }

    /// Whether the node is known to be dead, and not only cut off from this gateway. Without a quorum nobody knows better than a
    /// gateway that has missed it for long and still hears other nodes.
    fn is_confirmed(&self, now: Instant, death: &Death) -> bool {
        let is_undecidable = self.routing.quarantine.0.lock().log.is_stalled && now >= death.noticed + VERDICT_TIMEOUT;
        death.is_reported
            || self.cluster.read().current(death.node.node, death.node.epoch).is_none()
            || is_undecidable && !self.nodes.live(now, FRESH).is_empty()
    }

    /// `None` if the tenant is gone. The seed and the output limit are left out, since a retry may have others.
    fn key_of(&self, request: &mut RequestState) -> Option<BlockHash> {
        if request.deaths.key.is_none() {
            let (spec, options) = (request.spec(), &request.spec().options);
            let tenant = self.cluster.read().tenant(&spec.tenant).copied()?;
            let salt = format!("{:?}", (options.adapter.as_ref().map(|adapter| adapter.digest), &options.logits, &options.pooling));
            let chain = Chain::new(tenant, &self.fingerprint, salt.as_bytes()).with_images(&options.images);
            request.deaths.key = Some(chain.tail(&spec.tokens));
        }
        request.deaths.key
    }

    fn blame(&self, key: BlockHash, request: &RequestState) -> Quarantined {
        let nodes: Vec<String> = request.deaths.list.iter().map(|death| death.node.name.clone()).collect();
        let (id, tenant) = (request.answer_id(), request.spec().tenant.clone());
        error!(target: log_targets::RUN, request = %id, tenant, ?nodes, "nodes have died under a request; it is quarantined");
        Quarantined {
            key: key.0,
            request: id.to_string(),
            tenant,
            model: self.served.name().to_owned(),
            nodes,
            left_ms: 0,
            evidence: Vec::new(),
            passed: None,
            is_suspended: false,
        }
    }
}
