//! The admin interface: answers the requests of [`millrace_admin`] from `millctl`, and those of [`peers`] from other replicas.
//!
//! It answers without a quorum too, from what this replica has applied, and says what it cannot know: `stale` is true when
//! no quorum vouches for the state, and a member that cannot be asked has `reachable: false` and no term.

pub(crate) mod audit;
mod awaited;
mod batches;
mod cache;
mod cache_stat;
mod config;
mod groups;
mod health;
mod keys;
mod limits;
mod lora;
mod members;
mod model_set;
mod models;
mod nodes;
pub(crate) mod peers;
mod probes;
mod prompts;
mod report;
mod requests;
mod revoke;
mod roles;
pub(crate) mod route;
mod sessions;
mod shares;
mod snapshot;
mod tenants;
mod trace;
pub(crate) mod usage;
mod view;
mod weights;
mod zones;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use millrace_admin::cache::{CachedPrefix, Lookup};
use millrace_admin::prompt::Prompt;
use millrace_admin::{Error, Request};
use millrace_checkpoint::Checkpoint;
use millrace_cluster::cluster::{Answer, Command, Entry, PolicyAnswer, PolicyCommand, PolicyError};
use millrace_control::freshness::STALE_MAX;
use millrace_control::models::Served;
use millrace_control::types::{DEFAULT_TENANT, RequestSpec};
use millrace_types::ids::{ReplicaId, TokenId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::health::Refusals;
use self::peers::PeerRequest;
use crate::accounting::Accounting;
use crate::adapter_copies::AdapterCopies;
use crate::config::ReplicaConfig;
use crate::dispatch::Dispatcher;
use crate::http::ResponseStore;
use crate::http::limits::Limiter;
use crate::models::Catalog;
use crate::propose::{NoAnswer, Proposer};

/// How long a member may take to say how it is.
pub(crate) const MEMBER_WAIT_MAX: Duration = Duration::from_millis(500);
/// Bytes of a query.
pub const QUERY_BYTES_MAX: usize = 8 << 20;
/// Tokens of an answer that `route_explain` assumes.
const EXPLAIN_MAX_NEW: u32 = 256;

/// Answers queries.
pub struct Admin {
    config: ReplicaConfig,
    proposer: Proposer,
    dispatcher: Dispatcher,
    pub(crate) catalog: Arc<Catalog>,
    /// Where our gateway listens.
    http: String,
    responses: Option<Arc<ResponseStore>>,
    saves: snapshot::Saves,
    refusals: Refusals,
    copies: report::Copies,
    probes: awaited::Awaited<millrace_types::message::ProbeReport>,
    pub(crate) own_copies: AdapterCopies,
    pub(crate) accounting: Arc<Accounting>,
    pub(crate) limiter: Arc<Limiter>,
}

/// A command that did not get into the log, for the operator.
fn no_answer(error: &NoAnswer) -> Error {
    Error::unavailable(error)
}

/// A refusal of the log, for the operator.
fn refusal(error: &PolicyError) -> Error {
    match error {
        PolicyError::NotFound(_) => Error::not_found(error),
        PolicyError::Conflict(_) | PolicyError::Full(_) => Error::conflict(error),
        PolicyError::Invalid(_) => Error::usage(error),
    }
}

/// The text that a connection carries.
fn encode(response: &impl Serialize) -> String {
    serde_json::to_string(response).expect("the maps of admin messages have string keys")
}

impl Admin {
    /// An admin interface over one replica; `http` is where its gateway listens.
    pub(crate) fn serving(
        config: ReplicaConfig,
        proposer: Proposer,
        dispatcher: Dispatcher,
        catalog: Arc<Catalog>,
        http: String,
    ) -> Self {
        let (saves, refusals) = (snapshot::Saves::default(), Refusals::default());
        Self {
            accounting: Arc::new(Accounting::open(proposer.clone(), &config.flags.dir)),
            own_copies: AdapterCopies::new(&config.flags.dir),
            limiter: Arc::default(),
            config,
            proposer,
            dispatcher,
            catalog,
            http,
            responses: None,
            saves,
            refusals,
            copies: report::Copies::default(),
            probes: awaited::Awaited::default(),
        }
    }

    pub(crate) fn with_responses(self, responses: Option<Arc<ResponseStore>>) -> Self {
        Self { responses, ..self }
    }

    /// Answers an encoded request with its encoded response, or with an encoded [`Error`]. A change is logged with `by`, who has asked
    /// for it.
    pub(crate) async fn query_by(&self, by: &str, json: &str) -> Result<String, String> {
        self.decode_and_answer(by, json).await.map_err(|error| error.encode())
    }

    async fn decode_and_answer(&self, by: &str, json: &str) -> Result<String, Error> {
        if json.len() > QUERY_BYTES_MAX {
            return Err(Error::failed(format!("a query may have {QUERY_BYTES_MAX} bytes")));
        }
        if let Ok(request) = serde_json::from_str::<PeerRequest>(json) {
            return self.answer_peer(request).await;
        }

        let (request, fresh) = Request::decode(json).map_err(|error| Error::failed(format!("query: {error}")))?;
        let change = audit::is_audited(&request).then(|| request.clone());
        let response = self.answer(request, fresh).await;
        if let Some(change) = change {
            audit::log(by, &change, response.as_ref().err());
        }
        response
    }

    async fn answer(&self, request: Request, fresh: bool) -> Result<String, Error> {
        if fresh {
            self.freshen().await?;
        }
        Ok(match request {
            Request::Status => encode(&self.status_as(fresh).await),
            Request::Member => encode(&self.member()),
            Request::MembersList => encode(&self.members_list(fresh).await),
            Request::Members { op, passed_on } => self.members_op(&op, passed_on).await?,
            Request::SetState { node, state } => encode(&self.set_state(&node, state).await?),
            Request::Forget { node } => encode(&self.forget(&node).await?),
            Request::Revoke { node, role } => encode(&self.revoke(&node, role.as_deref()).await?),
            Request::Unrevoke { node } => encode(&self.unrevoke(&node).await?),
            Request::Revoked => encode(&crate::revocation::names(&self.proposer.cluster.read())),
            Request::Probe(query) => encode(&self.probe(&query).await?),
            Request::Probed(paths) => {
                self.note_probes(&paths);
                encode(&())
            }
            Request::SwitchWeights { model, to } => encode(&self.switch_weights(model.as_deref(), &to).await?),
            Request::Models(request) => self.change_models(request).await?,
            Request::Lora(request) => self.lora(request).await?,
            Request::Tenants(request) => self.tenants(request).await?,
            Request::Usage(query) => encode(&self.usage(&query).await?),
            Request::Batches(query) => encode(&self.batches(&query).await?),
            Request::Config(request) => self.settings(request).await?,
            Request::Snapshot(request) => self.snapshot(request).await?,
            Request::Cache(request) => self.cache(request).await?,
            Request::CacheStat { model } => encode(&self.cache_stat(model.as_deref()).await?),
            Request::CacheLookup(prompt) => encode(&self.cache_lookup(&prompt)?),
            Request::CacheLookupRequest(body) => encode(&self.lookup_request(body).await?),
            Request::CacheReport(query) => encode(&self.cache_report(&query).await?),
            Request::Trace(poll) => encode(&self.poll_trace(&poll).await?),
            Request::RouteExplain(prompt) => encode(&self.route_explain(&prompt)?),
            Request::RouteExplainRequest(body) => encode(&self.route_explain_request(body).await?),
            Request::RouteDecisions(query) => encode(&self.route_decisions(&query).await?),
            Request::Requests(query) => encode(&self.requests(&query).await?),
            Request::LiftQuarantine { id, here } => encode(&self.lift_quarantine(&id, here).await?),
        })
    }

    /// What each of the other replicas answers to an encoded request; `None` for one that does not.
    async fn ask_others<Response: DeserializeOwned>(&self, request: String) -> Vec<(ReplicaId, Option<Response>)> {
        self.ask(self.proposer.roster.others().into_keys(), request, MEMBER_WAIT_MAX).await
    }

    /// [`Self::ask_others`] for some replicas, with a time of its own.
    async fn ask<Response: DeserializeOwned>(
        &self,
        replicas: impl Iterator<Item = ReplicaId>,
        request: String,
        wait_max: Duration,
    ) -> Vec<(ReplicaId, Option<Response>)> {
        let texts = self.texts_of(replicas, request, wait_max).await;
        texts.into_iter().map(|(id, text)| (id, text.and_then(|text| serde_json::from_str(&text).ok()))).collect()
    }

    async fn texts_of_others(&self, request: String) -> Vec<(ReplicaId, Option<String>)> {
        self.texts_of(self.proposer.roster.others().into_keys(), request, MEMBER_WAIT_MAX).await
    }

    async fn texts_of(
        &self,
        replicas: impl Iterator<Item = ReplicaId>,
        request: String,
        wait_max: Duration,
    ) -> Vec<(ReplicaId, Option<String>)> {
        let ask = |id| {
            let answer = self.proposer.replicas.query(id, request.clone(), wait_max);
            async move { (id, answer.await.ok()) }
        };
        join_all(replicas.map(ask)).await
    }

    /// Puts a change of policy into the log.
    async fn change(&self, command: PolicyCommand) -> Result<PolicyAnswer, Error> {
        self.change_by(&Entry::Command(Command::Policy(command))).await
    }

    async fn change_by(&self, entry: &Entry) -> Result<PolicyAnswer, Error> {
        match self.proposer.change(entry).await {
            Ok(Answer::Policy(PolicyAnswer::Refused(error))) => Err(refusal(&error)),
            Ok(Answer::Policy(answer)) => Ok(answer),
            Ok(other) => Err(Error::failed(format!("unexpected response {other:?}"))),
            Err(error) => Err(no_answer(&error)),
        }
    }

    /// Puts a change into the log, and returns once every gateway has applied it, or refuses requests or serves them as stale.
    async fn change_everywhere(&self, entry: &Entry) -> Result<(), Error> {
        const RETRY_INTERVAL: Duration = Duration::from_millis(50);
        self.change_by(entry).await?;

        // Any small query will do: `fresh` makes the replica catch up first.
        let query = &Request::Revoked.encode(true);
        let applied_at = |replica| async move {
            while self.proposer.replicas.query(replica, query.clone(), STALE_MAX).await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let others = join_all(self.proposer.roster.others().into_keys().map(applied_at));
        let _ = tokio::time::timeout(STALE_MAX, async { tokio::join!(self.freshen(), others) }).await;
        Ok(())
    }

    fn tokens(checkpoint: &Checkpoint, prompt: &Prompt) -> Result<Vec<TokenId>, Error> {
        let codec = || {
            let absent = || Error::usage(checkpoint.text_absent().unwrap_or("the model has no tokenizer"));
            checkpoint.text.as_ref().ok_or_else(absent)
        };
        match prompt {
            Prompt { tokens: Some(tokens), text: None, messages: None, .. } => Ok(tokens.clone()),
            Prompt { tokens: None, text: Some(text), messages: None, .. } => codec()?.encode(text).map_err(Error::usage),
            Prompt { tokens: None, text: None, messages: Some(messages), .. } => {
                codec()?.encode_chat(messages).map(|(_, tokens)| tokens).map_err(Error::usage)
            }
            _ => Err(Error::usage("exactly one of tokens, text and messages")),
        }
    }

    /// Whose prompt it is, and its tokens.
    fn prompt<'a>(&self, text: &'a Prompt) -> Result<(&'a str, Vec<TokenId>), Error> {
        let tenant = self.tenant_of(text)?;
        Ok((tenant, self.tokens_for(self.served(text.model.as_deref())?, text)?))
    }

    fn tenant_of<'a>(&self, text: &'a Prompt) -> Result<&'a str, Error> {
        let tenant = text.tenant.as_deref().unwrap_or(DEFAULT_TENANT);
        if self.proposer.cluster.read().tenant(tenant).is_none() {
            return Err(Error::not_found(format!("tenant {tenant:?}")));
        }
        Ok(tenant)
    }

    fn tokens_for(&self, served: &Served, text: &Prompt) -> Result<Vec<TokenId>, Error> {
        Self::tokens(&self.files(served)?.checkpoint, text)
    }

    /// A request for a prompt, and the dispatcher that it would get. Its model may be a LoRA adapter.
    fn request_for(&self, text: &Prompt) -> Result<(Dispatcher, RequestSpec), Error> {
        let tenant = self.tenant_of(text)?;
        let (served, adapter) = self.target(tenant, text.model.as_deref())?;
        let mut spec = RequestSpec::greedy(tenant.into(), self.tokens_for(&served, text)?, text.max_new.unwrap_or(EXPLAIN_MAX_NEW));
        prompts::set_adapter(&mut spec, adapter);
        Ok((self.bound(Some(served.name()))?, spec))
    }

    fn cache_lookup(&self, text: &Prompt) -> Result<Lookup, Error> {
        let (dispatcher, spec) = self.request_for(text)?;
        let explained = dispatcher.gateway().explain_request(Instant::now(), spec).map_err(Error::failed)?.preview;
        let nodes = explained.nodes.into_iter().map(|node| CachedPrefix {
            name: node.name,
            cached_blocks: node.cached_blocks,
            cached_tokens: node.cached_blocks as usize * explained.block_tokens,
        });
        Ok(Lookup {
            prompt_tokens: explained.prompt_tokens,
            block_tokens: explained.block_tokens,
            blocks: explained.prompt_tokens / explained.block_tokens,
            nodes: nodes.collect(),
            ..Lookup::default()
        })
    }
}
