//! The history of prompts in admin queries: gateways share it, and `cache lookup` explains a request with it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_admin::Error;
use millrace_admin::cache::{CachedPrefix, Lookup};
use millrace_admin::prompt::{ApiRefusal, HttpBody};
use millrace_api::adapters::{self, Api};
use millrace_api::error::ApiError;
use millrace_api::fields::Object;
use millrace_api::generation::{Context, Generation};
use millrace_api::images::{self, Attachment, Description, IMAGES_MAX, Source};
use millrace_api::request::Rules;
use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::vision::{ImageHeader, file_digest};
use millrace_control::history::{History, Page, Summary};
use millrace_control::types::{DEFAULT_TENANT, RequestSpec};
use millrace_net::shutdown::Shutdown;
use millrace_types::ids::ReplicaId;
use millrace_types::message::Adapter;

use super::Admin;
use super::peers::PeerRequest;
use crate::tenant::TenantId;

const FORGET_INTERVAL: Duration = Duration::from_secs(10);
/// A gateway that starts asks the others for their histories at this interval, until one has answered or the tries are used up.
const COPY_INTERVAL: Duration = Duration::from_millis(250);
const COPY_TRIES_MAX: u32 = 240;
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pages of the largest history.
const PAGES_MAX: u32 = 4096;
/// The prompts of one query have about so many tokens.
const BATCH_TOKENS: u32 = 1 << 20;
const APIS: [(&str, Api); 4] =
    [("chat", Api::Chat), ("completions", Api::Completions), ("messages", Api::Messages), ("responses", Api::Responses)];

/// The first prompt of a body as a gateway would submit it.
pub(super) struct Request {
    pub(super) spec: RequestSpec,
    pub(super) model: String,
    pub(super) reading: Reading,
}

/// Which API has read a body.
pub(super) struct Reading {
    pub(super) api: String,
    pub(super) refused: Option<ApiRefusal>,
}

impl Admin {
    /// Sends the other gateways the summaries of this one's prompts. A gateway that misses some explains less.
    pub(crate) async fn share_prompts(self: Arc<Self>, over: Shutdown) {
        let (cache, mut forget) = (&self.dispatcher.journal().cache, tokio::time::interval(FORGET_INTERVAL));
        loop {
            let mut unsent = tokio::select! {
            unsent = cache.take_unsent() => unsent.into_iter(),
            _ = forget.tick() => {
            cache.forget_deleted_tenants();
            continue;
            }
            _ = over.wait() => return,
            };
            while unsent.len() > 0 && !self.proposer.roster.others().is_empty() {
                let (mut batch, mut tokens) = (Vec::new(), 0);
                while let Some(summary) = (tokens < BATCH_TOKENS).then(|| unsent.next()).flatten() {
                    tokens += summary.tokens;
                    batch.push(Summary::clone(&summary));
                }
                self.texts_of_others(PeerRequest::Prompts { summaries: batch }.encode()).await;
            }
        }
    }

    /// Takes over the longest history that another gateway has, so that a restart changes no explanation and no prediction.
    pub(crate) async fn copy_history(self: Arc<Self>, over: Shutdown) {
        for _ in 0..COPY_TRIES_MAX {
            let answers = self.ask_others::<Page>(PeerRequest::PromptHistory { cursor: 0 }.encode()).await;
            let pages = answers.into_iter().filter_map(|(id, answer)| Some((id, answer?)));
            if let Some((id, first)) = pages.max_by_key(|(_, page)| page.summaries()) {
                if first.summaries() == 0 {
                    return;
                }
                if let Some(copy) = self.read_history(id, first).await {
                    return self.dispatcher.journal().cache.history.lock().replace_with(copy);
                }
            }
            if tokio::time::timeout(COPY_INTERVAL, over.wait()).await.is_ok() {
                return;
            }
        }
    }

    /// `None` if the gateway stops answering.
    async fn read_history(&self, from: ReplicaId, mut page: Page) -> Option<History> {
        let mut copy = History::default();
        for _ in 0..PAGES_MAX {
            let next_cursor = page.next_cursor();
            copy.add_page(page);
            let Some(cursor) = next_cursor else { break };
            let query = PeerRequest::PromptHistory { cursor }.encode();
            page = serde_json::from_str(&self.proposer.replicas.query(from, query, PAGE_TIMEOUT).await.ok()?).ok()?;
        }
        Some(copy)
    }

