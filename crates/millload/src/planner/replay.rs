//! The clients of a simulated cluster: they send a plan's requests when due and record them, as `millload run` does over HTTP.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::ControlFlow;

use millload::behavior::{Behavior, Ids};
use millload::kind::{History, class_and_kind};
use millload::mix::Queued;
use millload::plan::Plan;
use millload::record::{Digest, Outcome, Record, ServerTimes};
use millload::retry::Refusal;
use millrace_control::failure::FailureReason;
use millrace_control::pause::Answered;
use millrace_control::types::{
    DEFAULT_TENANT, FailureKind, Output, RequestSpec, SESSION_RETRY_AFTER_S, SubmitError, Timings, Usage,
};
use millrace_simulator::{Fault, Simulator, ending_at};
use millrace_types::message::{Breakpoint, PromptImages, Retain, TOKENS_MAX};
use millrace_types::sampling::{Sampling, mix};

/// The `Retry-After` of a gateway's 429 that has no estimate of its own.
const RETRY_AFTER_S: u32 = 1;
/// The lifetime of a `cache_control` mark without a `ttl`.
const MARK_S: u32 = 300;
/// A turn of this class follows a final answer.
const QUESTION_CLASS: &str = "question";

/// How a plan is replayed.
#[derive(Default)]
pub struct Options {
    /// Due times are divided by this.
    pub speed: f64,
    /// Keeps every interval between tokens, and a digest of each answer.
    pub is_detailed: bool,
    /// Each class of the plan is the tenant of its name.
    pub class_tenants: bool,
    /// The classes that are sent at the flex tier.
    pub flex_classes: Vec<String>,
    /// Microsecond, node and fault, in the order of time.
    pub faults: Vec<(u64, String, Fault)>,
    /// What requests state as their limit, unless their answer is longer; 0 to state the answer's length.
    pub max_tokens: u32,
    /// Turns are sent as plain token ids, in which a gateway finds no breakpoints.
    pub no_breakpoints: bool,
    pub behavior: Behavior,
    /// Nothing is sent from this microsecond on.
    pub stop_us: Option<u64>,
}

pub struct Replay<'a> {
    plan: &'a Plan,
    options: &'a Options,
    simulator: &'a mut Simulator,
    /// Requests that will be sent: microsecond and number.
    due: BinaryHeap<Reverse<(u64, u32)>>,
    /// The first requests of the sessions that no user of a closed loop has begun, last first.
    unstarted: Vec<u32>,
    /// The same for the tenants of a mixed plan.
    queued: Queued,
    /// By request: the next turn of its session, the answers of the turns before it, and its own tokens.
    next_turns: Vec<Option<u32>>,
    histories: Vec<History<Vec<u32>>>,
    answers: Vec<Vec<u32>>,
    breakpoints: Vec<Vec<Breakpoint>>,
    records: Vec<Record>,
    retries: Vec<u32>,
    in_flight: usize,
    /// Ended, and not shown to the caller yet.
    ended: Vec<u32>,
}

impl<'a> Replay<'a> {
    pub fn new(simulator: &'a mut Simulator, plan: &'a Plan, options: &'a Options) -> Self {
        let (mut units, count) = (plan.units(), plan.requests.len());
        let mut next_turns = vec![None; count];
        units.iter().flat_map(|unit| unit.windows(2)).for_each(|turns| next_turns[turns[0] as usize] = Some(turns[1]));
        let (queued, at_once) = Queued::take(plan, &mut units);
        let mut unstarted: Vec<u32> = units.iter().rev().map(|unit| unit[0]).collect();
        let due_us = |i: u32| (plan.requests[i as usize].due_ns as f64 / 1e3 / options.speed) as u64;
        let mut due: BinaryHeap<_> = match plan.header.users {
            Some(users) => (0..users).map_while(|_| unstarted.pop()).map(|i| Reverse((0, i))).collect(),
            None => unstarted.drain(..).map(|i| Reverse((due_us(i), i))).collect(),
        };
        due.extend(at_once.iter().map(|unit| Reverse((0, unit[0]))));
        let records =
            plan.requests.iter().map(|request| Record { i: request.i, class: request.class, ..Record::default() }).collect();
        Self {
            plan,
            options,
            simulator,
            due,
            unstarted,
            queued,
            next_turns,
            histories: vec![History::default(); count],
            answers: vec![Vec::new(); count],
            breakpoints: super::breakpoints::of_plan(plan),
            records,
            retries: vec![0; count],
            in_flight: 0,
            ended: Vec::new(),
        }
    }

