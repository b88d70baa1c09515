//! Executes a plan. Each thread has a part of it, a runtime and connections of its own; what a request waits for is decided by the plan, never
//! by how many are under way. Above [`Options::in_flight_max`] a request is not sent and counts as a failure.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Barrier, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::Full;
use hyper::Request;
use hyper::header::HeaderValue;
use millrace_files::escape::terminal;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::behavior::{Behavior, Ids};
use super::client::body::Writer;
use super::client::pool::Pool;
use super::client::tls::Tls;
use super::client::{Answer, Ended, Listening, attempt};
use super::clock::{SPIN, until};
use super::kind::{History, Kind, class_and_kind};
use super::live::Live;
use super::mix::Queued;
use super::plan::{Plan, Planned};
use super::record::{Outcome, Record};

/// Planned tokens of answers above which single gaps are not kept: 256 MB of them.
pub const GAPS_MAX: u64 = 64 << 20;
/// Bytes of bodies that each thread writes in advance.
const PREPARED_BYTES_MAX: usize = 64 << 20;
/// The header that names a turn's session, as opencode and Crush send it.
const SESSION_HEADER: &str = "x-session-id";
/// The headers of coding agents, as Claude Code sends them. A sub-agent sends both.
const AGENT_SESSION_HEADER: &str = "x-claude-code-session-id";
const SUBAGENT_HEADER: &str = "x-claude-code-agent-id";

/// Whether a run goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// It does.
    No,
    /// Nothing more is sent; what is under way ends by itself.
    Drain,
    /// What is under way ends now.
    Abort,
}

/// How a plan is run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Where to, and how requests are written.
    pub writer: Writer,
    /// Threads.
    pub threads: u32,
    /// Which part of the plan, of how many.
    pub part: (u32, u32),
    /// Due times are divided by this.
    pub speed: f64,
    /// Time for one request.
    pub timeout: Duration,
    /// Requests under way at a time, on all threads together; one more is dropped.
    pub in_flight_max: usize,
    /// Idle connections that are kept for later requests.
    pub idle_max: usize,
    /// When to begin; several generators agree on it. At once when absent.
    pub begin: Option<Instant>,
}

/// How the clients connect and behave, and which keys they send.
#[derive(Default)]
pub struct Client {
    pub(crate) tls: Option<Tls>,
    /// Their retries, session ids and cache marks.
    pub behavior: Behavior,
    pub(crate) tenants: Arc<TenantClients>,
}

/// What a run with tenants sends beyond its plan.
#[derive(Default)]
pub(crate) struct TenantClients {
    /// The `authorization` header of each tenant that has a key of its own.
    pub authorizations: BTreeMap<String, HeaderValue>,
}

struct Shared {
    plan: Arc<Plan>,
    options: Options,
    live: Arc<Live>,
    stop: watch::Receiver<Stop>,
    started: Arc<OnceLock<Instant>>,
    keep_gaps: bool,
    pool: Pool,
    behavior: Behavior,
    tenants: Arc<TenantClients>,
    /// For each kind of failed request, the server's first message.
    messages: Arc<Mutex<BTreeMap<Outcome, String>>>,
}

/// What a run gave.
#[derive(Debug)]
pub struct Ran {
    /// When it began.
    pub started: Instant,
    /// Every request that was taken up, by number.
    pub records: Vec<Record>,
}

