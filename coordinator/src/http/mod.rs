//! The gateway: HTTP in, validated requests to the dispatcher, responses out.
//!
//! `millrace_api` has what needs no cluster: authentication, each API's adapter, errors. Here `limits` bounds what a tenant runs,
//! `parsing` shares CPU and memory between tenants, `begin` starts or resumes the choices of a request, `answer` waits for their tokens,
//! `respond` and `streaming` send them, `clock` times, `metrics` counts and `scrape` decides who sees the counts. Where a request runs is the
//! dispatcher's decision.

mod answer;
mod batch;
mod begin;
mod clock;
mod cross_site;
mod embeddings;
mod images;
mod internal;
pub(crate) mod limits;
mod lora;
mod metrics;
mod misdirected;
mod models;
mod parsing;
mod pause;
mod places;
mod reset;
mod respond;
mod retry;
mod rewrite;
mod scores;
mod scrape;
mod standby;
mod stored;
mod streaming;
mod usage;
mod usage_route;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use millrace_api::adapters::{self, Api, ScoreRoute};
use millrace_api::chat::Overrides;
use millrace_api::cross_site::{CrossSiteRules, Listener};
use millrace_api::fields::{self, Object};
use millrace_api::generation::GrammarCheck;
use millrace_api::key_file::KeyFile;
use millrace_api::options::{ApiArgs, openapi};
use millrace_api::probes::{STALE_HEADER, STOPPING_HEADER, padding_of};
use millrace_api::server::Server;
use millrace_api::session;
use millrace_api::{auth, front, request};
use millrace_api::{body, error, generation, listen, request_id};
use millrace_cluster::cluster::TenantSetting;
use millrace_control::freshness::Standing;
use millrace_control::models::Served;
use millrace_control::types::{REQUEST_BUDGET, SubmitError};
use millrace_probes::{HealthServer, Probe, ready_response};
use millrace_telemetry::trace;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tracing::{Instrument, debug};

use self::auth::identify;
use self::begin::{Begin, Context};
use self::clock::Clock;
use self::error::ApiError;
use self::front::{FINGERPRINT_HEADER, Order};
use self::images::{Asker, ImageRules};
use self::limits::Limiter;
use self::metrics::Metrics;
use self::parsing::{Parsing, Turns, Work};
use self::request::Rules;
use self::respond::Count;
use self::standby::Wait;
use self::stored::{Jobs, Keeper};
pub(crate) use self::stored::{Space as ResponseSpace, Store as ResponseStore};
use crate::accounting::Bill;
use crate::admin::Admin;
use crate::app::App;
use crate::journal::Call;
use crate::models::{Checkpoints, ModelFiles};
use crate::tenant::{Client, Identity};
use crate::ui::Ui;

/// A client's own objective for the time to the first token, milliseconds: 429 when it is predicted to be missed.
pub(crate) const TTFT_HEADER: &str = "x-millrace-ttft-ms";
/// In a response, the request's id, which an error has nowhere else. In a request, the client's own id for it.
const ID_HEADER: &str = "x-request-id";
/// How often OpenAI's and Anthropic's SDKs have sent this request before.
const RETRY_COUNT_HEADER: &str = "x-stainless-retry-count";
/// The engine time of a response, in microseconds. A stream states it in a field of an event instead.
const ENGINE_TIME_HEADER: &str = "x-millrace-engine-us";

/// How long a request waits for a stale replica to catch up, as after a pause or a start.
const STALE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same while the replica itself keeps stalling.
const RECOVERY_WAIT_MAX: Duration = Duration::from_secs(60);

/// What handlers share.
#[derive(Clone)]
struct Gateway {
    app: Arc<App>,
    checkpoints: Checkpoints,
    metrics: Arc<Metrics>,
    responses: Option<Arc<ResponseStore>>,
    limiter: Arc<Limiter>,
    parsing: Parsing,
    renderer: Arc<pause::Renderer>,
    overrides: Overrides,
    prefix_caching: bool,
    allows_lora_updates: bool,
    allows_cache_reset: bool,
    images: ImageRules,
    keys: Option<KeyFile>,
    admin_keys: Option<KeyFile>,
    admin: Arc<Admin>,
    jobs: Arc<Jobs>,
    /// The caller of a job, whose requests have no key.
    acting: Option<Arc<Identity>>,
}

