//! Prefill during the pause, at the gateway: keeps a chat's body until its answer is final, and renders the next question's history.
//!
//! The memory and the threads for that are apart from those of requests, so no request waits or is refused for it. What does not fit is
//! skipped. `millrace_api::pause` renders, and `millrace_control::pause` has the rules.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_api::adapters::Api;
use millrace_api::generation::Generation;
use millrace_api::pause::{self, Answer, Asked};
use millrace_api::transcript::{End, Token};
use millrace_control::pause::{Answered, Files, Outcome};
use millrace_control::types::{RequestSpec, RequestStats, Timings};
use millrace_types::ids::{RequestId, TokenId};
use millrace_types::message::PromptImages;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Gateway;
use super::images::Images;
use crate::models::ModelFiles;
use crate::tenant::{Client, TenantId};

/// The largest body that is rendered again: about a million tokens.
pub(super) const BODY_BYTES_MAX: usize = 4 << 20;
/// The bodies and prompts that are kept take this share of the memory. Of the first GiB they take half as much.
const KEPT_PARTS: u64 = 8;
/// A request counts for at least this much, which bounds the number that wait for a thread.
const KEPT_BYTES_MIN: usize = 16 << 10;
/// One history is rendered at a time for so many processors.
const PROCESSORS_PER_THREAD: usize = 4;
/// A history that has waited this long for a thread is skipped.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// What all tenants share.
pub(super) struct Renderer {
    threads: Arc<Semaphore>,
    bytes_max: usize,
    tenants: Mutex<HashMap<TenantId, Share>>,
}

struct Share {
    bytes: usize,
    /// A tenant has one place in the queue for a thread.
    turn: Arc<Semaphore>,
}

/// A request's part of its tenant's [`Share`], until it is dropped.
struct Kept {
    renderer: Arc<Renderer>,
    tenant: TenantId,
    bytes: usize,
    turn: Arc<Semaphore>,
}

/// A request as the gateway has read it.
pub(super) struct Turn<'a> {
    pub api: Api,
    pub client: &'a Client,
    pub files: &'a Arc<ModelFiles>,
    /// With its stored history, and without its images. `None` beyond [`BODY_BYTES_MAX`].
    pub body: Option<Bytes>,
    pub excerpt: Option<pause::Excerpt>,
    pub images: &'a Images,
    pub generation: &'a Generation,
}

/// Follows the answer of a chat. Dropping it does nothing.
pub(super) struct Pause {
    gateway: Gateway,
    api: Api,
    client: Client,
    files: Arc<ModelFiles>,
    body: Bytes,
    excerpt: Option<pause::Excerpt>,
    images: Images,
    /// The next question's request, without its prompt.
    next: RequestSpec,
    prompt: Vec<TokenId>,
    prompt_images: PromptImages,
    is_marked: bool,
    tokens: Vec<TokenId>,
    answer: Answer,
    kept: Kept,
}

impl Renderer {
    pub(super) fn new(processors: usize) -> Self {
        let memory_bytes = millrace_host::Limit::tightest().bytes;
        let bytes_max = ((memory_bytes - memory_bytes.min(1 << 30) / 2) / KEPT_PARTS) as usize;
        let threads = Arc::new(Semaphore::new((processors / PROCESSORS_PER_THREAD).max(1)));
        Self { threads, bytes_max, tenants: Mutex::default() }
    }

    /// A tenant may have half of what the others leave.
    fn keep(self: &Arc<Self>, tenant: &TenantId, bytes: usize) -> Option<Kept> {
        let mut tenants = self.tenants.lock();
        let all: usize = tenants.values().map(|share| share.bytes).sum();
        let own = tenants.get(tenant).map_or(0, |share| share.bytes);
        if own + bytes > self.bytes_max.saturating_sub(all - own) / 2 {
            return None;
        }
        let share = tenants.entry(tenant.clone()).or_insert_with(|| Share { bytes: 0, turn: Arc::new(Semaphore::new(1)) });
        share.bytes += bytes;
        Some(Kept { renderer: self.clone(), tenant: tenant.clone(), bytes, turn: share.turn.clone() })
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        let mut tenants = self.renderer.tenants.lock();
        let Some(share) = tenants.get_mut(&self.tenant) else { return };
        share.bytes -= self.bytes;
        if share.bytes == 0 {
            tenants.remove(&self.tenant);
        }
    }
}

