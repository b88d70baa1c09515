//! Runs the lines of a batch, and writes its results in the format of its API.

use std::pin::pin;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use millrace_admin::batches::Batch;
use millrace_api::batch::{self, Pool, Request, Row};
use millrace_control::jobs::{Ending, Entry};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{MissedTickBehavior, interval};

use super::log::{self, Flushed, LOG, Log};
use super::runner::{Running, Task};
use super::staging::{self, LINES, Line, PLAN, Place, Syntax};
use super::{End, Halt, Job, anthropic, openai, persist};
use crate::http::Gateway;
use crate::http::error::ApiError;
use crate::http::stored::blob::Blob;
use crate::http::stored::items::{Charge, ItemId, ItemKind, Meta, READS_MAX, Shelf, unreadable};
use crate::http::stored::routes::Asked;
use crate::http::stored::store::{Space, Store};

const PROGRESS: &str = "progress";
/// Anthropic's request body, until its lines are copied.
pub(super) const UPLOAD: &str = "upload";
/// The requests of a job that are open at a time, and their bytes.
const OPEN_MAX: usize = 1024;
const OPEN_BYTES_MAX: usize = 32 << 20;
/// A killed gateway loses the results of this time, and its successor computes them again.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// Results of this size are written at once.
const UNWRITTEN_BYTES_MAX: usize = 4 << 20;

pub(super) type BatchMeta = Meta<Job<Spec, Outcome>>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Spec {
    /// Its path below `/v1/`.
    pub endpoint: String,
    pub lines: u32,
    pub model: Option<String>,
    /// Only OpenAI's API has these.
    pub input_file_id: Option<String>,
    pub metadata: Value,
    pub output_ttl_s: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub progress: Progress,
    /// The sizes of the results, and with OpenAI's API of the errors.
    pub output_bytes: u64,
    pub error_bytes: u64,
}

/// The sum of the rows in the log.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    pub succeeded: u32,
    pub failed: u32,
    /// The job ended before them.
    pub unanswered: u32,
    pub usage: Usage,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Usage {
    pub input_tokens: u64,
    pub cached_tokens: u64,
    pub output_tokens: u64,
    pub reasoning_tokens: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Verdict {
    Succeeded,
    Failed,
    Unanswered,
}

/// A row of the log.
#[derive(Serialize, Deserialize)]
pub(super) struct LineResult {
    pub verdict: Verdict,
    usage: Usage,
    /// As the client will download it, without its line feed.
    pub json: String,
}

/// A batch as it is now.
pub(super) struct Status {
    pub id: ItemId,
    pub meta: BatchMeta,
    pub progress: Progress,
    pub cancelled_s: Option<u64>,
}

pub(super) const fn leftovers(_: &Spec) -> &'static [&'static str] {
    &[LOG, LINES, PLAN, PROGRESS, UPLOAD]
}

/// Copies the lines of `source`, and starts their job. It stays for `ttl_s`.
pub(super) async fn create(
    asked: &Asked,
    id: ItemId,
    source: (Blob, u64),
    syntax: Syntax,
    spec: Spec,
    ttl_s: u64,
) -> Result<Status, ApiError> {
    let Asked { gateway, shelf, caller, .. } = asked;
    gateway.jobs.admit(shelf.space.tenant)?;
    let staged = staging::stage(gateway, shelf, id, source, syntax).await?;

    let spec = Spec { lines: staged.lines, model: staged.model, ..spec };
    let meta = Meta::new(Some(ttl_s), "", Job { creator: caller.identity(), spec, end: None });
    Task::create(gateway, shelf, id, &meta).await?;
    Ok(Status { id, meta, progress: Progress::default(), cancelled_s: None })
}

impl Status {
    pub async fn read(shelf: &Shelf, id: ItemId) -> Result<Option<Self>, ApiError> {
        // An end deletes these two after it is in the `meta`, so they are read first.
        let (progress, cancelled_s) = tokio::try_join!(shelf.get_json(id, PROGRESS), shelf.cancelled_s(id))?;
        let Some(meta): Option<BatchMeta> = shelf.meta(id).await? else { return Ok(None) };
        let (progress, cancelled_s) = match &meta.item.end {
            Some(end) => (end.outcome.as_ref().ok().map(|outcome| outcome.progress.clone()), end.cancelled_s),
            None => (progress, cancelled_s),
        };
        Ok(Some(Self { id, meta, progress: progress.unwrap_or_default(), cancelled_s }))
    }

