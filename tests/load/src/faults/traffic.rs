//! Clients that stream answers without a pause, from a few prompts with beginnings in common, and look at every token: the checksum
//! engine's answers depend on every byte of KV, so they are known from a quiet moment.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use millload::client::body::Writer;
use millload::client::pool::{IDLE_MAX, Pool};
use millload::client::{Answer, Listening, completions, exchange};
use millload::record::{Outcome, Record};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Beginnings, and prompts that share each.
const GROUPS: u32 = 4;
const TAILS: u32 = 4;
/// Tokens of a beginning, and of the rest.
const SHARED: u32 = 288;
const REST: u32 = 24;
/// Clients with short and with long answers, and their tokens.
const CLIENTS: [(usize, usize); 2] = [(5, 24), (2, 160)];
/// A request that takes longer hangs.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(40);

/// A request that ended.
#[derive(Clone, Debug)]
pub(super) struct Request {
    /// The record's times count from here.
    pub begun: Instant,
    pub record: Record,
    /// The tokens that came, where those must not be.
    pub wrong: Option<String>,
}

impl Request {
    /// Whether it has every token as it must be.
    pub(super) fn right(&self) -> bool {
        self.record.ok() && self.wrong.is_none()
    }

    pub(super) fn ended(&self) -> Instant {
        self.begun + Duration::from_nanos(self.record.end_ns)
    }

    /// The longest wait for the next piece of the answer, or for its end.
    pub(super) fn longest_pause_ms(&self) -> f64 {
        let (first_ns, last_ns) = (self.record.first_ns, self.record.end_ns - self.record.last_ns);
        (first_ns.max(last_ns) as f64 / 1e6).max(f64::from(self.record.gap_max_us) / 1e3)
    }
}

struct Shared {
    writer: Writer,
    pool: Pool,
    answers: Vec<Vec<u32>>,
    /// Names the round: other rounds' blocks are not found.
    salt: AtomicU64,
    done: std::sync::Mutex<Vec<Request>>,
}

/// Running clients.
pub(super) struct Traffic {
    shared: Arc<Shared>,
    clients: JoinSet<()>,
    stop: watch::Sender<bool>,
}

fn prompt(number: usize) -> Vec<u32> {
    let (group, tail) = (number as u32 % GROUPS, number as u32 / GROUPS);
    let shared = (0..SHARED).map(|i| 3 + (i * 7 + group * 31) % 290);
    shared.chain((0..REST).map(|i| 3 + (i * 11 + tail * 17 + group) % 290)).collect()
}

impl Traffic {
    /// Learns the answers, and starts the clients.
    pub(super) async fn start(http: SocketAddr) -> Result<Self> {
        let writer = completions(&format!("http://{http}")).await?;
        let pool = Pool::new(&writer.target, IDLE_MAX);
        let (salt, done) = (AtomicU64::new(0), std::sync::Mutex::default());
        let mut shared = Shared { writer, pool, answers: Vec::new(), salt, done };
        let longest = CLIENTS.iter().map(|(_, tokens)| *tokens).max().unwrap_or_default();
        for number in 0..(GROUPS * TAILS) as usize {
            let (record, ids) = shared.ask(number, longest, Instant::now()).await;
            ensure!(record.ok() && ids.len() == longest, "no answer in a quiet moment: {record:?}");
            shared.answers.push(ids);
        }
        let (shared, stop, mut clients) = (Arc::new(shared), watch::Sender::new(false), JoinSet::new());
        let kinds = CLIENTS.into_iter().flat_map(|(count, tokens)| std::iter::repeat_n(tokens, count));
        for (number, tokens) in kinds.enumerate() {
            clients.spawn(run(shared.clone(), number, tokens, stop.subscribe()));
        }
        Ok(Self { shared, clients, stop })
    }

    /// Begins a round: every prompt is asked for once, so that it is cached somewhere.
    pub(super) async fn warm(&self, round: u64) -> Result<()> {
        self.shared.salt.store(round, Relaxed);
        for number in 0..(GROUPS * TAILS) as usize {
            let request = self.shared.request(number, 1).await;
            ensure!(request.right(), "before any fault: {request:?}");
        }
        Ok(())
    }

    /// The requests that ended since the last call.
    pub(super) fn take(&self) -> Vec<Request> {
        std::mem::take(&mut *self.shared.done.lock().unwrap_or_else(std::sync::PoisonError::into_inner))
    }

    pub(super) async fn stop(mut self) {
        self.stop.send_replace(true);
        while self.clients.join_next().await.is_some() {}
    }
}

async fn run(shared: Arc<Shared>, number: usize, tokens: usize, stop: watch::Receiver<bool>) {
    let prompts = (GROUPS * TAILS) as usize;
    let mut turn = number * 5;
    while !*stop.borrow() {
        turn += 1 + number;
        let request = shared.request(turn % prompts, tokens).await;
        shared.done.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(request);
    }
}

impl Shared {
    async fn request(&self, number: usize, tokens: usize) -> Request {
        let begun = Instant::now();
        let (record, ids) = self.ask(number, tokens, begun).await;
        let want = &self.answers[number][..tokens];
        let right = if record.ok() { want == ids } else { want.starts_with(&ids) };
        Request { begun, record, wrong: (!right).then(|| format!("{ids:?} instead of {want:?}")) }
    }

    /// What came of a request for so many tokens after a prompt.
    async fn ask(&self, number: usize, tokens: usize, started: Instant) -> (Record, Vec<u32>) {
        let body = json!({
            "model": self.writer.model, "prompt": prompt(number), "max_tokens": tokens, "ignore_eos": true, "temperature": 0,
            "return_token_ids": true, "stream": true, "stream_options": {"include_usage": true},
            "cache_salt": format!("round {}", self.salt.load(Relaxed)),
        });
        let request = self.writer.request(body.to_string().into(), "", number as u64 + 1).expect("all headers are our own");
        let how = Listening { started, keep_gaps: false, tokens: tokens as u32 };
        let (mut record, mut answer) = (Record::default(), Answer::default());
        let outcome = timeout(REQUEST_WAIT_MAX, exchange(&self.pool, request, how, &mut record, &mut answer)).await;
        (record.outcome, record.end_ns) = (outcome.unwrap_or(Outcome::Timeout), how.now_ns());
        (record, answer.tokens)
    }
}