impl Gateway {
    /// Keeps what the next question's history is rendered from, if there is memory for it.
    pub(super) fn follow(&self, turn: Turn) -> Option<Box<Pause>> {
        let Turn { api, client, files, body, excerpt, images, generation } = turn;
        let rules = self.app.dispatcher.gateway();
        if !self.prefix_caching || !rules.prefills_during_pauses() {
            return None;
        }
        let prompt = &generation.prompts[0];
        let excerpt_bytes = excerpt.as_ref().map_or(0, |excerpt| excerpt.json().len());
        let bytes = |body: &Bytes| (body.len() + excerpt_bytes + size_of_val(prompt.as_slice())).max(KEPT_BYTES_MIN);
        let kept = body.as_ref().and_then(|body| self.renderer.keep(&client.id, bytes(body)));
        let Some((body, kept)) = body.zip(kept) else {
            rules.routing.pauses.count(Outcome::Busy);
            return None;
        };
        let mut next = client.request(Vec::new(), generation.sampling.clone());
        next.cache_salt.clone_from(&generation.cache_salt);
        next.options.adapter.clone_from(&generation.extras.options.adapter);
        Some(Box::new(Pause {
            gateway: self.clone(),
            api,
            client: client.clone(),
            files: files.clone(),
            body,
            excerpt,
            images: images.clone(),
            next,
            prompt: prompt.clone(),
            prompt_images: generation.extras.options.images.clone(),
            is_marked: !generation.extras.options.retain.is_empty(),
            tokens: Vec::new(),
            answer: Answer::default(),
            kept,
        }))
    }
}

impl Pause {
    pub(super) fn token(&mut self, token: &Token) {
        self.tokens.push(token.id);
        self.answer.extend(&token.deltas);
    }

    /// The answer has ended. If it is final, a task of its own goes on.
    pub(super) fn end(mut self: Box<Self>, end: &End, stats: &RequestStats) {
        self.answer.extend(&end.deltas);
        if self.answer.is_final() {
            tokio::spawn(self.render_in_turn(stats.usage.timings.clone()));
        }
    }

    async fn render_in_turn(self: Box<Self>, timings: Timings) {
        let turn = async {
            let own = self.kept.turn.clone().acquire_owned().await;
            (own, self.kept.renderer.threads.clone().acquire_owned().await)
        };
        let Ok(turn) = tokio::time::timeout(WAIT_MAX, turn).await else {
            return self.gateway.app.dispatcher.gateway().routing.pauses.count(Outcome::Busy);
        };
        tokio::task::spawn_blocking(move || {
            self.prefill(&timings);
            drop(turn);
        });
    }

    fn prefill(self, timings: &Timings) {
        let Self {
            gateway,
            api,
            client,
            files,
            body,
            excerpt,
            images,
            mut next,
            prompt,
            prompt_images,
            is_marked,
            tokens,
            answer,
            kept: _kept,
        } = self;
        let unbound = gateway.app.dispatcher.gateway();
        let Ok(rules) = unbound.bind(&files.served, None) else { return unbound.routing.pauses.count(Outcome::NoNode) };
        let mut outcome = Outcome::Unchanged;
        let read_body = || {
            let Ok(mut body) = gateway.parse(&body) else {
                outcome = Outcome::Busy;
                return None;
            };
            images.describe(&mut body);
            Some(body)
        };
        let context = gateway.context(&client, &files);
        let has_reasoning = answer.has_reasoning();
        let answered = Answered { prompt: &prompt, images: &prompt_images, answer: &tokens, has_reasoning, is_marked, timings };
        let asked = Asked { api, context: &context, prompt: &prompt, keeps_states: rules.keeps_states(&files.served) };
        let is_rewritten = |next: &[TokenId]| answered.is_rewritten(next, context.block_tokens as usize);
        let excerpt = excerpt.and_then(|excerpt| gateway.parse(excerpt.json()).ok());
        if excerpt.and_then(|excerpt| pause::grown_prompt(asked, excerpt, &answer)).is_some_and(|next| !is_rewritten(&next)) {
            return rules.routing.pauses.count(Outcome::Unchanged);
        }

        let Some(history) = pause::history(asked, read_body, &answer, is_rewritten) else {
            return rules.routing.pauses.count(outcome);
        };
        next.tokens = history.tokens;
        next.options.images = history.images;
        next.options.breakpoints = history.breakpoints;
        let files = Files { bytes: images.file_bytes(), guard: Box::new(images) };
        rules.prefill_during_pause(Instant::now(), RequestId(rand::random()), next, answered, Some(files));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_keeps_half_of_what_the_others_leave() {
        let renderer = Arc::new(Renderer { bytes_max: 1000, ..Renderer::new(1) });
        let keep = |owner, bytes| renderer.keep(&TenantId::of("tenant", owner), bytes);
        let first = keep(1, 500).unwrap();
        assert!(keep(1, 1).is_none() && keep(2, 251).is_none() && keep(2, 250).is_some());
        drop(first);
        assert!(renderer.tenants.lock().is_empty());
    }
}
