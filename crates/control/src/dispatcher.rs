//! One model's dispatcher: it owns the requests that wait, the tenants' accounts and the sessions, and decides which attempt starts next.
//!
//! A request's task hashes its prompt and submits an [`Applicant`]. It then hears once, with a [`Verdict`]. `schedule` is the place to
//! start reading, and `docs/design/fairness.md` lists the rules.
//!
//! The dispatcher is locked after the applied state, and before everything else.

mod accounts;
mod capacity;
mod exchange;
mod handle;
mod holds;
mod order;
mod price;
mod reservations;
mod schedule;
#[cfg(test)]
mod session_tests;
mod stats;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::Cluster;
use millrace_types::identity::Owner;
use millrace_types::ids::{NodeId, RequestId};
use millrace_types::message::{QueuedTurn, Standing, TokenOut};

use crate::gateway::Gateway;
use crate::models::Served;
use crate::place::holder::AbsentHolder;
use crate::place::{Applicant, Chosen, Deferral, granted_priority, objective};
use crate::route::NoPlace;
pub use crate::sessions::SessionStats;
use crate::sessions::{Sessions, Turn};
use crate::wait_log::WaitLog;
use accounts::{AccountId, Accounts};
pub(crate) use capacity::Capacity;
pub(crate) use exchange::News;
use price::{Bill, Prices};
use reservations::Reservations;
pub use stats::{QueueStats, TenantStats, WaitReason};

/// How often the dispatcher looks at the nodes as a whole, and tells the other gateways what has changed.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);

/// What the dispatcher reads.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub now: Instant,
    pub gateway: &'a Gateway,
    pub served: &'a Arc<Served>,
    pub cluster: &'a Cluster,
}

/// How a wait ends.
pub(crate) enum Verdict {
    Placed(Box<Placed>),
    /// The node that has its history is absent. The request waits for that by itself, and submits again.
    AwaitHolder(AbsentHolder),
    NoPlace(NoPlace),
    /// It would begin a session, and the caches have had no room for so long.
    SessionsFull(Duration),
    QueueFull,
}

/// An attempt that has its nodes. The registry already counts it there.
pub(crate) struct Placed {
    pub applicant: Applicant,
    pub chosen: Chosen,
    pub turn: Option<Turn>,
    pub is_light: bool,
}

#[derive(Default)]
pub(crate) struct Dispatcher {
    /// Every open request, from its first submission to its end.
    requests: BTreeMap<RequestId, Request>,
    waiting: BTreeMap<RequestId, Waiter>,
    /// The verdicts that their requests have yet to take, and the requests that have yet to be woken for them.
    verdicts: BTreeMap<RequestId, Verdict>,
    woken: Vec<RequestId>,

    /// The name and the weight of every tenant, as of the last update.
    tenants: BTreeMap<Owner, (String, u32)>,
    accounts: Accounts,
    sessions: Sessions,
    ignores_sessions: bool,
    /// Turns that have ended before a node computed them, until the other gateways are told.
    withdrawn: Vec<QueuedTurn>,

    capacity: Capacity,
    /// Each node's blocks that neither a sequence nor a waiting one has. The flex tier's count as free.
    free_blocks: BTreeMap<NodeId, u32>,
    reservations: Reservations,

    next_update: Option<Instant>,
    next_schedule: Option<Instant>,
    ends: stats::Ends,
    totals: QueueStats,
}

struct Request {
    account: AccountId,
    arrived: Instant,
    turn: Option<Turn>,
    bill: Bill,
    /// The absent node that has its history, while it waits for that.
    holder: Option<NodeId>,
    wait_log: Option<WaitLog>,
}

/// An attempt that waits.
struct Waiter {
    applicant: Applicant,
    account: AccountId,
    /// The predicted engine time of its prompt and of a typical answer.
    cost_us: u64,
    uncached_tokens: u32,
    /// The share of the others' wait that it is to have. Less than 1 for a small request.
    patience: f64,
    /// Its priority within the account. Lower goes first.
    urgency: i32,
    /// The part of its priority that counts against other tenants.
    granted_priority: i32,
    /// Its TTFT SLO, and its prompt's time on an idle node.
    ttft_slo: Option<Duration>,
    alone: Duration,
    /// The caches have no room for its history, so it does not try.
    is_held: bool,
    /// When the other gateways were last told of its turn.
    announced: Option<Instant>,
    last_try: Option<(Instant, Deferral)>,
    /// How long it has waited for its best plan while another plan could have started.
    waited_beside_free: Duration,
}

impl Waiter {
    fn waited(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.applicant.started)
    }

    /// Whether even an idle node would miss its TTFT SLO by now. A prompt that could never meet it has nothing to miss.
    fn is_late(&self, now: Instant) -> bool {
        self.ttft_slo.and_then(|slo| slo.checked_sub(self.alone)).is_some_and(|spare| self.waited(now) > spare)
    }
}

impl Dispatcher {
    /// Takes the next attempt of a request, which tries at once. `None` if it waits. O(blocks + nodes).
    fn submit(&mut self, cx: Context, applicant: Applicant) -> Option<Verdict> {
        self.update_if_due(cx);
        let id = applicant.attempt.request;
        self.verdicts.remove(&id);
        cx.gateway.registry.waits(id);

        let cached_blocks = cx.cluster.holders().prefixes(&applicant.hashes).iter().map(|prefix| prefix.blocks).max().unwrap_or(0);
        let is_first = !self.requests.contains_key(&id);
        self.enqueue(cx, applicant, cached_blocks);
        if !self.waiting[&id].is_held {
            self.try_start(cx, id);
        }
        if is_first && self.waiting.contains_key(&id) {
            self.enforce_queue_limit(cx, id);
        }

        // A refused session is no error of the submission: its client gets the reason as an output.
        let verdict = self.verdicts.extract_if(id..=id, |_, verdict| !matches!(verdict, Verdict::SessionsFull(_))).next()?;
        self.woken.retain(|woken| *woken != id);
        Some(verdict.1)
    }