    pub(super) fn history_page(&self, cursor: u64) -> Page {
        self.dispatcher.journal().cache.history.lock().page(cursor)
    }

    pub(super) fn add_prompts(&self, summaries: Vec<Summary>) {
        for summary in summaries.into_iter().filter(|summary| self.models().named(&summary.model).is_some()) {
            self.dispatcher.journal().cache.history.lock().add(Arc::new(summary));
        }
    }

    pub(super) fn own_prompt(&self, owner: u64, id: u128) -> Option<Arc<Summary>> {
        self.dispatcher.journal().cache.history.lock().summary(owner, id)
    }

    /// Gets the summary of a tenant's response from the other gateways, unless it is here.
    pub(crate) async fn fetch_prompt(&self, tenant: &TenantId, id: u128) {
        let history = &self.dispatcher.journal().cache.history;
        let Some(owner) = tenant.owner.filter(|owner| id != 0 && history.lock().summary(owner.0, id).is_none()) else { return };
        let answers = self.ask_others::<Summary>(PeerRequest::Prompt { owner: owner.0, id: format!("{id:032x}") }.encode()).await;
        if let Some(summary) = answers.into_iter().find_map(|(_, answer)| answer) {
            history.lock().remember(Arc::new(summary));
        }
    }

    /// What a request would find on the node that has the most of it, and why no more.
    pub(super) async fn lookup_request(&self, asked: HttpBody) -> Result<Lookup, Error> {
        let Request { spec, model, reading } = self.read_request(asked).await?;
        let (dispatcher, cache) = (self.bound(Some(&model))?, &self.dispatcher.journal().cache);
        let (block_tokens, gone) =
            (dispatcher.model().layout.block_tokens, || Error::not_found(format!("tenant {:?}", spec.tenant)));
        let survey = dispatcher.gateway().survey(Instant::now(), &spec).ok_or_else(gone)?;
        let mut prompt = cache.prompt(&spec, &model, block_tokens, survey).ok_or_else(gone)?;
        let (block_tokens, tokens, holdings) = (u32::from(block_tokens), prompt.summary.tokens, &prompt.survey.holdings);
        let reachable = holdings.iter().filter(|holding| !holding.is_lost);
        if let Some(best) = reachable.max_by_key(|holding| holding.blocks).filter(|_| !prompt.found.bypasses_cache) {
            (prompt.found.node, prompt.found.cached_tokens) =
                (Some(best.node), best.blocks.min(tokens.saturating_sub(1) / block_tokens) * block_tokens);
        }
        let cache_miss = cache.describe(&cache.explain(&prompt));
        let cluster = self.proposer.cluster.read();
        let nodes = holdings.iter().filter_map(|holding| {
            let name = cluster.node(holding.node)?.name.clone();
            Some(CachedPrefix { name, cached_blocks: holding.blocks, cached_tokens: (holding.blocks * block_tokens) as usize })
        });
        Ok(Lookup {
            prompt_tokens: tokens as usize,
            block_tokens: block_tokens as usize,
            blocks: (tokens / block_tokens) as usize,
            nodes: nodes.collect(),
            cache_miss: Some(cache_miss),
            api: Some(reading.api),
            refused: Some(reading.refused),
        })
    }