    /// Starts the users of a closed loop evenly over this time, instead of all at once.
    pub fn ramp_up(mut self, us: u64) -> Self {
        let gap_us = us / self.due.len().max(1) as u64;
        let firsts = self.due.into_sorted_vec().into_iter().rev();
        self.due = (0..).zip(firsts).map(|(user, Reverse((_, i)))| Reverse((user * gap_us, i))).collect();
        self
    }

    /// Runs to the plan's end, or until `on_end`, which sees each request as it ends, breaks. Returns all records, by number.
    pub fn run(mut self, mut on_end: impl FnMut(&Record) -> ControlFlow<()>) -> Vec<Record> {
        let mut faults = self.options.faults.iter().peekable();
        while self.in_flight > 0 || self.next_due_us().is_some() {
            let next_us = self.next_due_us().unwrap_or(u64::MAX);
            let fault = faults.peek().filter(|(at_us, ..)| *at_us <= next_us).copied();
            match (self.simulator.run_until(fault.map_or(next_us, |(at_us, ..)| *at_us)), fault) {
                (Some((number, output)), _) => self.hear(number as u32, output),
                (None, Some((_, node, fault))) => {
                    self.simulator.inject(node, *fault);
                    faults.next();
                }
                (None, None) => self.due.pop().into_iter().for_each(|Reverse((_, i))| self.send(i)),
            }
            if self.ended.drain(..).any(|i| on_end(&self.records[i as usize]).is_break()) {
                break;
            }
        }
        self.records
    }

    fn next_due_us(&self) -> Option<u64> {
        let Reverse((at_us, _)) = *self.due.peek()?;
        self.options.stop_us.is_none_or(|stop_us| at_us < stop_us).then_some(at_us)
    }

    fn now_ns(&self) -> u64 {
        self.simulator.now_us() * 1000
    }

    fn send(&mut self, i: u32) {
        let (request, now_ns) = (&self.plan.requests[i as usize], self.now_ns());
        let (record, retries) = (&mut self.records[i as usize], self.retries[i as usize]);
        if retries == 0 {
            (record.due_ns, record.sent_ns, record.connected_ns) = (now_ns, now_ns, now_ns);
        }
        let seed = mix(self.plan.header.seed) ^ u64::from(i);
        let prompt = self.plan.prompt(request, self.histories[i as usize].answers(self.plan, request));
        let left = self.simulator.context_tokens().min(TOKENS_MAX).saturating_sub(prompt.len());
        let max_new = request.out.max(left.min(self.options.max_tokens as usize) as u32);
        let sampling = Sampling { temperature: 1.0, top_p: 1.0, top_k: 0, seed, max_new, eos: Vec::new(), ignore_eos: true };
        let sampling = if max_new > request.out { ending_at(sampling, prompt.len() as u32 + request.out - 1) } else { sampling };
        let (class, _) = class_and_kind(self.plan, request.class);
        let tenant = if self.options.class_tenants { class } else { DEFAULT_TENANT };
        let mut spec = RequestSpec::new(tenant.into(), prompt, sampling);
        spec.is_flex = self.options.flex_classes.iter().any(|flex| flex == class);
        if let Some(ids) = self.options.behavior.ids(self.plan, request) {
            spec.session = session_key(ids);
            spec.parent_session = session_key(Ids { subagent: None, ..ids });
        }
        if self.options.behavior.marks(self.plan, request) {
            let ends = [super::breakpoints::system_tokens(request), request.prompt_tokens() as u32];
            spec.options.retain.extend(ends.map(|tokens| Retain::new(tokens, MARK_S)));
        }
        if self.simulator.keeps_states() && !self.options.no_breakpoints {
            spec.options.breakpoints.clone_from(&self.breakpoints[i as usize]);
        }
        self.in_flight += 1;
        match self.simulator.submit(u64::from(retries) << 32 | u64::from(i), spec) {
            Ok(()) => {}
            Err(SubmitError::NoCapacity | SubmitError::OverLimit(_)) => self.refuse(i, Refusal::retry_after_s(RETRY_AFTER_S)),
            Err(SubmitError::TooLate { retry_after_s, .. }) => self.refuse(i, Refusal::retry_after_s(retry_after_s)),
            Err(SubmitError::NoNodes { .. } | SubmitError::NotReady(_)) => self.end(i, Outcome::Status(503)),
            Err(SubmitError::TooLong { .. } | SubmitError::Invalid(_) | SubmitError::Suspended(_)) => {
                self.end(i, Outcome::Status(400))
            }
            Err(SubmitError::KeyRevoked) => self.end(i, Outcome::Status(401)),
        }
    }