    fn enqueue(&mut self, cx: Context, applicant: Applicant, cached_blocks: u32) {
        let id = applicant.attempt.request;
        let is_first = !self.requests.contains_key(&id);
        if is_first {
            self.open(cx, &applicant, cached_blocks);
        }

        let waiter = self.waiter(cx, applicant, cached_blocks);
        self.accounts[waiter.account].waiting += 1;
        assert!(self.waiting.insert(id, waiter).is_none(), "a request submits one attempt at a time");
        if is_first {
            self.hold_if_full(cx, id);
        }
    }

    fn open(&mut self, cx: Context, applicant: &Applicant, cached_blocks: u32) {
        let spec = &applicant.spec;
        let account = AccountId { is_flex: spec.is_flex, owner: applicant.key.owner() };
        self.accounts.open(account, &spec.tenant, cx.cluster.tenant_weight(&spec.tenant));
        cx.served.splitter.lock().offer(applicant.context_tokens());

        let turn = self.recognise(cx, applicant, cached_blocks);
        let bill = Bill::new(applicant);
        let request = Request { account, arrived: applicant.started, turn, bill, holder: None, wait_log: spec.wait_log.clone() };
        self.requests.insert(applicant.attempt.request, request);
    }

    fn waiter(&mut self, cx: Context, applicant: Applicant, cached_blocks: u32) -> Waiter {
        let request = self.requests.get_mut(&applicant.attempt.request).expect("it has just been opened");
        request.holder = None;

        let spec = &applicant.spec;
        let tokens = applicant.context_tokens();
        let cached_tokens = cached_blocks.saturating_mul(applicant.model.layout.block_tokens.into()).min(tokens - 1);
        let prices = Prices::of(&self.capacity);
        let answer_tokens = cx.served.answers.means().tokens.map_or(1, |mean| mean as u32).min(applicant.max_new());
        let alone_us = self.capacity.split.map_or(0, |split| split.times.prompt_us(cached_tokens.into(), tokens.into()));
        let slo = objective(cx.cluster, spec).filter(|slo| applicant.is_new && slo.ttft_us < u64::MAX);

        Waiter {
            account: request.account,
            cost_us: prices.prompt_us(cached_tokens, tokens) + prices.output_us(tokens, answer_tokens),
            uncached_tokens: tokens - cached_tokens,
            patience: 1.0,
            urgency: applicant.urgency(),
            granted_priority: granted_priority(cx.cluster, spec),
            ttft_slo: slo.map(|slo| Duration::from_micros(slo.ttft_us)),
            alone: Duration::from_micros(alone_us),
            is_held: false,
            announced: None,
            last_try: None,
            waited_beside_free: Duration::ZERO,
            applicant,
        }
    }

    /// A tenant leaves others as many of the gateway's places as it has requests waiting. So do its new sessions, for its older ones.
    fn enforce_queue_limit(&mut self, cx: Context, id: RequestId) {
        let waiter = &self.waiting[&id];
        let free_places = cx.gateway.running_max(cx.cluster).saturating_sub(cx.gateway.registry.running());
        if self.accounts[waiter.account].waiting <= free_places.max(1) {
            return;
        }

        let is_new_session = waiter.is_held && self.requests[&id].turn.as_ref().is_some_and(|turn| turn.is_first);
        if is_new_session && !waiter.account.is_flex {
            self.refuse_session(cx.now, id);
        } else if cx.cluster.policy().tenants().nth(1).is_some() {
            self.decide(id, Verdict::QueueFull);
        }
    }

    /// Takes a request out of the queue.
    fn end_wait(&mut self, id: RequestId) -> Option<Waiter> {
        let waiter = self.waiting.remove(&id)?;
        self.accounts[waiter.account].waiting -= 1;
        self.reservations.cancel(id);
        Some(waiter)
    }

    fn decide(&mut self, id: RequestId, verdict: Verdict) {
        self.end_wait(id);
        self.verdicts.insert(id, verdict);
        self.woken.push(id);
    }

    fn standing(&self, now: Instant, waiter: &Waiter) -> Standing {
        // The request counts as if it had been charged on arrival. So cheap ones go first, and the cost of a large one fades.
        let pending_us = waiter.cost_us as f64 * self.accounts.kept_share(waiter.waited(now));
        Standing {
            owner: waiter.account.owner,
            is_flex: waiter.account.is_flex,
            usage_ns: self.accounts[waiter.account].usage_ns(pending_us, waiter.granted_priority < 0),
            priority: waiter.urgency,
            waited_us: waiter.waited(now).as_micros() as u64,
        }
    }

    /// A node has sent a token of a request.
    fn token(&mut self, now: Instant, token: &TokenOut) {
        let id = token.attempt.request;
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.bill.note_token(now, token);

        let account = &mut self.accounts[request.account];
        account.charge(request.bill.settle(&Prices::of(&self.capacity)));
        account.protected.take_if(|protected| *protected == id);
    }

    /// A request has ended, wherever it stood.
    fn close(&mut self, now: Instant, id: RequestId) {
        self.end_turn(now, id);
        self.end_wait(id);
        self.verdicts.remove(&id);

        let Some(request) = self.requests.remove(&id) else { return };
        let account = &mut self.accounts[request.account];
        account.requests -= 1;
        account.protected.take_if(|protected| *protected == id);
    }
}