/// Runs a plan to its end, or until `stop`. Blocks; `started` is set when the clock starts.
///
/// # Errors
/// Threads or sockets cannot be had.
pub fn replay(
    plan: &Arc<Plan>,
    options: &Options,
    client: &Client,
    live: &Arc<Live>,
    stop: &watch::Receiver<Stop>,
    started: &Arc<OnceLock<Instant>>,
) -> Result<Ran> {
    let (index, of) = options.part;
    let users = plan.header.users;
    ensure!(users.is_none_or(|users| users >= of), "a closed loop of fewer users than generators");
    // A thread without a user would leave its part of the plan unasked.
    let threads = options.threads.clamp(1, users.map_or(u32::MAX, |users| users / of));
    let barrier = Arc::new(Barrier::new(threads as usize));
    let parts: Vec<Vec<Vec<u32>>> = (0..threads).map(|thread| plan.part(index + of * thread, of * threads)).collect();
    live.planned.store(parts.iter().flatten().map(|unit| unit.len() as u64).sum(), Relaxed);
    let output: u64 = plan.requests.iter().map(|request| u64::from(request.out)).sum();
    let messages = Arc::new(Mutex::new(BTreeMap::new()));
    let mut records = std::thread::scope(|scope| {
        let start = |(number, units): (u32, Vec<Vec<u32>>)| {
            let users = users.map(|users| (users - index - of * number).div_ceil(of * threads));
            let shared = Shared {
                plan: plan.clone(),
                options: options.clone(),
                live: live.clone(),
                stop: stop.clone(),
                started: started.clone(),
                keep_gaps: output <= GAPS_MAX,
                pool: Pool::new(&options.writer.target, options.idle_max).with_tls(client.tls.as_ref()),
                behavior: client.behavior,
                tenants: client.tenants.clone(),
                messages: messages.clone(),
            };
            let barrier = barrier.clone();
            scope.spawn(move || thread(Arc::new(shared), units, users, &barrier))
        };
        let running: Vec<_> = (0..).zip(parts).map(start).collect();
        let ended =
            running.into_iter().map(|thread| thread.join().unwrap_or_else(|_| anyhow::bail!("a generator thread panicked")));
        ended.collect::<Result<Vec<_>>>().map(|parts| parts.concat())
    })?;
    for (outcome, message) in messages.lock().unwrap_or_else(PoisonError::into_inner).iter() {
        eprintln!("first {}: {:.300}", outcome.word(), terminal(message));
    }

    records.sort_by_key(|record| record.i);
    let started = *started.get().context("the run never began")?;
    Ok(Ran { started, records })
}

/// `users` are those of this thread, in a closed loop.
fn thread(shared: Arc<Shared>, mut units: Vec<Vec<u32>>, users: Option<u32>, barrier: &Barrier) -> Result<Vec<Record>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (queued, at_once) = Queued::take(&shared.plan, &mut units);
    let prepared = Prepared::new(&shared, &units);
    barrier.wait();
    let runtime = runtime?;
    let begin = shared.options.begin.unwrap_or_else(|| Instant::now() + 2 * SPIN);
    shared.started.get_or_init(|| begin);
    Ok(match users {
        None => runtime.block_on(shared.open(units, prepared, queued, at_once)),
        Some(users) => runtime.block_on(shared.closed(units, users)),
    })
}

/// Bodies of requests to come, written while there is time.
struct Prepared {
    bodies: VecDeque<Bytes>,
    bytes: usize,
    next: usize,
}

impl Prepared {
    fn new(shared: &Shared, units: &[Vec<u32>]) -> Self {
        let mut prepared = Self { bodies: VecDeque::new(), bytes: 0, next: 0 };
        if shared.plan.header.users.is_none() {
            while prepared.one_more(shared, units) {}
        }
        prepared
    }

    fn one_more(&mut self, shared: &Shared, units: &[Vec<u32>]) -> bool {
        let Some(unit) = units.get(self.next).filter(|_| self.bytes < PREPARED_BYTES_MAX) else { return false };
        let body = shared.body(unit[0], &[]);
        self.bytes += body.len();
        self.next += 1;
        self.bodies.push_back(body);
        true
    }

    fn take(&mut self, shared: &Shared, units: &[Vec<u32>], at: usize) -> Bytes {
        match self.bodies.pop_front() {
            Some(body) => {
                self.bytes -= body.len();
                body
            }
            None => {
                self.next = at + 1;
                shared.body(units[at][0], &[])
            }
        }
    }
}

impl Shared {
    fn started(&self) -> Instant {
        *self.started.get().expect("set before any request")
    }

    fn now_ns(&self) -> u64 {
        Instant::now().saturating_duration_since(self.started()).as_nanos() as u64
    }

    fn request(&self, i: u32) -> &Planned {
        &self.plan.requests[i as usize]
    }

    fn body(&self, i: u32, answers: &[Answer]) -> Bytes {
        let request = self.request(i);
        self.options.writer.marked_body(&self.plan, request, answers, self.behavior.marks(&self.plan, request))
    }