/// A request that has passed every check but the limits and its grammar's.
struct Parsed {
    served: Arc<Served>,
    begin: Begin,
    grammar: Option<GrammarCheck>,
    turns: Arc<Turns>,
    keeper: Option<Keeper>,
    session: u64,
}

/// The API's port and how clients get in.
pub(crate) struct Port {
    pub(crate) listener: TcpListener,
    pub(crate) server: Server,
    pub(crate) keys: Option<KeyFile>,
    pub(crate) api: ApiArgs,
    pub(crate) ui: Ui,
}

/// Serves until `app.shutdown` begins, then ends the open connections.
pub(crate) fn serve(app: Arc<App>, port: Port, health: &HealthServer) -> impl Future<Output = ()> + use<> {
    let (shutdown, metrics) = (app.shutdown.clone(), Metrics::new(&app));
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    if let Some(store) = &app.responses {
        tokio::spawn(stored::maintain(store.clone(), app.clone()));
    }
    if let Some(warning) = listen::file_limit_warning() {
        tracing::warn!("{warning}");
    }
    let memory = app.dispatcher.memory().clone();
    let gateway = Gateway {
        responses: app.responses.clone(),
        app,
        checkpoints: port.ui.admin.catalog.checkpoints.clone(),
        metrics,
        limiter: port.ui.admin.limiter.clone(),
        parsing: Parsing::new(processors, memory),
        renderer: Arc::new(pause::Renderer::new(processors)),
        overrides: port.api.overrides(),
        prefix_caching: !port.api.defaults.no_enable_prefix_caching,
        allows_lora_updates: port.api.allow_runtime_lora_updating,
        allows_cache_reset: port.api.allow_prefix_cache_reset,
        images: ImageRules::new(&port.api),
        keys: port.keys,
        admin_keys: port.ui.admin_keys.clone(),
        admin: port.ui.admin.clone(),
        jobs: Arc::default(),
        acting: None,
    };
    health.attach(Arc::new(gateway.clone()));
    let jobs = stored::supervise(gateway.clone());
    let rules = gateway.app.dispatcher.gateway().clone();
    let cross_site = cross_site::Guard::new(&gateway, CrossSiteRules::new(&port.api, Listener::of(&port.listener)));
    let router = port.api.cors().into_iter().fold(router(gateway), Router::layer).merge(port.ui.router());
    let router = router.layer(axum::middleware::from_fn_with_state(cross_site, cross_site::check));
    async move {
        // On the threads of the requests, so that the ticks show how far those are behind.
        tokio::spawn(async move {
            loop {
                rules.tick(Instant::now());
                tokio::time::sleep(millrace_control::stall::TICK_INTERVAL).await;
            }
        });
        tokio::join!(listen::serve(port.server, port.listener, router, async move { drop(shutdown.wait().await) }), jobs);
    }
}