    /// Of the batch that a request's path names.
    pub async fn find(asked: &Asked, kind: ItemKind) -> Result<Self, ApiError> {
        let id = asked.id(kind)?;
        Self::read(&asked.shelf, id).await?.ok_or_else(|| kind.not_found(id))
    }

    /// The same, after it has been cancelled unless it has ended.
    pub async fn cancel(asked: &Asked, kind: ItemKind) -> Result<Self, ApiError> {
        let status = Self::find(asked, kind).await?;
        if status.end().is_some() {
            return Ok(status);
        }
        asked.gateway.jobs.cancel(&asked.shelf, status.id).await?;
        Self::find(asked, kind).await
    }

    pub const fn end(&self) -> Option<&End<Outcome>> {
        self.meta.item.end.as_ref()
    }

    /// As OpenAI names it.
    pub fn name(&self) -> &'static str {
        match self.end().map(|end| (end.ending, end.outcome.is_ok())) {
            None if self.cancelled_s.is_some() => "cancelling",
            None => "in_progress",
            Some((Ending::Revoked, _) | (_, false)) => "failed",
            Some((Ending::Finished, _)) => "completed",
            Some((Ending::Cancelled, _)) => "cancelled",
            Some((Ending::Expired, _)) => "expired",
        }
    }
}

impl Store {
    /// The newest batches of some tenants, for an operator.
    pub(crate) async fn batches(self: std::sync::Arc<Self>, spaces: Vec<Space>, limit: usize) -> Result<Vec<Batch>, ApiError> {
        let mut newest = Vec::new();
        for space in spaces {
            let shelf = Shelf { store: self.clone(), space, turns: None };
            let (own, others) = tokio::try_join!(shelf.list(ItemKind::Batch), shelf.list(ItemKind::MessageBatch))?;
            newest.extend(own.into_iter().take(limit).chain(others.into_iter().take(limit)).map(|listed| (listed, shelf.clone())));
        }
        newest.sort_by_key(|(listed, _)| std::cmp::Reverse(listed.written));

        let reads = Vec::from_iter(newest.iter().take(limit).map(|(listed, shelf)| Status::read(shelf, listed.id)));
        let all: Vec<_> = stream::iter(reads).buffered(READS_MAX).boxed().try_collect().await?;
        let summary = |status: Status| Batch {
            id: status.id.to_string(),
            status: status.name().to_owned(),
            endpoint: format!("/v1/{}", status.meta.item.spec.endpoint),
            created_at: status.meta.created_s,
            total: status.meta.item.spec.lines,
            completed: status.progress.succeeded,
            failed: status.progress.failed + status.progress.unanswered,
            tenant: status.meta.item.creator.tenant,
        };
        Ok(all.into_iter().flatten().map(summary).collect())
    }
}

impl Progress {
    fn add(&mut self, entry: &Entry<LineResult>) {
        for (_, LineResult { verdict, usage, .. }) in &entry.rows {
            *match verdict {
                Verdict::Succeeded => &mut self.succeeded,
                Verdict::Failed => &mut self.failed,
                Verdict::Unanswered => &mut self.unanswered,
            } += 1;
            self.usage.input_tokens += usage.input_tokens;
            self.usage.cached_tokens += usage.cached_tokens;
            self.usage.output_tokens += usage.output_tokens;
            self.usage.reasoning_tokens += usage.reasoning_tokens;
        }
    }
}

impl Usage {
    /// Of a response in any API.
    fn of(body: &str) -> Self {
        #[derive(Default, Deserialize)]
        struct Response {
            usage: Value,
        }
        let usage = serde_json::from_str::<Response>(body).unwrap_or_default().usage;
        let sum = |paths: &[&str]| paths.iter().filter_map(|path| usage.pointer(path)?.as_u64()).sum();
        Self {
            input_tokens: sum(&["/prompt_tokens", "/input_tokens", "/cache_read_input_tokens", "/cache_creation_input_tokens"]),
            cached_tokens: sum(&[
                "/prompt_tokens_details/cached_tokens",
                "/input_tokens_details/cached_tokens",
                "/cache_read_input_tokens",
            ]),
            output_tokens: sum(&["/completion_tokens", "/output_tokens"]),
            reasoning_tokens: sum(&["/completion_tokens_details/reasoning_tokens", "/output_tokens_details/reasoning_tokens"]),
        }
    }
}