    fn stopped(&self) -> bool {
        *self.stop.borrow() != Stop::No
    }

    /// Waits; false when the run was stopped first.
    async fn wait_until(&self, due_ns: u64) -> bool {
        let at = self.started() + Duration::from_nanos(due_ns);
        let mut stop = self.stop.clone();
        tokio::select! {
            () = until(at) => !self.stopped(),
            _ = stop.wait_for(|stop| *stop != Stop::No) => false,
        }
    }

    async fn open(
        self: Arc<Self>,
        units: Vec<Vec<u32>>,
        mut prepared: Prepared,
        queued: Queued,
        at_once: Vec<Vec<u32>>,
    ) -> Vec<Record> {
        let (mut running, mut records) = (JoinSet::new(), Vec::with_capacity(units.len()));
        let queued = Arc::new(Mutex::new(queued));
        if !at_once.is_empty() && self.wait_until(0).await {
            for unit in at_once {
                let body = self.body(unit[0], &[]);
                running.spawn(self.clone().user(unit, self.now_ns(), body, queued.clone()));
            }
        }
        for (at, unit) in units.iter().enumerate() {
            let due_ns = (self.request(unit[0]).due_ns as f64 / self.options.speed) as u64;
            let body = prepared.take(&self, &units, at);
            while self.now_ns() + 2 * (SPIN.as_nanos() as u64) < due_ns && prepared.one_more(&self, &units) {
                tokio::task::yield_now().await; // a token that arrives is noted now, not after all bodies are written
            }
            if !self.wait_until(due_ns).await {
                break;
            }
            while let Some(done) = running.try_join_next() {
                records.extend(done.expect("a request does not panic"));
            }
            running.spawn(self.clone().user(unit.clone(), due_ns, body, queued.clone()));
        }
        records.extend(running.join_all().await.into_iter().flatten());
        records
    }

    /// A session, and after it those that its tenant's closed loop gives to the same user.
    async fn user(self: Arc<Self>, unit: Vec<u32>, due_ns: u64, body: Bytes, queued: Arc<Mutex<Queued>>) -> Vec<Record> {
        let first = self.request(unit[0]);
        let mut records = self.clone().unit(unit, due_ns, body).await;
        while !self.stopped() {
            let Some(unit) = queued.lock().unwrap_or_else(PoisonError::into_inner).next(&self.plan, first) else { break };
            let body = self.body(unit[0], &[]);
            records.extend(self.clone().unit(unit, self.now_ns(), body).await);
        }
        records
    }

    async fn closed(self: Arc<Self>, units: Vec<Vec<u32>>, users: u32) -> Vec<Record> {
        let (units, next) = (Arc::new(units), Arc::new(AtomicUsize::new(0)));
        let mut running = JoinSet::new();
        for _ in 0..users {
            let (shared, units, next) = (self.clone(), units.clone(), next.clone());
            running.spawn(async move {
                let mut records = Vec::new();
                if !shared.wait_until(0).await {
                    return records;
                }
                while let Some(unit) = units.get(next.fetch_add(1, Relaxed)).filter(|_| !shared.stopped()) {
                    let body = shared.body(unit[0], &[]);
                    let due_ns = shared.now_ns();
                    records.extend(shared.clone().unit(unit.clone(), due_ns, body).await);
                }
                records
            });
        }
        running.join_all().await.concat()
    }

    /// The turns of a session, or one request. A turn that fails takes the later ones with it: they would need its answer.
    async fn unit(self: Arc<Self>, unit: Vec<u32>, due_ns: u64, body: Bytes) -> Vec<Record> {
        let mut records = Vec::with_capacity(unit.len());
        let mut history = History::default();
        let (mut due_ns, mut body) = (due_ns, Some(body));
        for (at, i) in unit.iter().enumerate() {
            let body = body.take().unwrap_or_else(|| self.body(*i, history.answers(&self.plan, self.request(*i))));
            if at > 0 && !self.wait_until(due_ns).await {
                break;
            }
            let mut answer = Answer::default();
            let record = self.one(*i, due_ns, body, &mut answer).await;
            let after_ms = unit.get(at + 1).map_or(0, |next| self.request(*next).after_ms);
            due_ns = record.end_ns + u64::from(after_ms) * 1_000_000;
            let (whole, end_ns) = (record.ok(), record.end_ns);
            records.push(record);
            history.push(&self.plan, self.request(*i), answer);
            if !whole {
                if !self.stopped() {
                    records.extend(unit[at + 1..].iter().map(|i| self.not_asked(*i, end_ns)));
                }
                break;
            }
        }
        records
    }