    fn hear(&mut self, i: u32, output: Output) {
        let now_ns = self.now_ns();
        let record = &mut self.records[i as usize];
        match output {
            Output::Token { token, .. } => {
                if record.chunks == 0 {
                    record.first_ns = now_ns;
                } else {
                    let gap_us = u32::try_from((now_ns - record.last_ns) / 1000).unwrap_or(u32::MAX);
                    record.gap_max_us = record.gap_max_us.max(gap_us);
                    record.gaps_us.extend(self.options.is_detailed.then_some(gap_us));
                }
                (record.last_ns, record.chunks) = (now_ns, record.chunks + 1);
                self.answers[i as usize].push(token);
            }
            Output::Finished { stats, .. } => {
                self.prefill_during_pause(i, &stats.usage.timings);
                let record = &mut self.records[i as usize];
                record.engine_us = Some(stats.engine_us);
                let Usage { prompt_tokens, completion_tokens, cached_tokens, .. } = stats.usage;
                (record.prompt_tokens, record.output_tokens, record.cached_tokens) =
                    (prompt_tokens, completion_tokens, Some(cached_tokens));
                record.server = Some(server_times(stats.usage));
                let is_whole = completion_tokens == self.plan.requests[i as usize].out;
                self.end(i, if is_whole { Outcome::Ok } else { Outcome::Short });
            }
            Output::Failed { kind: FailureKind::NoCapacity, reason, .. } if record.chunks == 0 => self.refuse(i, refusal(reason)),
            Output::Failed { kind, .. } => self.end(i, Outcome::Status(status(kind))),
            _ => {}
        }
    }

    /// If the session's next turn is a question, its history is as long as this turn's prompt and answer.
    fn prefill_during_pause(&mut self, i: u32, timings: &Timings) {
        let Some(next) = self.next_turns[i as usize].map(|next| &self.plan.requests[next as usize]) else { return };
        let class = &self.plan.header.classes[usize::from(next.class)].name;
        if class != QUESTION_CLASS {
            return;
        }
        let answer = &self.answers[i as usize];
        let mut answers = self.histories[i as usize].answers(self.plan, next).to_vec();
        let prompt = self.plan.prompt(&self.plan.requests[i as usize], &answers);
        answers.push(answer.clone());
        let mut history = self.plan.prompt(next, &answers);
        history.truncate((prompt.len() + answer.len()).min(history.len() - 1));
        let tenant = if self.options.class_tenants { class } else { DEFAULT_TENANT };
        let images = &PromptImages::default();
        let answered = Answered { prompt: &prompt, images, answer, has_reasoning: true, is_marked: false, timings };
        self.simulator.prefill_during_pause(i.into(), RequestSpec::greedy(tenant.into(), history, 1), answered);
    }