impl LineResult {
    /// `ending` is why the line was not answered, if it was not.
    fn of(kind: ItemKind, row: &Row, ending: Option<Ending>) -> Self {
        let verdict = match (ending, &row.error) {
            (Some(_), _) => Verdict::Unanswered,
            (None, Some(_)) => Verdict::Failed,
            (None, None) => Verdict::Succeeded,
        };
        let json = if kind == ItemKind::Batch {
            serde_json::to_string(row).expect("a row is JSON")
        } else {
            anthropic::result(row, ending)
        };
        Self { verdict, usage: row.body().map(|body| Usage::of(body.get())).unwrap_or_default(), json }
    }
}

impl Line {
    fn into_request(self) -> Result<Request, Box<Row>> {
        let custom_id = serde_json::from_str(&self.custom_id).unwrap_or_default();
        match self.body {
            Ok(body) => Ok(Request { id: self.id, custom_id, line: self.number, route: "", body: body.into(), prefix: Vec::new() }),
            Err(cause) => Err(Row::bad_line(self.number, custom_id, cause)),
        }
    }
}

/// A batch that this gateway has claimed.
struct Run<'a> {
    task: &'a Task,
    meta: &'a BatchMeta,
    log: Log<'a, LineResult>,
    progress: Progress,
    unwritten_bytes: usize,
}

pub(super) fn run<'a>(task: &'a Task, meta: &'a BatchMeta) -> Running<'a, Outcome> {
    let work = async move {
        let mut progress = Progress::default();
        let log = Log::open(task, |entry| progress.add(entry)).await?;
        let mut run = Run { task, meta, log, progress, unwritten_bytes: 0 };
        if run.log.ledger.ending().is_none() {
            run.fill_log().await?;
        }

        let ending = run.log.ledger.ending().expect("a full log has its ending");
        let (output_bytes, error_bytes) = match task.id.kind {
            ItemKind::Batch => persist(|| openai::write_files(task, meta)).await?,
            _ => (persist(|| anthropic::write_results(task)).await?, 0),
        };
        Ok((ending, Outcome { progress: run.progress, output_bytes, error_bytes }))
    };
    work.boxed()
}

/// The rows of a log that has its ending.
pub(super) fn results(task: &Task) -> BoxStream<'static, Result<LineResult, ApiError>> {
    let id = task.id;
    let rows = stream::try_unfold((log::entries(task), false), move |(mut entries, has_ended)| async move {
        if has_ended {
            return Ok(None);
        }
        let entry: Entry<LineResult> = entries.try_next().await.ok().flatten().ok_or_else(|| unreadable(id, "has lost its log"))?;
        Ok::<_, ApiError>(Some((stream::iter(entry.rows).map(|(_, row)| Ok(row)), (entries, entry.ending.is_some()))))
    });
    rows.try_flatten().boxed()
}