fn router(gateway: Gateway) -> Router {
    Router::new()
        .route("/v1/completions", generates(Api::Completions))
        .route("/v1/chat/completions", generates(Api::Chat))
        .route(
            "/v1/responses",
            generates(Api::Responses).get(async || unsupported(StatusCode::METHOD_NOT_ALLOWED, "WebSocket mode", "use POST")),
        )
        .route("/v1/responses/input_tokens", tokenizes(Api::Responses, adapters::count_input_tokens))
        .route("/v1/responses/compact", post(rewrite::compact))
        .route("/pooling", post(async || unsupported(StatusCode::NOT_FOUND, "/pooling", "use /v1/embeddings")))
        .route(
            "/invocations",
            post(async || unsupported(StatusCode::NOT_FOUND, "SageMaker's /invocations", "use the routes under /v1")),
        )
        .route("/v1/responses/{id}", get(stored::retrieve).delete(stored::delete))
        .route("/v1/responses/{id}/input_items", get(stored::input_items))
        .route("/v1/messages", generates(Api::Messages))
        .route("/v1/messages/count_tokens", tokenizes(Api::Messages, adapters::count_tokens))
        .route("/v1/embeddings", post(embeddings::create))
        .route("/v1/rerank", scores::route(ScoreRoute::Rerank))
        .route("/v2/rerank", scores::route(ScoreRoute::Rerank))
        .route("/rerank", scores::route(ScoreRoute::Rerank))
        .route("/v1/score", scores::route(ScoreRoute::Score))
        .route("/score", scores::route(ScoreRoute::Score))
        .route("/tokenize", tokenizes(Api::Chat, adapters::tokenize))
        .route("/detokenize", tokenizes(Api::Chat, adapters::detokenize))
        .route("/tokenizer_info", get(models::tokenizer))
        .route("/openapi.json", get(async || Json(openapi())))
        .route("/v1/load_lora_adapter", post(lora::load))
        .route("/v1/unload_lora_adapter", post(lora::unload))
        .route("/reset_prefix_cache", post(reset::prefix_cache))
        .route("/server_info", get(lora::server_info))
        .route("/v1/usage", get(usage_route::get))
        .route("/v1/models", get(models::list))
        .route("/v1/models/{*id}", get(models::get))
        .route("/livez", get(|| async { "ok" }))
        .route("/health", get(ready))
        .route("/readyz", get(ready))
        .route("/ping", get(ready).post(ready))
        .route("/version", get(async || Json(json!({"version": env!("CARGO_PKG_VERSION")}))))
        .route("/", get(async || Redirect::temporary("/ui")))
        .route("/metrics", get(scrape::metrics))
        .merge(stored::router())
        .method_not_allowed_fallback(|request: Request| async move {
            let error = ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "this path takes another method");
            Api::of_path(request.uri().path()).error_response(error)
        })
        .fallback(misdirected::unknown_url)
        .with_state(gateway)
}

fn unsupported(status: StatusCode, feature: &str, instead: &str) -> ApiError {
    ApiError::new(status, "not_supported", format!("{feature} is not supported; {instead}"))
}

fn generates(api: Api) -> MethodRouter<Gateway> {
    post(move |State(gateway): State<Gateway>, headers: HeaderMap, body: Body| gateway.create(api, headers, body))
}

/// A route that needs only the tokenizer. Its errors have the format of `api`.
fn tokenizes(api: Api, answer: fn(&generation::Context, &Object) -> Result<Value, ApiError>) -> MethodRouter<Gateway> {
    post(async move |State(gateway): State<Gateway>, headers: HeaderMap, body: Body| {
        let answered = async {
            let caller = gateway.await_caller(&headers).await?;
            let turns = gateway.parsing.of(&caller.tenant);
            let asker = Asker { api, caller: &caller, turns: &turns };
            let (mut bytes, _held) = turns.read(&headers, body, gateway.image_bytes_max()).await?;
            let _history = gateway.take_stored(asker, &mut bytes, None).await?;
            gateway.rewrite(asker, &mut bytes, 0).await?;
            gateway.tokenize(asker, bytes, move |context, body| Ok(Json(answer(context, body)?).into_response())).await
        };
        gateway.count(api, &headers, answered.await)
    })
}

impl Gateway {
    async fn create(self, api: Api, headers: HeaderMap, body: Body) -> Response {
        let call = self.begin_call(api, &headers);
        self.record(api, &headers, &call, self.generate(api, &headers, body, &call)).await
    }