    async fn one(&self, i: u32, due_ns: u64, body: Bytes, answer: &mut Answer) -> Record {
        let request = self.request(i);
        let mut record = Record { i, class: request.class, due_ns, sent_ns: self.now_ns(), ..Record::default() };
        record.outcome = if self.live.began() > self.options.in_flight_max as u64 {
            Outcome::Dropped
        } else {
            self.retried(request, body, &mut record, answer).await
        };
        record.end_ns = self.now_ns();
        self.live.ended(&record);
        record
    }

    fn not_asked(&self, i: u32, at_ns: u64) -> Record {
        let (class, outcome) = (self.request(i).class, Outcome::NotAsked);
        let record = Record { i, class, due_ns: at_ns, sent_ns: at_ns, end_ns: at_ns, outcome, ..Record::default() };
        self.live.began();
        self.live.ended(&record);
        record
    }

    async fn retried(&self, request: &Planned, body: Bytes, record: &mut Record, answer: &mut Answer) -> Outcome {
        let mut retries = 0;
        loop {
            let Ended { outcome, refusal, message, engine_us } = self.answered(request, body.clone(), record, answer).await;
            record.engine_us = engine_us;
            match refusal.and_then(|refusal| self.behavior.retries.wait_after(request, refusal, retries)) {
                Some(wait) if self.wait_until(self.now_ns() + wait.as_nanos() as u64).await => retries += 1,
                _ => {
                    if let Some(message) = message {
                        self.messages.lock().unwrap_or_else(PoisonError::into_inner).entry(outcome.clone()).or_insert(message);
                    }
                    return outcome;
                }
            }
        }
    }

    async fn answered(&self, request: &Planned, body: Bytes, record: &mut Record, answer: &mut Answer) -> Ended {
        let Ok(http) = self.http_request(request, body) else { return Outcome::Malformed.into() };
        let how = Listening { started: self.started(), keep_gaps: self.keep_gaps, tokens: self.least_tokens(request) };
        let mut stop = self.stop.clone();
        tokio::select! {
            ended = attempt(&self.pool, http, how, record, answer) => ended,
            () = tokio::time::sleep(self.options.timeout) => Outcome::Timeout.into(),
            _ = stop.wait_for(|stop| *stop == Stop::Abort) => Outcome::Unfinished.into(),
        }
    }

    /// A session's id includes the plan's digest, so that the sessions of two plans on one cluster stay apart. `--header` overrides it.
    fn http_request(&self, request: &Planned, body: Bytes) -> Result<Request<Full<Bytes>>> {
        let mut http = self.options.writer.request(body, &self.plan.digest, request.i.into())?;
        if let Some(authorization) = self.tenants.authorizations.get(class_and_kind(&self.plan, request.class).0) {
            http.headers_mut().insert(hyper::header::AUTHORIZATION, authorization.clone());
        }
        if let Some(Ids { session, subagent }) = self.behavior.ids(&self.plan, request) {
            let id = HeaderValue::try_from(format!("{}-{session}", self.plan.digest))?;
            let header = if Kind::of(&self.plan, request) == Kind::Plain { SESSION_HEADER } else { AGENT_SESSION_HEADER };
            http.headers_mut().entry(header).or_insert(id);
            if let Some(subagent) = subagent {
                let id = HeaderValue::try_from(format!("{}-{session}-{subagent}", self.plan.digest))?;
                http.headers_mut().entry(SUBAGENT_HEADER).or_insert(id);
            }
        }
        Ok(http)
    }

    /// Without `ignore_eos` an answer may end early.
    fn least_tokens(&self, request: &Planned) -> u32 {
        if self.options.writer.extensions { request.out } else { 1 }
    }
}