    /// The request got 429 before its first token.
    fn refuse(&mut self, i: u32, refusal: Refusal) {
        let at = i as usize;
        let Some(wait) = self.options.behavior.retries.wait_after(&self.plan.requests[at], refusal, self.retries[at]) else {
            return self.end(i, Outcome::Status(429));
        };
        self.in_flight -= 1;
        self.retries[at] += 1;
        self.due.push(Reverse((self.simulator.now_us() + wait.as_micros() as u64, i)));
    }

    /// A turn that fails takes the later ones with it.
    fn end(&mut self, i: u32, outcome: Outcome) {
        let (now_us, now_ns, at) = (self.simulator.now_us(), self.now_ns(), i as usize);
        self.in_flight -= 1;
        let (record, answer) = (&mut self.records[at], std::mem::take(&mut self.answers[at]));
        (record.end_ns, record.outcome) = (now_ns, outcome);
        if self.options.is_detailed && record.ok() {
            let mut digest = Digest::default();
            digest.tokens(&answer);
            record.answer = Some(digest.value());
        }
        self.ended.push(i);
        let mut history = std::mem::take(&mut self.histories[at]);
        if let Some(next) = self.next_turns[at].filter(|_| record.ok()) {
            history.push(self.plan, &self.plan.requests[at], answer);
            self.histories[next as usize] = history;
            return self.due.push(Reverse((now_us + u64::from(self.plan.requests[next as usize].after_ms) * 1000, next)));
        }
        for later in std::iter::successors(self.next_turns[at], |turn| self.next_turns[*turn as usize]) {
            let record = &mut self.records[later as usize];
            (record.due_ns, record.sent_ns, record.end_ns, record.outcome) = (now_ns, now_ns, now_ns, Outcome::NotAsked);
            self.ended.push(later);
        }
        self.due.extend(self.unstarted.pop().map(|first| Reverse((now_us, first))));
        self.due.extend(self.queued.next(self.plan, &self.plan.requests[at]).map(|unit| Reverse((now_us, unit[0]))));
    }
}

/// The session that the HTTP API makes of a request's ids. A sub-agent's id counts before its parent's.
fn session_key(Ids { session, subagent }: Ids) -> u64 {
    (u64::from(subagent.unwrap_or(0)) << 32) + u64::from(session) + 1
}

/// The 429 that the HTTP API makes of a failure for lack of capacity.
fn refusal(reason: Option<FailureReason>) -> Refusal {
    Refusal::retry_after_s(if reason == Some(FailureReason::SessionsFull) { SESSION_RETRY_AFTER_S } else { RETRY_AFTER_S })
}

const fn status(kind: FailureKind) -> u16 {
    match kind {
        FailureKind::Rejected | FailureKind::TooLarge => 400,
        FailureKind::NoCapacity => 429,
        FailureKind::Attempts => 502,
        FailureKind::Deadline => 504,
        _ => 503,
    }
}

fn server_times(Usage { timings, .. }: Usage) -> ServerTimes {
    let mut times = ServerTimes {
        ttft_us: timings.ttft_us,
        gateway_us: timings.ttft_us,
        route_us: timings.route_us,
        total_us: timings.total_us,
        attempts: timings.attempts,
        decode: timings.decode_node.unwrap_or_default(),
        ..ServerTimes::default()
    };
    if let Some(prefill) = timings.prefill {
        (times.queue_us, times.compute_us, times.prefill) = (prefill.queue_us, prefill.compute_us, prefill.node);
    }
    if let Some(transfer) = timings.handover {
        (times.transfer_us, times.exposed_us, times.moved_bytes) = (transfer.transfer_us, transfer.exposed_us, transfer.bytes);
    }
    times
}