    pub(super) async fn read_request(&self, HttpBody { request, tenant, model, api }: HttpBody) -> Result<Request, Error> {
        let usage = |error: ApiError| Error::usage(format!("--request: {}", error.message));
        let api = api.as_deref().map(api_named).transpose()?;
        let tenant = tenant.unwrap_or_else(|| DEFAULT_TENANT.into());
        let tenant_key =
            self.proposer.cluster.read().tenant(&tenant).copied().ok_or_else(|| Error::not_found(format!("tenant {tenant:?}")))?;
        let mut body = millrace_api::fields::parse(request.as_bytes(), request.len()).map_err(usage)?;
        let name = model.as_deref().or(adapters::model(&body).map_err(usage)?);
        let (served, adapter) = self.target(&tenant, name)?;
        let images_max = self.config.flags.api.limit_mm_per_prompt.unwrap_or(IMAGES_MAX);
        let (files, overrides, tokens_max) =
            (self.files(&served)?, self.config.flags.api.overrides(), self.dispatcher.tokens_max());
        let pool_tokens = self.dispatcher.gateway().pool_tokens_max(Instant::now(), &served).unwrap_or(usize::MAX);
        let pixels_max = self.dispatcher.gateway().image_pixels_max(&served);
        let read = move || {
            let rules = Rules { checkpoint: &files.checkpoint, model: served.name(), answer_max: 0, tokens_max };
            let context =
                Context { overrides, block_tokens: served.declared.layout.block_tokens.into(), pool_tokens, ..rules.into() };
            let first = api.unwrap_or_else(|| Api::of_body(&body));
            let mut attachments = take_images(rules.checkpoint, first, &mut body, images_max).map_err(usage)?;
            for attachment in &mut attachments {
                attachment.place.pixels_max = pixels_max;
            }
            let described: Result<Vec<_>, _> = attachments.into_iter().map(|image| describe_image(&tenant, image)).collect();
            images::describe(&mut body, &described.map_err(usage)?);
            let (mut generation, reading) = read_body(&context, &body, first, api.is_none())?;
            let mut spec = RequestSpec::new(tenant, generation.prompts.swap_remove(0), generation.sampling);
            (spec.tenant_key, spec.options, spec.outline) =
                (Some(tenant_key), generation.extras.options, generation.extras.outline);
            spec.cache_salt = generation.cache_salt;
            set_adapter(&mut spec, adapter);
            Ok(Request { spec, model: served.name().to_owned(), reading })
        };
        tokio::task::spawn_blocking(read).await.map_err(Error::failed)?
    }
}

/// Gives a request its adapter, whose blocks it shares only with requests of the same one.
pub(super) fn set_adapter(spec: &mut RequestSpec, adapter: Option<Adapter>) {
    if let Some(adapter) = &adapter {
        spec.cache_salt = adapter.salt(&spec.cache_salt);
    }
    spec.options.adapter = adapter;
}

/// Takes the images out of a body. Those for a model of text stay, so that the API refuses them.
fn take_images(checkpoint: &Checkpoint, api: Api, body: &mut Object, images_max: usize) -> Result<Vec<Attachment>, ApiError> {
    if matches!(checkpoint.vision(), Ok(Some(_))) { images::take(api, body, images_max) } else { Ok(Vec::new()) }
}

/// Reads an image's header. A query neither decodes nor fetches an image.
fn describe_image(tenant: &str, Attachment { place, source, .. }: Attachment) -> Result<Description, ApiError> {
    let Source::File(bytes) = source else { return Err(place.error("is a URL, which is not fetched here; give its data instead")) };
    let header = ImageHeader::read(&bytes).map_err(|problem| place.error(problem))?;
    Ok(Description::new(place, (file_digest(tenant, &bytes), &bytes), header.size))
}

/// Reads a body with `api`. Chat Completions and Messages look alike, so after a guess, a body that one of them refuses goes to
/// the other.
fn read_body(context: &Context, body: &Object, api: Api, is_guess: bool) -> Result<(Generation, Reading), Error> {
    let error = match api.read(context, body) {
        Ok((generation, _)) => return Ok((generation, Reading { api: api_name(api).into(), refused: None })),
        Err(error) => error,
    };
    let refusal = Error::usage(format!("--request: the {} API refuses it: {}", api_name(api), error.message));
    // An API that finds the prompt too long has understood the body. The other could only accept it by ignoring a part.
    if !is_guess || error.code == "context_length_exceeded" {
        return Err(refusal);
    }
    let other = match api {
        Api::Chat => Api::Messages,
        Api::Messages => Api::Chat,
        Api::Completions | Api::Responses => return Err(refusal),
    };
    match other.read(context, body) {
        Ok((generation, _)) => {
            let refused = ApiRefusal { api: api_name(api).into(), message: error.message };
            Ok((generation, Reading { api: api_name(other).into(), refused: Some(refused) }))
        }
        Err(error) => Err(refusal.with_note(&format!("; so does the {} API: {}", api_name(other), error.message))),
    }
}

fn api_named(name: &str) -> Result<Api, Error> {
    let found = APIS.into_iter().find(|(known, _)| *known == name);
    found
        .map(|(_, api)| api)
        .ok_or_else(|| Error::usage(format!("--api: expected chat, completions, messages or responses, not {name:?}")))
}

fn api_name(api: Api) -> &'static str {
    APIS.into_iter().find(|(_, known)| *known == api).map(|(name, _)| name).expect("every API has a name")
}