    /// Gives `answer` a body with its images described, and its model's tokenizer.
    async fn tokenize<T: Send + 'static>(
        &self,
        asker: Asker<'_>,
        mut bytes: Bytes,
        answer: impl FnOnce(&generation::Context, &Object) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let images = self.take_images(asker, &mut bytes, 0).await?;
        let (gateway, caller, size) = (self.clone(), asker.caller.clone(), bytes.len());
        let work = move || {
            let mut body = gateway.parse(&bytes)?;
            images.describe(&mut body);
            let files = gateway.named_or_first(&caller, &body)?;
            answer(&gateway.context(&caller, &files), &body)
        };
        asker.turns.run(Work::Body(size), work).await?
    }

    /// [`Self::caller`], after a moment's wait if this replica is stale.
    async fn await_caller(&self, headers: &HeaderMap) -> Result<Client, ApiError> {
        let arrived = Instant::now();
        let may_wait = |now| {
            let is_recovering = self.app.dispatcher.gateway().is_recovering(now);
            now < arrived + if is_recovering { RECOVERY_WAIT_MAX } else { STALE_WAIT_MAX }
        };
        while self.app.dispatcher.fresh().is_err() && may_wait(Instant::now()) {
            tokio::time::sleep(STALE_WAIT_MAX / 50).await;
        }
        self.caller(headers)
    }

    /// Who asks. A replica that may have missed a key's revocation lets nobody in.
    fn caller(&self, headers: &HeaderMap) -> Result<Client, ApiError> {
        self.app.dispatcher.fresh().map_err(|reason| SubmitError::NotReady(reason.into()))?;
        self.last_known_caller(headers)
    }

    /// For metrics, which are needed most when the replica is stale.
    fn last_known_caller(&self, headers: &HeaderMap) -> Result<Client, ApiError> {
        let cluster = self.app.cluster.read();
        if let Some(identity) = &self.acting {
            let revoked = || ApiError::new(StatusCode::UNAUTHORIZED, "invalid_api_key", "the job's API key or tenant is gone");
            return identity.client(&cluster, self.keys.as_ref()).ok_or_else(revoked);
        }
        let (caller, api_key) = identify(cluster.policy(), self.keys.as_ref(), headers)?;
        Ok(Client::new(&cluster, caller, api_key, self.keys.as_ref()))
    }

    /// Lists the request of a caller who has been let in.
    fn admit_call(&self, caller: &Client, call: &Call) {
        call.authenticated(&caller.id);
        call.count_in(self.admin.accounting.clone(), caller.account());
        call.set_flex(self.is_flex(caller));
    }

    fn is_flex(&self, caller: &Client) -> bool {
        self.app.cluster.read().tenant_setting(&caller.tenant, TenantSetting::FLEX) != 0
    }

    /// Refuses a tenant that is at a limit before its body is parsed. A recording needs the prompt, so the refusal then comes later.
    fn check_limits_early(&self, caller: &Client, api: Api) -> Result<(), ApiError> {
        if self.app.dispatcher.journal().cache.is_recording() {
            return Ok(());
        }
        self.limiter.check(caller).inspect_err(|error| self.refused_early(caller, api, error))
    }

    /// Opens the bill of a request that its tenant's limits have admitted.
    fn open_bill(&self, caller: &Client, model: &str, is_flex: bool, call: &Call) -> Arc<Bill> {
        let is_flex = is_flex || self.is_flex(caller);
        let bill = Bill::new(&self.admin.accounting, &self.limiter, caller, model, is_flex);
        call.set_flex(is_flex);
        call.set_bill(bill.clone());
        bill
    }

    fn begin_call(&self, api: Api, headers: &HeaderMap) -> Arc<Call> {
        let parent = headers.get(trace::HEADER).and_then(|header| trace::Context::parse(header.to_str().ok()?));
        let proxy_id = Order::of(headers).ok().flatten().map(|order| order.id).filter(|id| *id != 0);
        let call = Call::begin(self.app.dispatcher.journal().clone(), api, parent, proxy_id.map(|id| api.request_number(id)));
        if let Some(client_id) = headers.get(ID_HEADER) {
            call.set_client_id(client_id.as_bytes());
        }
        call
    }

    /// Runs a handler, and writes its outcome into the request's record.
    async fn record(
        &self,
        api: Api,
        headers: &HeaderMap,
        call: &Call,
        handler: impl Future<Output = Result<Response, ApiError>>,
    ) -> Response {
        let respond = async {
            let answered = handler.await.map_err(|error| self.advise_retry(headers, error));
            call.responded(answered.as_ref().err());
            if answered.as_ref().is_err_and(|error| front::is_counted_elsewhere(headers, error)) {
                call.unlist();
            }
            let is_refused = answered.is_err();
            let response = self.count(api, headers, answered);
            (is_refused.then(|| [(ID_HEADER, call.request_id())]), response).into_response()
        };
        respond.instrument(call.trace.log_scope()).await
    }

    /// Counts a request that never ran.
    fn count(&self, api: Api, headers: &HeaderMap, answered: Result<Response, ApiError>) -> Response {
        answered.unwrap_or_else(|error| {
            if !front::is_counted_elsewhere(headers, &error) {
                self.metrics.refused(error.code);
            }
            // Not louder: clients try again and again.
            debug!(
                status = error.status.as_u16(),
                code = error.code,
                reason = request_id::redact(&error.message),
                "request refused"
            );
            api.error_response(error)
        })
    }

    /// Counts a request whose body was never parsed. Its model is known only if there is no other.
    fn refused_early(&self, caller: &Client, api: Api, error: &ApiError) {
        match self.models().iter().count() {
            1 => self.metrics.of_tenant(&caller.id, self.models().first().name(), api).refused(error.code),
            _ => self.metrics.tenant_refused(&caller.id, error.code),
        }
    }

    fn parse(&self, bytes: &[u8]) -> Result<Object, ApiError> {
        fields::parse(bytes, self.checkpoints.all().iter().map(|files| files.checkpoint.config.max_positions).max().unwrap_or(0))
    }

    fn context<'a>(&'a self, caller: &Client, files: &'a ModelFiles) -> generation::Context<'a> {
        let ModelFiles { served, checkpoint, .. } = files;
        let (dispatcher, model) = (&self.app.dispatcher, served.name());
        let answer_max = caller.limits.answer_tokens_max;
        generation::Context {
            rules: Rules { checkpoint, model, answer_max, tokens_max: dispatcher.tokens_max() },
            overrides: self.overrides,
            block_tokens: served.declared.layout.block_tokens.into(),
            token_cache: caller.key().filter(|_| self.prefix_caching).map(|key| (&dispatcher.journal().cache.tokens, key)),
            pool_tokens: dispatcher.gateway().pool_tokens_max(Instant::now(), served).unwrap_or(usize::MAX),
            switched_defaults: None,
        }
    }

    async fn generate(&self, api: Api, headers: &HeaderMap, body: Body, call: &Arc<Call>) -> Result<Response, ApiError> {
        let mut clock = Clock::start();
        let (caller, order) = (self.await_caller(headers).await?, Order::of(headers)?);
        self.admit_call(&caller, call);
        let turns = self.turns(&caller);
        let resume_bytes = order.map_or(0, |order| order.resume_bytes);
        let read = turns.read(headers, body, resume_bytes + self.image_bytes_max()).await?;
        clock.read();
        self.check_limits_early(&caller, api)?;
        let (mut bytes, held) = read;
        let (given, asker) = (bytes.clone(), Asker { api, caller: &caller, turns: &turns });
        let state = self.take_stored(asker, &mut bytes, order).await?;
        // A background request is checked here, and then sent again by its job.
        let for_job = (state.is_background && self.acting.is_none()).then_some(given);
        // A stream that has begun goes on, and its last event says if it was not stored.
        if resume_bytes == 0 {
            state.check_capacity()?;
        }
        let compaction = match self.rewrite(asker, &mut bytes, resume_bytes).await? {
            Some(policy) if for_job.is_none() => Box::pin(self.compact(asker, headers, policy, &mut bytes, resume_bytes)).await?,
            _ => None,
        };
        let images = self.take_images(asker, &mut bytes, resume_bytes).await?;
        let described = images.clone();
        let (gateway, asker, required, size) = (self.clone(), caller.clone(), self.required_fingerprint(headers)?, bytes.len());
        let required_adapter = models::required_adapter(headers)?;
        let session = Some(session::id(headers)).filter(|id| *id != 0).unwrap_or_else(|| state.session());
        let recorded = for_job.is_none().then(|| call.clone());
        let is_retry = headers.get(RETRY_COUNT_HEADER).is_some_and(|count| count != "0");
        let parse = move || {
            let resume = begin::resume(order, &mut bytes)?;
            let mut body = gateway.parse(&bytes)?;
            described.describe(&mut body);
            // The response names the tier that serves it, by which other gateways price it.
            if gateway.is_flex(&asker) {
                body.insert("service_tier".into(), "flex".into());
            }
            let kept = (bytes.len() <= pause::BODY_BYTES_MAX).then(|| bytes.clone());
            drop((bytes, held));
            let target = gateway.pinned_target(&asker, gateway.model_name(&body)?, required_adapter)?;
            let (files, served) = (&target.files, &target.served);
            if required.is_some() {
                // Another model's vocabulary and context length must not fail a stream that the next gateway can resume.
                gateway.app.dispatcher.bind(served, required)?;
            }
            let defaults = gateway.switched_defaults(files, required);
            let context = generation::Context { switched_defaults: defaults.as_ref(), ..gateway.context(&asker, files) };
            let keeps_states = gateway.prefix_caching && gateway.app.dispatcher.gateway().keeps_states(served);
            let excerpt = kept.as_ref().and_then(|_| millrace_api::pause::Excerpt::of(api, &mut body));
            let mut accepted = api.take(&context, &mut body, keeps_states)?;
            if !gateway.prefix_caching {
                accepted.0.extras.retained.limit(0);
            }
            state.announce(accepted.1.as_mut());
            compaction.into_iter().for_each(|compaction| accepted.1.set_compaction(compaction));
            target.apply(&mut accepted.0.extras.options, &mut accepted.0.cache_salt);
            let grammar = GrammarCheck::of(&context, &body, &accepted.0)?;
            let turn = pause::Turn { api, client: &asker, files, body: kept, excerpt, images: &described, generation: &accepted.0 };
            let is_followed = resume.is_none() && millrace_api::pause::may_be_continued(api, &body, &accepted.0);
            let pause = if is_followed { gateway.follow(turn) } else { None };
            let mut begin = Begin::new((context.rules.checkpoint, target.name()), (api, accepted), order, resume)?;
            begin.pause = pause;
            recorded.iter().for_each(|call| call.arrived(begin.prompts(&asker, session), served, is_retry));
            Ok::<_, ApiError>((served.clone(), target.header(), begin, grammar, state.keeper))
        };
        let read = Instant::now();
        let (served, adapter, begin, grammar, keeper) = turns.run(Work::Body(size), parse).await??;
        images.check(caller.id.owner.unwrap_or_default(), &turns).await?;
        if let Some(body) = for_job {
            let started = Box::pin(self.start_background(&caller, headers, body, begin.into_empty_response())).await;
            return started.inspect(|_| call.unlist());
        }
        clock.parsed();
        call.tokenized(read, &served);
        let submitted = self
            .submit(&caller, Parsed { served: served.clone(), begin, grammar, turns, keeper, session }, headers, (clock, call))
            .await;
        if let Some(error) = submitted.as_ref().err().filter(|error| !front::is_counted_elsewhere(headers, error)) {
            self.metrics.of_tenant(&caller.id, served.name(), api).refused(error.code);
        }
        submitted.map(|response| images.keep_for((adapter, response).into_response()))
    }

    async fn submit(
        &self,
        caller: &Client,
        Parsed { served, mut begin, grammar, turns, keeper, session }: Parsed,
        headers: &HeaderMap,
        (mut clock, call): (Clock, &Arc<Call>),
    ) -> Result<Response, ApiError> {
        let ttft_max = ttft_max(headers)?;
        let required = self.required_fingerprint(headers)?;
        // The proxy takes a resumed stream to the next gateway instead.
        if required.is_none() {
            self.await_node(caller, &served, Wait { ttft_max, turns: &turns, bytes: begin.held_bytes() }).await?;
        }
        let dispatcher = self.app.dispatcher.bind(&served, required)?.recording(call);
        let fingerprint = HEXLOWER.encode(&dispatcher.gateway().fingerprint().0);
        // What is resumed counts like anything else: a front's word is anybody's.
        let (requests, tokens) = begin.size(caller.limits.prompt_tokens_per_minute);
        let permit = self.limiter.admit(caller, requests, tokens)?;
        if let Some(grammar) = grammar {
            let work = if grammar.is_slow() { Work::Grammar } else { Work::Body(0) };
            if let Some(fallback) = turns.run(work, || grammar.run_with_fallback()).await?? {
                begin.replace_grammar(fallback);
            }
            clock.parsed();
        }
        if let Some(id) = begin.compared() {
            self.admin.fetch_prompt(&caller.id, id).await;
        }
        let prompt_tokens_left = permit.tokens;
        let memory = turns.hold();
        memory.grow(begin.held_bytes())?;
        let meter = self.metrics.of_tenant(&caller.id, served.name(), begin.api);
        let bill = self.open_bill(caller, served.name(), begin.is_flex(), call);
        let count = Count { meter, bill, permit, clock, turns, memory };
        let parent_session = session::parent_id(headers);
        let context = Context { client: caller, ttft_max, session, parent_session, call, count, keeper };
        let (mut reply, choices) = begin.start(&dispatcher, context).await?;
        if reply.resumed {
            let events: Option<u32> = headers.get(front::EVENTS_HEADER).and_then(|count| count.to_str().ok()?.parse().ok());
            reply.writer.resume(events.unwrap_or(0).into());
        }
        let (api, id) = (reply.api, reply.api.request_id(reply.api.request_number(reply.head.id)));
        // What has run is counted, also where it failed.
        let answered = reply.send(choices).await.unwrap_or_else(|error| api.error_response(self.advise_retry(headers, error)));
        let anthropic = (api == Api::Messages).then(|| [("request-id", id.clone())]);
        let mut response = ([(ID_HEADER, id), (FINGERPRINT_HEADER, fingerprint)], anthropic, answered).into_response();
        if let Some(left) = self.limiter.tightest(&caller.id, prompt_tokens_left) {
            left.write(response.headers_mut());
        }
        Ok(response)
    }
}