impl Run<'_> {
    /// Gives each line its row, and ends the log.
    async fn fill_log(&mut self) -> Result<(), Halt> {
        let Task { shelf, id, .. } = self.task;
        let plan = persist(|| shelf.get(*id, PLAN)).await?.and_then(|bytes| postcard::from_bytes::<Vec<Place>>(&bytes).ok());
        let plan = plan.ok_or_else(|| Halt::Broken(unreadable(*id, "has lost its plan").message))?;

        let ending = self.answer_lines(&plan).await;
        if matches!(ending, Err(Halt::Stopped)) {
            self.flush_all().await?;
        }
        let ending = ending?;

        let (code, cause) = match ending {
            Ending::Finished | Ending::Cancelled => ("batch_cancelled", "the batch was cancelled before this request was answered"),
            Ending::Expired => ("batch_expired", "the batch's 24 hours ended before this request was answered"),
            Ending::Revoked => ("invalid_api_key", "the batch's API key was revoked before this request was answered"),
        };
        let mut rest = self.open_lines(&plan);
        while let Some((number, line)) = rest.try_next().await? {
            let result = match line.into_request() {
                Ok(request) => LineResult::of(id.kind, &Row::unanswered(&request, code, cause), Some(ending)),
                Err(row) => LineResult::of(id.kind, &row, None),
            };
            self.add(number, result);
            if self.unwritten_bytes > UNWRITTEN_BYTES_MAX {
                self.flush_all().await?;
            }
        }
        self.log.end(ending, |entry| self.progress.add(entry)).await
    }

    /// The lines without a row, in the order of the plan.
    fn open_lines(&self, plan: &[Place]) -> BoxStream<'static, Result<(u32, Line), Halt>> {
        let blob = Blob::new(&self.task.shelf, self.task.id, LINES);
        let open = Vec::from_iter((0..).zip(plan.iter().copied()).filter(|(number, _)| !self.log.ledger.is_done(*number)));
        let read = move |(number, (start, end)): (u32, Place)| {
            let blob = blob.clone();
            async move {
                let line = postcard::from_bytes(&persist(|| blob.read(start..end)).await?);
                Ok((number, line.map_err(|_| Halt::Broken(unreadable(blob.id, "has a damaged line").message))?))
            }
        };
        stream::iter(open).map(read).buffered(READS_MAX).boxed()
    }

    /// Runs lines until all have a row, or the job must end.
    async fn answer_lines(&mut self, plan: &[Place]) -> Result<Ending, Halt> {
        let (task, acting) = (self.task, self.task.acting(self.meta));
        let mut interruption = pin!(task.interruption(&acting, self.meta.created_s));
        let lanes = task.gateway.jobs.lanes(task.shelf.space.tenant);
        let _turn = tokio::select! {
            biased;
            ending = &mut interruption => return ending,
            turn = lanes.running.acquire() => turn,
        };

        // A job leaves half of its tenant's own limit to the tenant's other requests.
        let own_max = acting.last_known_caller(&HeaderMap::new()).map_or(0, |caller| caller.limits.running_max as usize);
        let mut pool = Pool::new(if own_max == 0 { OPEN_MAX } else { own_max.div_ceil(2).min(OPEN_MAX) }, OPEN_BYTES_MAX);
        let (mut lines, mut has_lines, mut is_stuck) = (self.open_lines(plan), true, false);
        let mut flushes = interval(FLUSH_INTERVAL);
        flushes.set_missed_tick_behavior(MissedTickBehavior::Delay);

        while has_lines || !pool.is_empty() {
            let is_due = self.unwritten_bytes > UNWRITTEN_BYTES_MAX && !is_stuck;
            tokio::select! {
                biased;
                ending = &mut interruption => return ending,
                () = async { if !is_due { flushes.tick().await; } } => is_stuck = self.flush().await?,
                Some((number, result)) = pool.next() => match result {
                    Some(result) => self.add(number, result),
                    None => return Ok(Ending::Revoked),
                },
                line = lines.next(), if has_lines && !is_stuck && !pool.is_full() => match line.transpose()? {
                    Some((number, line)) => self.start(&mut pool, &acting, number, line),
                    None => has_lines = false,
                },
            }
        }
        Ok(Ending::Finished)
    }

    /// The pool gives no result for a line whose key was refused.
    fn start(&mut self, pool: &mut Pool<(u32, Option<LineResult>)>, acting: &Gateway, number: u32, line: Line) {
        let kind = self.task.id.kind;
        let request = match (line.into_request(), self.task.shelf.check_quota(0)) {
            (Ok(request), Ok(())) => request,
            (Ok(request), Err(full)) => {
                return self.add(number, LineResult::of(kind, &Row::unanswered(&request, full.code, &full.message), None));
            }
            (Err(row), _) => return self.add(number, LineResult::of(kind, &row, None)),
        };

        let (gateway, endpoint) = (acting.clone(), self.meta.item.spec.endpoint.clone());
        pool.start(request.body.len(), async move {
            let post = || gateway.reply(&endpoint, HeaderMap::new(), request.body.clone());
            let reply = batch::answer(Duration::MAX, post).await.ok();
            (number, reply.map(|reply| LineResult::of(kind, &Row::of(&request, &reply), None)))
        });
    }

    fn add(&mut self, number: u32, result: LineResult) {
        self.unwritten_bytes += result.json.len();
        self.log.ledger.add(number, result);
    }

    /// Returns whether the store is unavailable.
    async fn flush(&mut self) -> Result<bool, Halt> {
        let entry = match self.log.flush().await? {
            Flushed::Written(entry) => entry,
            other => return Ok(matches!(other, Flushed::Stuck)),
        };
        self.progress.add(&entry);
        self.unwritten_bytes -= entry.rows.iter().map(|(_, row)| row.json.len()).sum::<usize>();

        // Only views read it.
        let _ = self.task.shelf.put_json(self.task.id, PROGRESS, &self.progress, Charge::Free).await;
        Ok(false)
    }

    async fn flush_all(&mut self) -> Result<(), Halt> {
        self.unwritten_bytes = 0;
        self.log.flush_all(|entry| self.progress.add(entry)).await
    }
}
