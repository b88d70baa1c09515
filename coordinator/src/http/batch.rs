//! Runs the inputs of an embedding or scoring request. Each is a request of its own, which ends with its first token.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_api::adapters::Api;
use millrace_api::fields::Object;
use millrace_control::types::{Admission, FailureKind, Output, RequestSpec};
use millrace_types::ids::TokenId;
use millrace_types::message::Scores;
use millrace_types::sampling::Sampling;

use super::error::ApiError;
use super::limits::Permit;
use super::metrics::{TenantMeter, Watch};
use super::models::Target;
use super::parsing::{Turns, Work};
use super::places::Places;
use super::standby::Wait;
use super::{ENGINE_TIME_HEADER, Gateway, ID_HEADER};
use crate::accounting::{Bill, Pending};
use crate::journal::Call;
use crate::tenant::Client;

/// Inputs of one request that are on the nodes at a time, so that a large batch leaves room in their queues.
const RUNNING_MAX: usize = 32;

/// The inputs of one request, and how they are scheduled.
#[derive(Clone, Copy)]
pub(super) struct Batch<'a> {
    pub(super) inputs: &'a [Vec<TokenId>],
    pub(super) cache_salt: &'a [u8],
    pub(super) priority: i32,
    pub(super) is_flex: bool,
    pub(super) turns: &'a Arc<Turns>,
    pub(super) call: &'a Arc<Call>,
}

impl Batch<'_> {
    pub(super) fn tokens(self) -> usize {
        self.inputs.iter().map(Vec::len).sum()
    }
}

/// A batch that its tenant's limits have admitted.
pub(super) struct Runner {
    /// What all inputs have in common.
    shared: RequestSpec,
    places: Places,
    running: usize,
    meter: TenantMeter,
    bill: Arc<Bill>,
    /// The inputs are billed together, when the batch ends.
    _pending: Arc<Pending>,
    permit: Permit,
    call: Arc<Call>,
}

impl Gateway {
    /// Authenticates a request, and has `read` validate its body in the tenant's turn.
    pub(super) async fn read_batch<T: Send + 'static>(
        &self,
        headers: &HeaderMap,
        body: Body,
        call: &Call,
        read: impl FnOnce(&Self, &Client, &Object) -> Result<(T, Target), ApiError> + Send + 'static,
    ) -> Result<(Client, Arc<Turns>, (T, Target)), ApiError> {
        let caller = self.await_caller(headers).await?;
        self.admit_call(&caller, call);
        let turns = self.turns(&caller);
        let (bytes, held) = turns.read(headers, body, 0).await?;
        self.check_limits_early(&caller, Api::Completions)?;
        let (gateway, asker, size) = (self.clone(), caller.clone(), bytes.len());
        let parse = move || {
            let body = gateway.parse(&bytes)?;
            drop((bytes, held));
            read(&gateway, &asker, &body)
        };
        let since = Instant::now();
        let request = turns.run(Work::Body(size), parse).await??;
        call.tokenized(since, &request.1.served);
        Ok((caller, turns, request))
    }

    /// `operation` names the route in metrics.
    pub(super) async fn admit_batch(
        &self,
        caller: &Client,
        target: &Target,
        batch: Batch<'_>,
        operation: &'static str,
    ) -> Result<Runner, ApiError> {
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 1, eos: Vec::new(), ignore_eos: true };
        let mut shared = caller.request(Vec::new(), sampling);
        (shared.priority, shared.cache_salt) = (batch.priority, batch.cache_salt.to_vec());
        (shared.admission, shared.trace) = (Some(Admission::default()), batch.call.trace.to_bytes());
        shared.is_flex = batch.is_flex;
        target.apply(&mut shared.options, &mut shared.cache_salt);
        let inputs = batch.inputs.iter().map(|tokens| RequestSpec { tokens: tokens.clone(), ..shared.clone() });
        batch.call.arrived(inputs, &target.served, false);

        let meter = self.metrics.of_tenant(&caller.id, target.served.name(), Api::Completions).for_operation(operation);
        let own_max = Some(caller.limits.running_max as usize).filter(|running| *running > 0).unwrap_or(usize::MAX);
        let wait = Wait { ttft_max: None, turns: batch.turns, bytes: batch.tokens() * size_of::<TokenId>() };
        self.await_node(caller, &target.served, wait).await.inspect_err(|error| meter.refused(error.code))?;
        let places = Places::new(&self.app.dispatcher.bind(&target.served, None)?.recording(batch.call), RUNNING_MAX.min(own_max));
        let running = batch.inputs.len().min(places.parts_max());
        let permit =
            self.limiter.admit(caller, running as u32, batch.tokens() as u64).inspect_err(|error| meter.refused(error.code))?;
        let bill = self.open_bill(caller, target.served.name(), batch.is_flex, batch.call);
        Ok(Runner { shared, places, running, meter, _pending: bill.pending(), bill, permit, call: batch.call.clone() })
    }
}

impl Runner {
    /// The batch begins, so its tokens count against the tenant's rate whatever comes.
    pub(super) fn begin(&mut self) {
        self.permit.spend();
    }

    pub(super) fn spec(&self, tokens: &[TokenId]) -> RequestSpec {
        let mut spec = self.shared.clone();
        spec.tokens = tokens.to_vec();
        spec
    }

    /// The results of `one` for these inputs, in order.
    pub(super) async fn each<T: Send, F: Future<Output = Result<T, ApiError>> + Send>(
        &self,
        inputs: std::ops::Range<usize>,
        one: impl Fn(usize) -> F + Sync,
    ) -> Result<Vec<T>, ApiError> {
        stream::iter(inputs).map(&one).buffered(self.running).boxed().try_collect().await
    }

    /// Runs one request, and gives what `take` finds in the scores of its token, and its cached tokens.
    pub(super) async fn run<T>(
        &self,
        spec: RequestSpec,
        take: impl Fn(Scores) -> Result<T, ApiError>,
    ) -> Result<(T, u32), ApiError> {
        let submitted = self.places.submit(|| spec.clone()).await.map_err(ApiError::from);
        let (mut request, _place) = submitted.inspect_err(|error| self.meter.refused(error.code))?;
        let mut watch = Watch::start(&self.meter, self.bill.choice(false, spec.sample == 0, 0), spec.is_flex);
        let mut last = Scores::default();
        let error = loop {
            match request.next().await {
                Some(Output::Token { scores, .. }) => last = scores,
                Some(Output::Finished { mut stats, .. }) => {
                    let taken = match take(last) {
                        Ok(taken) => taken,
                        Err(error) => break error,
                    };
                    stats.usage.completion_tokens = 0;
                    watch.hits(&stats.hits);
                    watch.end(&stats.usage);
                    // The next input needs its place in the gateway's table.
                    request.finish().await;
                    return Ok((taken, stats.usage.cached_tokens));
                }
                Some(Output::Failed { kind, reason, detail }) => break ApiError::failed_for(kind, reason, &detail),
                Some(_) => {}
                None => break ApiError::failed(FailureKind::Stopping, "the request ended without a result"),
            }
        };
        watch.failed(error.code);
        Err(error)
    }

    /// A response with the tenant's rate limit headers.
    pub(super) fn respond(&self, json: String) -> Response {
        let mut response =
            ([(header::CONTENT_TYPE, "application/json")], [(ID_HEADER, self.call.request_id())], json).into_response();
        response.headers_mut().insert(ENGINE_TIME_HEADER, self.bill.engine_us().into());
        if let Some(left) = self.permit.tightest() {
            left.write(response.headers_mut());
        }
        response
    }
}