/// What [`TTFT_HEADER`] says.
fn ttft_max(headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    let Some(value) = headers.get(TTFT_HEADER) else { return Ok(None) };
    let ms = value.to_str().ok().and_then(|text| text.trim().parse().ok()).map(Duration::from_millis);
    let wrong =
        || ApiError::invalid(TTFT_HEADER, format!("{TTFT_HEADER} must be milliseconds, from 1 to {}", REQUEST_BUDGET.as_millis()));
    ms.filter(|ms| (Duration::from_millis(1)..=REQUEST_BUDGET).contains(ms)).map(Some).ok_or_else(wrong)
}

async fn ready(State(gateway): State<Gateway>, extensions: axum::http::Extensions, headers: HeaderMap) -> Response {
    if let Some(peer) = extensions.get::<millrace_api::listen::Peer>() {
        millrace_api::resources::hear(peer.ip(), &headers);
    }

    let is_unconfirmed = gateway.app.dispatcher.lifecycle().standing(Instant::now()) == Standing::Stale;
    let lacks_leader = (is_unconfirmed || gateway.app.raft.status().leader.is_none()).then_some("true");
    let lacks_links = || gateway.app.dispatcher.gateway().lacks_links(Instant::now()).then_some("links");
    let stale = lacks_leader.or_else(lacks_links).map(|reason| [(STALE_HEADER, reason)]);
    let stopping = gateway.app.dispatcher.lifecycle().is_terminating().then_some([(STOPPING_HEADER, "true")]);
    (stale, stopping, padding_of(&headers), ready_response(gateway.ready())).into_response()
}

impl Probe for Gateway {
    fn ready(&self) -> Result<(), String> {
        self.app.dispatcher.ready()
    }

    fn metrics(&self) -> Result<String, String> {
        self.metrics.text()
    }
}
