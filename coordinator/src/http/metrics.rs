//! All metric names of the gateway, in one place, and the meter behind `/metrics`.
//!
//! Names follow OpenTelemetry's conventions for generative AI where there is one (`gen_ai.*`); the rest begins with `millrace`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

use millrace_admin::health::Trouble;
use millrace_api::adapters::Api;
use millrace_api::traffic::Traffic;
use millrace_cluster::cluster::{Cluster, Node};
use millrace_control::dispatcher::{QueueStats, SessionStats};
use millrace_control::history::Tally;
use millrace_control::observe::BeliefCounts;
use millrace_control::pause::Outcome;
use millrace_control::roles::Pools;
use millrace_control::route::policy::Fallback;
use millrace_control::types::Usage;
use millrace_telemetry::otlp;
use millrace_telemetry::vllm::Pool;
use millrace_types::limits::INDEX_BLOCKS_MAX;
use millrace_types::message::{self, Load};
use opentelemetry::KeyValue;
use opentelemetry::metrics::{AsyncInstrument, Counter, Histogram, Meter, MeterProvider};
use opentelemetry_sdk::metrics::SdkMeterProvider;
use parking_lot::Mutex;
use prometheus::{Registry, TextEncoder};

use super::usage::{self, Account, Accounts, Series};
use crate::accounting::ChoiceBill;
use crate::app::App;
use crate::tenant::TenantId;
use millrace_log::{RaftStatus, Role};

/// A metric: its name, and what `/metrics` says that it is.
type Metric = (&'static str, &'static str);

const TIME_TO_FIRST_TOKEN: Metric = ("gen_ai.server.time_to_first_token", "From arrival to the first token");
const TIME_PER_OUTPUT_TOKEN: Metric =
    ("gen_ai.server.time_per_output_token", "Mean time between the tokens of a successful request");
const REQUEST_DURATION: Metric = ("gen_ai.server.request.duration", "From arrival to the end");
const QUEUE_TIME: Metric = ("millrace.prefill.queue_time", "From a prompt's arrival at its node to its first step");
const GATEWAY_TIME: Metric = ("millrace.queue.time", "From arrival until the gateway placed a successful request");
const TOKENS: Metric = ("millrace.tokens", "Tokens: input, cached, output");
const REQUESTS: Metric = ("millrace.requests", "Requests that ended: ok, or with an error's code");
const RUNNING: Metric = ("millrace.requests.running", "Requests running on this gateway");
const MIGRATIONS: Metric = ("millrace.migrations", "Requests that were retried or migrated");
const TOKENS_RECOMPUTED: Metric = ("millrace.tokens.recomputed", "Tokens recomputed by retries and migrations");
const CACHE_HITS: Metric = ("millrace.cache.hit_tokens", "Cached prompt tokens by source: memory, disk, shared, peer");
const CACHE_MISSES: Metric = ("millrace.cache.missed_tokens", "Prompt tokens that were computed, by the cause of the miss");
const CACHE_SAVED: Metric =
    ("millrace.cache.saved_prefill_seconds", "Predicted prefill time of the cached tokens, in whole seconds");
const PAUSE_PREFILLS: Metric =
    ("millrace.cache.pause_prefills", "Histories for the next question, by outcome: sent, unchanged, busy, no_node");
const PAUSE_RUNNING: Metric = ("millrace.cache.pause_prefills_running", "Those of them that a node has not ended yet");
const TOKENIZER_FALLBACKS: Metric =
    ("millrace.tokenizer.fallbacks", "Long texts that the slow tokenizer encoded, by reason: building, memory, tokenizer, text");
const RESPONSES_STORED: Metric = ("millrace.responses.stored", "Responses that were to be stored: ok, or with an error's code");
const KV_MOVED: Metric = ("millrace.kv.moved", "KV that went from node to node for requests of this gateway");
const KV_EXPOSED: Metric = ("millrace.kv.exposed_time", "KV transfer time that did not overlap with prefill");

const RAFT_APPLIED: Metric = ("millrace.raft.applied", "Entry of the log that this replica has applied");
const RAFT_TERM: Metric = ("millrace.raft.term", "This replica's raft term");
const RAFT_LEADER: Metric = ("millrace.raft.is_leader", "1 on the leader");
const RAFT_HAS_LEADER: Metric = ("millrace.raft.has_leader", "1 while this replica knows a leader");
const RAFT_COMMITTED: Metric = ("millrace.raft.committed", "Last entry that this replica knows to be committed");
const RAFT_LOG_ENTRIES: Metric = ("millrace.raft.log_entries", "Entries that this replica's log holds");
const RAFT_SNAPSHOT: Metric = ("millrace.raft.snapshot_index", "Last entry in this replica's snapshot");
const RAFT_VOTERS: Metric = ("millrace.raft.voters", "Voting members");
const RAFT_PEERS_DOWN: Metric = ("millrace.raft.peers_down", "Members that the leader does not hear; 0 on other replicas");
const CERTIFICATE_EXPIRY: Metric = ("millrace.certificate.expiry_timestamp_seconds", "When this coordinator's certificate expires");
const RAFT_DISK_FULL: Metric = ("millrace.raft.disk_full", "1 while the log's disk is full");
const RAFT_DROPPED: Metric = ("millrace.raft.sends_dropped", "Raft messages dropped because a queue was full");
const INDEX_CAPACITY: Metric = ("millrace.index.capacity", "Locations that the index can hold");
const INDEX_LOCATIONS: Metric = ("millrace.index.locations", "Pairs of a block and a node that holds it, in the index");
const INDEX_REFUSED: Metric = ("millrace.index.refused", "Blocks of live nodes that did not fit in the KV index");
const DRIFT_FOUND: Metric = ("millrace.index.drift_found", "Caches that the index was found to disagree with");
const DRIFT_REPAIRED: Metric = ("millrace.index.drift_repaired", "Those of them that were repaired");
const REPLICAS_DIFFERING: Metric = ("millrace.replicas.differing", "Replicas whose state was not that of the majority");

const NODE_USABLE: Metric = ("millrace.node.usable", "1 while this gateway can send a node new requests");
const NODE_QUEUED: Metric = ("millrace.node.queued_tokens", "Prompt tokens that wait or are being computed");
const NODE_WAITING: Metric = ("millrace.node.waiting", "Sequences waiting to be scheduled");
const NODE_RUNNING: Metric = ("millrace.node.running", "Sequences that are decoding");
const NODE_BLOCKS: Metric = ("millrace.node.blocks", "Blocks of the pool: free, evictable, pinned, in_use");
const NODE_STALE: Metric = ("millrace.node.stale_frames", "Frames ignored because their KV transfer had ended");
const NODE_RESUMES: Metric = ("millrace.node.handovers_resumed", "KV transfers resumed after a lost connection; each side counts");
const NODE_PREEMPTIONS: Metric = ("millrace.node.preemptions", "Sequences preempted and recomputed");
const NODE_RESIDENT: Metric = ("millrace.node.resident_bytes_max", "Peak resident memory of the process");
const NODE_IMBALANCE: Metric = ("millrace.node.expert_imbalance_percent", "Tokens of a group's busiest experts; 100 is even");

const NODE_ROLE_CHANGES: Metric = ("millrace.node.role_changes", "Times that a node has changed its role");
const NODE_STALLED: Metric =
    ("millrace.node.engine_stalled_seconds", "How long a step has made no progress, if that is far too long");
const NODE_SLOW: Metric =
    ("millrace.node.engine_slowdown", "How many times slower than similar nodes a node is, if that is far too slow");
const NODE_UNREACHED: Metric =
    ("millrace.node.unreached_receivers", "Sound nodes that a node cannot send KV to, if there are several");
const SLO_UNMEETABLE: Metric = ("millrace.model.slo_unmeetable", "1 for an SLO setting that even an idle node would miss");
const STORE_UP: Metric = ("millrace.responses.store_up", "0 while the response store is full, hangs or fails");
const TENANTS_AT_QUOTA: Metric =
    ("millrace.responses.tenants_at_quota", "Tenants whose responses are not stored because of their quota");
const POOL_NODES: Metric = ("millrace.pool.nodes", "Usable nodes that have a role now");
const POOL_RECOMMENDED: Metric = ("millrace.pool.recommended_nodes", "Nodes that a role needs for the present load and sessions");

const ROUTE_BELIEF: Metric = ("millrace.route.belief_blocks", "Cached blocks that routing expected");
const ROUTE_FOUND: Metric = ("millrace.route.found_blocks", "Cached blocks that were found where routing expected them");
const ROUTE_FALLBACKS: Metric = ("millrace.route.fallbacks", "Attempts that ran aggregated under --route split, by reason");
const QUARANTINE_REQUESTS: Metric = ("millrace.quarantine.requests", "Requests that are refused now because nodes died under them");
const QUARANTINE_ADDED: Metric = ("millrace.quarantine.added", "Requests that this gateway put in quarantine");
const QUARANTINE_REFUSED: Metric = ("millrace.quarantine.refused", "Repeats of quarantined requests that this gateway refused");

const TENANT_REQUESTS: Metric = ("millrace.tenant.requests", "Requests of a tenant that ended: ok, or with an error's code");
const TENANT_TOKENS: Metric = ("millrace.tenant.tokens", "Tokens of a tenant: input, cached, output");
const TENANT_QUEUED: Metric = ("millrace.tenant.queued", "Requests of a tenant that wait at this gateway");

const QUEUE_WAITING: Metric = ("millrace.queue.waiting", "Requests that wait at this gateway");
const QUEUE_WAITED: Metric = ("millrace.queue.waited", "Requests that waited at this gateway and were then placed");
const QUEUE_WAIT: Metric = ("millrace.queue.wait_seconds", "The time that they waited, in whole seconds");
const QUEUE_LIGHT: Metric = ("millrace.queue.light", "Requests that skipped the queue because their tenant was below its share");
const SESSIONS_ACTIVE: Metric = ("millrace.sessions.active", "Sessions with a turn running, or retained for the next");
const SESSION_TURNS: Metric = ("millrace.sessions.turns", "Requests that continued a session");
const SESSIONS_EVICTED: Metric = ("millrace.sessions.evicted", "Turns that found their retained KV evicted");
const SESSIONS_DELAYED: Metric = ("millrace.sessions.delayed", "Turns that had to wait for admission");
const SESSIONS_WAITING: Metric = ("millrace.sessions.waiting", "Turns that wait for admission at this gateway");
const SESSIONS_WAIT: Metric = ("millrace.sessions.wait_seconds", "The time that those turns waited, in whole seconds");
const SESSIONS_REFUSED: Metric = ("millrace.sessions.refused", "New sessions that got 429 after their wait");
const SESSIONS_ABANDONED: Metric = ("millrace.sessions.abandoned", "Turns whose client left while they waited for admission");
const CLUSTER_SESSIONS: Metric = ("millrace.working_set.sessions", "Sessions in the cluster's working set; equal at all gateways");
const WORKING_SET: Metric = ("millrace.working_set.tokens", "KV of the cluster's sessions; equal at all gateways");
const WORKING_SET_LIMIT: Metric =
    ("millrace.working_set.limit_tokens", "The working set at which new sessions wait; equal at all gateways");
const WORKING_SET_CAPACITY: Metric =
    ("millrace.working_set.capacity_tokens", "KV that the caches hold, with disks and shared storage; equal at all gateways");

const MODEL_REQUESTS: Metric = ("millrace.model.requests", "Requests for a model that ended: ok, or with an error's code");
const MODEL_TOKENS: Metric = ("millrace.model.tokens", "Tokens of a model: input, cached, output");
const MODEL_FIRST_TOKEN: Metric = ("millrace.model.time_to_first_token", "From arrival to the first token, by model");
const MODEL_MISSES: Metric =
    ("millrace.model.slo_misses", "Requests that were refused for lack of capacity or were late for their SLO, by bottleneck");
const MODEL_HELD: Metric = ("millrace.model.held_requests", "Requests that wait for a model's first node");
const MODEL_NODES: Metric = ("millrace.model.usable_nodes", "Nodes that can take a new request for a model");

const LATENCY_BOUNDS: [f64; 16] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0];

pub struct Metrics {
    registry: Registry,
    first_token: Histogram<f64>,
    next_token: Histogram<f64>,
    duration: Histogram<f64>,
    queue_time: Histogram<f64>,
    gateway_time: Histogram<f64>,
    tokens: Counter<u64>,
    requests: Counter<u64>,
    migrations: Counter<u64>,
    recomputed: Counter<u64>,
    cache_hits: Counter<u64>,
    responses_stored: Counter<u64>,
    model_requests: Counter<u64>,
    model_tokens: Counter<u64>,
    model_first_token: Histogram<f64>,
    tenants: Arc<Mutex<Accounts>>,
    /// Counts the same for operators; it outlives the meter.
    app: Weak<App>,
    /// Keeps the readers of the gauges alive.
    _provider: SdkMeterProvider,
}

impl Metrics {
    /// Sets up the meter; some of it reads the state of `app` when somebody asks.
    pub fn new(app: &Arc<App>) -> Arc<Self> {
        let registry = Registry::new();
        let exporter = opentelemetry_prometheus::exporter().with_registry(registry.clone()).scope_info_enabled(false);
        let exporter = exporter.build().expect("a new registry has no metric of that name");
        let provider = otlp::meter_provider(SdkMeterProvider::builder().with_reader(exporter));
        let meter = provider.meter("millrace");
        let seconds = |(name, what): Metric| {
            let histogram = meter.f64_histogram(name).with_description(what).with_unit("s");
            histogram.with_boundaries(LATENCY_BOUNDS.to_vec()).build()
        };
        let count = |(name, what): Metric| meter.u64_counter(name).with_description(what).build();
        let metrics = Self {
            first_token: seconds(TIME_TO_FIRST_TOKEN),
            next_token: seconds(TIME_PER_OUTPUT_TOKEN),
            duration: seconds(REQUEST_DURATION),
            queue_time: seconds(QUEUE_TIME),
            gateway_time: seconds(GATEWAY_TIME),
            tokens: count(TOKENS),
            requests: count(REQUESTS),
            migrations: count(MIGRATIONS),
            recomputed: count(TOKENS_RECOMPUTED),
            cache_hits: count(CACHE_HITS),
            responses_stored: count(RESPONSES_STORED),
            model_requests: count(MODEL_REQUESTS),
            model_tokens: count(MODEL_TOKENS),
            model_first_token: seconds(MODEL_FIRST_TOKEN),
            tenants: Arc::default(),
            app: Arc::downgrade(app),
            registry,
            _provider: provider.clone(),
        };
        let kv_moved = meter.u64_counter(KV_MOVED.0).with_description(KV_MOVED.1).with_unit("By").build();
        // A series that begins at 1 shows no increase.
        [&metrics.migrations, &metrics.recomputed, &kv_moved].iter().for_each(|counter| counter.add(0, &[]));
        metrics.responses_stored.add(0, &[KeyValue::new("outcome", "ok")]);
        let exposed = seconds(KV_EXPOSED);
        app.dispatcher.count_transfers(move |stats| {
            kv_moved.add(stats.bytes, &[]);
            exposed.record(stats.exposed_us as f64 / 1e6, &[]);
        });
        readings(&meter, app);
        metrics.tenant_counter(&meter, TENANT_REQUESTS, "outcome", |account| &account.requests);
        metrics.tenant_counter(&meter, TENANT_TOKENS, "gen_ai.token.type", |account| &account.tokens);
        let (app, labels) = (metrics.app.clone(), metrics.tenants.clone());
        let queued = meter.u64_observable_gauge(TENANT_QUEUED.0).with_description(TENANT_QUEUED.1).with_callback(move |observer| {
            let values = app.upgrade().map(|app| queued_by_tenant(&app, &labels)).unwrap_or_default();
            values.iter().for_each(|(value, labels)| observer.observe(*value, labels));
        });
        queued.build();
        Arc::new(metrics)
    }

    fn tenant_counter(&self, meter: &Meter, (name, what): Metric, label: &'static str, series: fn(&Account) -> &Series) {
        let (app, accounts) = (self.app.clone(), self.tenants.clone());
        let observe = move |observer: &dyn AsyncInstrument<u64>| {
            let Some(app) = app.upgrade() else { return };
            let cluster = app.cluster.read();
            for (tenant, account) in accounts.lock().all(cluster.policy()) {
                for (value, count) in series(&account).lock().iter() {
                    observer.observe(*count, &[KeyValue::new(label, *value), KeyValue::new("tenant", tenant.clone())]);
                }
            }
        };
        meter.u64_observable_counter(name).with_description(what).with_callback(observe).build();
    }

    /// The state is locked before the accounts.
    fn account(&self, tenant: &TenantId) -> Arc<Account> {
        let Some(app) = self.app.upgrade() else { return Arc::default() };
        let cluster = app.cluster.read();
        self.tenants.lock().of(cluster.policy(), tenant)
    }

    pub fn text(&self) -> Result<String, String> {
        TextEncoder::new().encode_to_string(&self.registry.gather()).map_err(|e| e.to_string())
    }

    /// [`Self::text`], and vLLM's metrics for each model as if its nodes were one server. This is for the API port, where endpoint
    /// pickers look. The health port leaves them out, or a sum over all processes would count the nodes twice.
    pub(crate) fn text_with_vllm(&self) -> Result<String, String> {
        let vllm = self.app.upgrade().map(|app| vllm(&app)).transpose().map_err(|error| error.to_string())?;
        Ok(self.text()? + &vllm.unwrap_or_default())
    }

    /// Where to count the requests of a tenant.
    pub fn of_tenant(self: &Arc<Self>, tenant: &TenantId, model: &str, api: Api) -> TenantMeter {
        let name = Arc::<str>::from(model);
        let gen_ai = [
            KeyValue::new("gen_ai.operation.name", if api == Api::Completions { "text_completion" } else { "chat" }),
            KeyValue::new("gen_ai.provider.name", "millrace"),
            KeyValue::new("gen_ai.request.model", name.clone()),
        ];
        TenantMeter { metrics: self.clone(), model: KeyValue::new("model", name), gen_ai, tenant: self.account(tenant) }
    }

    /// A request of a tenant that was refused before its model was known. [`Self::refused`] counts it among all.
    pub(crate) fn tenant_refused(&self, tenant: &TenantId, code: &'static str) {
        usage::add(&self.account(tenant).requests, code, 1);
    }

    fn traffic(&self, count: impl FnOnce(&Traffic)) {
        if let Some(app) = self.app.upgrade() {
            count(app.dispatcher.traffic());
        }
    }

    pub(crate) fn response_stored(&self, outcome: &'static str) {
        self.responses_stored.add(1, &[KeyValue::new("outcome", outcome)]);
    }

    /// A request that never ran.
    pub fn refused(&self, code: &'static str) {
        self.traffic(Traffic::failed);
        self.requests.add(1, &[KeyValue::new("outcome", code)]);
    }
}

/// Values, each with its labels.
type Values = Vec<(u64, Vec<KeyValue>)>;

/// What is read when somebody asks, not counted here.
fn readings(meter: &Meter, app: &Arc<App>) {
    // The application outlives the meter only through this weak reference.
    let observe = |read: fn(&App) -> Values| {
        let app = Arc::downgrade(app);
        move |observer: &dyn AsyncInstrument<u64>| {
            let values = app.upgrade().map(|app| read(&app)).unwrap_or_default();
            values.iter().for_each(|(value, labels)| observer.observe(*value, labels));
        }
    };
    let gauge = |(name, what): Metric, read: fn(&App) -> Values| {
        meter.u64_observable_gauge(name).with_description(what).with_callback(observe(read)).build();
    };
    let counter = |(name, what): Metric, read: fn(&App) -> Values| {
        meter.u64_observable_counter(name).with_description(what).with_callback(observe(read)).build();
    };
    gauge(RUNNING, |app| one(app.dispatcher.running() as u64));
    gauge(CERTIFICATE_EXPIRY, |app| app.endpoint.certificate_expiry_s().map(one).unwrap_or_default());
    gauge(RAFT_APPLIED, |app| one(app.raft.status().applied));
    gauge(RAFT_TERM, |app| one(app.raft.status().term));
    gauge(RAFT_LEADER, |app| one(u64::from(app.raft.status().role == Role::Leader)));
    gauge(RAFT_HAS_LEADER, |app| one(app.raft.status().leader.is_some().into()));
    gauge(RAFT_COMMITTED, |app| one(app.raft.status().committed));
    gauge(RAFT_LOG_ENTRIES, |app| one(log_entries(&app.raft.status())));
    gauge(RAFT_SNAPSHOT, |app| one(app.raft.status().snapshot_index));
    gauge(RAFT_VOTERS, |app| one(app.raft.status().members.voters.len() as u64));
    gauge(RAFT_PEERS_DOWN, |app| one(app.raft.status().peers.iter().filter(|peer| !peer.alive).count() as u64));
    gauge(RAFT_DISK_FULL, |app| one(app.raft.status().disk_full.into()));
    counter(RAFT_DROPPED, |app| one(app.raft.status().sends_dropped));
    gauge(INDEX_CAPACITY, |_| one(INDEX_BLOCKS_MAX as u64));
    gauge(INDEX_LOCATIONS, |app| one(app.cluster.read().holders().locations() as u64));
    gauge(INDEX_REFUSED, |app| one(refused(&app.cluster.read())));
    counter(DRIFT_FOUND, |app| one(app.cluster.read().holders().drift().found));
    counter(DRIFT_REPAIRED, |app| one(app.cluster.read().holders().drift().repaired));
    gauge(REPLICAS_DIFFERING, |app| one(app.cluster.read().audit().differing().count() as u64));
    counter(CACHE_MISSES, |app| of_cache(app, "cause", |totals| totals.missed_tokens().collect()));
    counter(CACHE_SAVED, |app| {
        of_cache(app, "tier", |totals| totals.saved_prefill_us().map(|(tier, us)| (tier, us / 1_000_000)).collect())
    });
    counter(PAUSE_PREFILLS, pause_prefills);
    gauge(PAUSE_RUNNING, |app| one(app.dispatcher.gateway().routing.pauses.running() as u64));
    counter(TOKENIZER_FALLBACKS, |_| tokenizer_fallbacks());
    counter(MODEL_MISSES, slo_misses);
    gauge(MODEL_NODES, model_nodes);
    gauge(MODEL_HELD, held_requests);
    gauge(POOL_NODES, |app| of_pools(app, |pools, role| pools.nodes(role) as u64));
    gauge(POOL_RECOMMENDED, |app| of_pools(app, |pools, role| pools.recommended(role).into()));
    counter(NODE_ROLE_CHANGES, role_changes);
    gauge(NODE_USABLE, usable);
    [NODE_STALLED, NODE_SLOW, NODE_UNREACHED, SLO_UNMEETABLE].into_iter().for_each(|metric| trouble_gauge(meter, app, metric));
    gauge(STORE_UP, |app| app.responses.iter().flat_map(|store| one(store.fault().is_none().into())).collect());
    gauge(TENANTS_AT_QUOTA, |app| {
        app.responses.iter().flat_map(|store| one(store.tenants_at_quota(&app.cluster).len() as u64)).collect()
    });
    gauge(NODE_QUEUED, |app| of_nodes(app, |load| load.queued_tokens));
    gauge(NODE_WAITING, |app| of_nodes(app, |load| load.waiting.into()));
    gauge(NODE_RUNNING, |app| of_nodes(app, |load| load.running.into()));
    gauge(NODE_BLOCKS, blocks);
    counter(NODE_STALE, |app| of_nodes(app, |load| load.stale_frames));
    counter(NODE_RESUMES, |app| of_nodes(app, |load| load.resumes));
    counter(NODE_PREEMPTIONS, |app| of_nodes(app, |load| load.preemptions));
    gauge(NODE_RESIDENT, |app| of_nodes(app, |load| load.resident_bytes_max));
    gauge(NODE_IMBALANCE, expert_imbalance);
    counter(ROUTE_BELIEF, |app| of_sides(app, |counts| [counts.prefill_belief, counts.decode_belief]));
    counter(ROUTE_FOUND, |app| of_sides(app, |counts| [counts.prefill_found, counts.decode_found]));
    counter(ROUTE_FALLBACKS, fallbacks);
    gauge(QUARANTINE_REQUESTS, |app| one(app.dispatcher.gateway().routing.quarantine.list(Instant::now()).len() as u64));
    counter(QUARANTINE_ADDED, |app| one(app.dispatcher.gateway().routing.quarantine.counts().quarantined));
    counter(QUARANTINE_REFUSED, |app| one(app.dispatcher.gateway().routing.quarantine.counts().refused));
    gauge(QUEUE_WAITING, waiting_by_tier);
    counter(QUEUE_WAITED, |app| of_queues(app, |queue| queue.waited));
    counter(QUEUE_WAIT, |app| of_queues(app, |queue| queue.waited_us / 1_000_000));
    counter(QUEUE_LIGHT, |app| of_queues(app, |queue| queue.light));
    gauge(SESSIONS_ACTIVE, |app| of_queues(app, |queue| queue.sessions.active));
    counter(SESSION_TURNS, |app| of_queues(app, |queue| queue.sessions.turns));
    counter(SESSIONS_EVICTED, |app| of_queues(app, |queue| queue.sessions.evicted));
    counter(SESSIONS_DELAYED, |app| of_queues(app, |queue| queue.sessions.delayed));
    gauge(SESSIONS_WAITING, |app| of_queues(app, |queue| queue.tenants.values().map(|tenant| tenant.held).sum()));
    counter(SESSIONS_WAIT, |app| of_queues(app, |queue| queue.sessions.delayed_us / 1_000_000));
    counter(SESSIONS_REFUSED, |app| of_queues(app, |queue| queue.sessions.refused));
    counter(SESSIONS_ABANDONED, |app| of_queues(app, |queue| queue.sessions.abandoned));
    gauge(CLUSTER_SESSIONS, |app| of_queues(app, |queue| queue.sessions.cluster_active));
    gauge(WORKING_SET, |app| session_tokens(app, |sessions| sessions.blocks));
    gauge(WORKING_SET_LIMIT, |app| session_tokens(app, |sessions| sessions.blocks_max.unwrap_or(0)));
    gauge(WORKING_SET_CAPACITY, |app| session_tokens(app, |sessions| sessions.capacity_blocks));
}

/// It has a series only for as long as the trouble lasts.
fn trouble_gauge(meter: &Meter, app: &Arc<App>, metric: Metric) {
    let app = Arc::downgrade(app);
    let observe = move |observer: &dyn AsyncInstrument<u64>| {
        let troubles = app.upgrade().map(|app| app.dispatcher.gateway().troubles(Instant::now())).unwrap_or_default();
        let series = troubles.into_iter().filter_map(series_of).filter(|(own, ..)| *own == metric);
        series.for_each(|(_, value, labels)| observer.observe(value, &labels));
    };
    meter.u64_observable_gauge(metric.0).with_description(metric.1).with_callback(observe).build();
}

fn series_of(trouble: Trouble) -> Option<(Metric, u64, Vec<KeyValue>)> {
    let of = |node: String| vec![KeyValue::new("node", node)];
    Some(match trouble {
        Trouble::EngineStalled { node, seconds } => (NODE_STALLED, seconds.into(), of(node)),
        Trouble::EngineSlow { node, took_us, expected_us, .. } => (NODE_SLOW, took_us / expected_us, of(node)),
        Trouble::CannotSend { node, receivers } => (NODE_UNREACHED, receivers.len() as u64, of(node)),
        Trouble::SloUnmeetable { model, setting, .. } => {
            (SLO_UNMEETABLE, 1, vec![KeyValue::new("model", model), KeyValue::new("setting", setting)])
        }
        _ => return None,
    })
}

fn of_cache(app: &App, label: &'static str, read: fn(Tally) -> BTreeMap<&'static str, u64>) -> Values {
    let all = app.dispatcher.journal().cache.totals(0, |(_, tenant)| tenant.is_none());
    let of_model = |model: &str| {
        let model = model.to_owned();
        let totals = all.iter().find(|((name, _), _)| *name == model).map(|(_, (own, _))| own.clone()).unwrap_or_default();
        read(totals)
            .into_iter()
            .map(move |(name, value)| (value, vec![KeyValue::new("model", model.clone()), KeyValue::new(label, name)]))
    };
    app.dispatcher.gateway().models.names().into_iter().flat_map(of_model).collect()
}

fn slo_misses(app: &App) -> Values {
    let mut values = Vec::new();
    for (kind, count) in app.dispatcher.journal().miss_totals() {
        let labels = [
            KeyValue::new("model", kind.model),
            KeyValue::new("outcome", kind.outcome),
            KeyValue::new("bottleneck", kind.bottleneck),
        ];
        values.push((count, labels.into()));
    }
    values
}

fn pause_prefills(app: &App) -> Values {
    let pauses = &app.dispatcher.gateway().routing.pauses;
    Outcome::ALL.into_iter().map(|outcome| (pauses.counted(outcome), vec![KeyValue::new("outcome", outcome.as_str())])).collect()
}

fn tokenizer_fallbacks() -> Values {
    let counts = millrace_checkpoint::tokenizer_fallbacks();
    counts.into_iter().map(|(reason, count)| (count, vec![KeyValue::new("reason", reason)])).collect()
}

fn of_queues(app: &App, read: fn(&QueueStats) -> u64) -> Values {
    let (gateway, queues) = (app.dispatcher.gateway(), app.dispatcher.gateway().queue_stats(Instant::now()));
    let of_model = |name: &str| (queues.get(name).map_or(0, read), vec![KeyValue::new("model", name.to_owned())]);
    gateway.models.names().into_iter().map(of_model).collect()
}

/// Only the flex tier has the label, so that a cluster without flex work keeps its series.
fn flex_label() -> KeyValue {
    KeyValue::new("service_tier", "flex")
}

/// The flex tier has a series only while it has requests.
fn waiting_by_tier(app: &App) -> Values {
    let mut values = of_queues(app, |queue| queue.waiting() - queue.flex.waiting);
    for (model, QueueStats { flex, .. }) in app.dispatcher.gateway().queue_stats(Instant::now()) {
        if flex.waiting + flex.running > 0 {
            values.push((flex.waiting, vec![KeyValue::new("model", model), flex_label()]));
        }
    }
    values
}

/// A model has no series until its nodes have reported their caches, so that no ratio divides by a limit that is unknown.
fn session_tokens(app: &App, read_blocks: fn(&SessionStats) -> u64) -> Values {
    let mut values = Values::new();
    for (model, queue) in app.dispatcher.gateway().queue_stats(Instant::now()) {
        if queue.sessions.blocks_max.is_some_and(|blocks| blocks > 0) {
            let tokens = read_blocks(&queue.sessions).saturating_mul(queue.sessions.block_tokens.into());
            values.push((tokens, vec![KeyValue::new("model", model)]));
        }
    }
    values
}

fn queued_by_tenant(app: &App, accounts: &Mutex<Accounts>) -> Values {
    let queues = app.dispatcher.gateway().queue_stats(Instant::now());
    let waiting = queues.into_values().flat_map(|queue| queue.tenants).map(|(tenant, stats)| (tenant, stats.waiting)).collect();
    let cluster = app.cluster.read();
    let queued = accounts.lock().sum_by_label(cluster.policy(), waiting);
    queued.into_iter().map(|(tenant, waiting)| (waiting, vec![KeyValue::new("tenant", tenant)])).collect()
}

fn one(value: u64) -> Values {
    vec![(value, Vec::new())]
}

/// Of each data-parallel rank that has measured it.
fn expert_imbalance(app: &App) -> Values {
    let (cluster, nodes) = (app.cluster.read(), &app.dispatcher.gateway().nodes);
    let live = cluster.nodes().filter(|node| nodes.is_usable(Instant::now(), node));
    let all =
        live.filter_map(|node| Some((nodes.data_parallel(&node.name, node.epoch)?.imbalance_permille / 10, node.name.clone())));
    all.filter(|(percent, _)| *percent > 0).map(|(percent, name)| (percent.into(), vec![KeyValue::new("node", name)])).collect()
}

/// What each node says of itself.
fn of_nodes(app: &App, read: fn(&Load) -> u64) -> Values {
    loads(app).into_iter().map(|(name, load)| (read(&load), vec![KeyValue::new("node", name)])).collect()
}

fn log_entries(status: &RaftStatus) -> u64 {
    (status.last_index + 1).saturating_sub(status.first_index)
}

fn usable(app: &App) -> Values {
    let (now, cluster) = (Instant::now(), app.cluster.read());
    let labels = |node: &Node| vec![KeyValue::new("node", node.name.clone()), KeyValue::new("kind", node.role.as_str())];
    cluster.nodes().filter(|node| node.state.alive()).map(|node| (app.nodes.is_usable(now, node).into(), labels(node))).collect()
}

fn vllm(app: &App) -> prometheus::Result<String> {
    let (gateway, registry, loads) = (app.dispatcher.gateway(), Registry::new(), BTreeMap::from_iter(loads(app)));
    let queues = gateway.queue_stats(Instant::now());
    for served in gateway.models.iter() {
        let (nodes, mut pool) = (gateway.usable_nodes(Instant::now(), served), Pool::default());
        nodes.iter().filter_map(|node| loads.get(&node.name)).for_each(|load| pool.add(load));
        let queued = queues.get(served.name()).map_or(0, QueueStats::waiting);
        pool.add(&Load { waiting: queued as u32, ..Load::default() });
        app.dispatcher.journal().vllm(served.name(), served.declared.layout.block_tokens).register(&registry, &pool)?;
    }
    let nodes = gateway.models.iter().flat_map(|served| gateway.usable_nodes(Instant::now(), served));
    let mut adapters: Vec<_> = nodes.filter_map(|node| Some(gateway.nodes.details(&node.name, node.epoch)?.adapter_load)).collect();
    // Anybody may read this gauge, so it leaves out the adapters of single tenants. No tenant has the empty name.
    let public = gateway.adapters("");
    let lists = adapters.iter_mut().flat_map(|load| [&mut load.running, &mut load.waiting]);
    lists.for_each(|names| names.retain(|name| public.iter().any(|offered| offered.adapter.name == *name)));
    millrace_telemetry::vllm::register_adapters(&registry, &adapters)?;
    TextEncoder::new().encode_to_string(&registry.gather())
}

fn model_nodes(app: &App) -> Values {
    let gateway = app.dispatcher.gateway();
    let values = gateway.models.iter().flat_map(|served| {
        let nodes = gateway.usable_nodes(Instant::now(), served);
        [message::Role::Prefill, message::Role::Decode].map(|role| {
            let labels = vec![KeyValue::new("model", served.name().to_owned()), KeyValue::new("kind", role.as_str())];
            (nodes.iter().filter(|node| node.role == role).count() as u64, labels)
        })
    });
    values.collect()
}

fn held_requests(app: &App) -> Values {
    let models = app.dispatcher.gateway().models.iter();
    models.map(|served| (served.held_requests() as u64, vec![KeyValue::new("model", served.name().to_owned())])).collect()
}

fn of_pools(app: &App, read: fn(&Pools, message::Role) -> u64) -> Values {
    let gateway = app.dispatcher.gateway();
    let values = gateway.models.iter().flat_map(|served| {
        let pools = gateway.pools_of(Instant::now(), served);
        [message::Role::Prefill, message::Role::Decode].map(|role| {
            let labels =
                [("model", served.name().to_owned()), ("role", role.as_str().into()), ("pool", pool_label(role, served.name()))];
            (read(&pools, role), labels.map(|(name, value)| KeyValue::new(name, value)).to_vec())
        })
    });
    values.collect()
}

/// A pool's name as a Kubernetes label value, which is all that an autoscaler can select by. The chart makes the same.
fn pool_label(role: message::Role, model: &str) -> String {
    let label = format!("{}-{model}", role.as_str()).replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    label[..label.len().min(63)].trim_end_matches('-').to_owned()
}

fn role_changes(app: &App) -> Values {
    let changes = |node: &Node| {
        Some((app.nodes.role_report(&node.name, node.epoch)?.changes, vec![KeyValue::new("node", node.name.clone())]))
    };
    app.cluster.read().nodes().filter(|node| node.state.alive()).filter_map(changes).collect()
}

fn fallbacks(app: &App) -> Values {
    let values = app.dispatcher.gateway().models.iter().flat_map(|served| {
        let counts = served.fallbacks().counts;
        Fallback::ALL.iter().map(move |reason| {
            let labels = vec![KeyValue::new("model", served.name().to_owned()), KeyValue::new("reason", reason.as_str())];
            (counts.get(reason).copied().unwrap_or(0), labels)
        })
    });
    values.collect()
}

fn blocks(app: &App) -> Values {
    let of_node = |(name, load): (String, Load)| {
        let idle = load.free_blocks.saturating_add(load.evictable_blocks).saturating_add(load.pinned_blocks);
        let in_use = load.total_blocks.saturating_sub(idle);
        let states =
            [("free", load.free_blocks), ("evictable", load.evictable_blocks), ("pinned", load.pinned_blocks), ("in_use", in_use)];
        states.map(|(state, count)| (u64::from(count), vec![KeyValue::new("node", name.clone()), KeyValue::new("state", state)]))
    };
    loads(app).into_iter().flat_map(of_node).collect()
}

/// Of prefill and of decode.
fn of_sides(app: &App, read: fn(BeliefCounts) -> [u64; 2]) -> Values {
    let counts = read(app.dispatcher.beliefs()).into_iter();
    counts.zip(["prefill", "decode"]).map(|(count, side)| (count, vec![KeyValue::new("side", side)])).collect()
}

fn refused(cluster: &Cluster) -> u64 {
    let holders = cluster.holders();
    holders.nodes().filter_map(|node| holders.tally(node)).map(|tally| tally.refused).sum()
}

/// What each node says of itself. Nothing is told of one that fell silent, whose figures would stand still, nor of one whose link has just
/// come up: its counters are not 0.
fn loads(app: &App) -> Vec<(String, Load)> {
    let (now, cluster) = (Instant::now(), app.cluster.read());
    let load = |node: &Node| {
        let seen = app.nodes.seen(now, &node.name, node.epoch)?;
        (!seen.lost() && seen.load.total_blocks > 0).then(|| (node.name.clone(), seen.load))
    };
    cluster.nodes().filter(|node| node.state.alive()).filter_map(load).collect()
}

#[derive(Clone)]
pub struct TenantMeter {
    /// The attributes that OpenTelemetry requires of `gen_ai.server.*`. The model is a served one, never a client's text.
    gen_ai: [KeyValue; 3],
    model: KeyValue,
    metrics: Arc<Metrics>,
    tenant: Arc<Account>,
}

impl TenantMeter {
    /// The same for a route that generates no text.
    pub(crate) fn for_operation(mut self, name: &'static str) -> Self {
        self.gen_ai[0] = KeyValue::new("gen_ai.operation.name", name);
        self
    }

    /// A request of the tenant that never ran. [`Metrics::refused`] counts it among all.
    pub fn refused(&self, code: &'static str) {
        usage::add(&self.tenant.requests, code, 1);
        self.metrics.model_requests.add(1, &[KeyValue::new("outcome", code), self.model.clone()]);
    }
}

/// Measures one choice. A choice that is dropped before its end counts as cancelled, with the tokens that it took.
pub struct Watch {
    gen_ai: [KeyValue; 3],
    model: KeyValue,
    metrics: Arc<Metrics>,
    tenant: Arc<Account>,
    bill: ChoiceBill,
    /// The label of its latencies, if it is of the flex tier.
    tier: Option<KeyValue>,
    started: Instant,
    /// When the first and the last token came here, and the gaps between them.
    tokens: Option<(Instant, Instant, u32)>,
    so_far: Usage,
    over: bool,
}

impl Watch {
    pub(super) fn start(meter: &TenantMeter, bill: ChoiceBill, is_flex: bool) -> Self {
        let TenantMeter { gen_ai, model, metrics, tenant } = meter.clone();
        let (tier, started) = (is_flex.then(flex_label), Instant::now());
        Self { gen_ai, model, metrics, tenant, bill, tier, started, tokens: None, so_far: Usage::default(), over: false }
    }

    fn with_tier(&self, labels: &[KeyValue]) -> Vec<KeyValue> {
        labels.iter().chain(&self.tier).cloned().collect()
    }

    /// A token came; `so_far` is what the choice has taken with it.
    pub fn token(&mut self, so_far: &Usage) {
        let now = Instant::now();
        self.so_far.clone_from(so_far);
        self.bill.token(so_far);
        self.metrics.traffic(Traffic::token);
        let (first, gaps) = self.tokens.map_or((now, 0), |(first, _, gaps)| (first, gaps + 1));
        self.tokens = Some((first, now, gaps));
        // The first here of an answer that another gateway began is not what its client waited for.
        if gaps == 0 && so_far.completion_tokens <= 1 {
            self.metrics.traffic(|traffic| traffic.first_token(now - self.started));
            let seconds = (now - self.started).as_secs_f64();
            self.metrics.model_first_token.record(seconds, &self.with_tier(std::slice::from_ref(&self.model)));
            self.metrics.first_token.record(seconds, &self.with_tier(&self.gen_ai));
        }
    }

    pub fn hits(&self, hits: &millrace_types::message::Hits) {
        hits.by_tier().into_iter().for_each(|(tier, tokens)| self.metrics.cache_hits.add(tokens, &[KeyValue::new("tier", tier)]));
    }

    pub fn end(&mut self, usage: &Usage) {
        self.close("ok");
        self.bill.settle(usage);
        if let Some((first, last, gaps @ 1..)) = self.tokens {
            self.metrics.next_token.record(((last - first) / gaps).as_secs_f64(), &self.with_tier(&self.gen_ai));
        }
        self.metrics.traffic(|traffic| traffic.ended(usage.prompt_tokens, usage.cached_tokens));
        self.count_tokens(usage);
        if usage.timings.attempts > 1 {
            self.metrics.migrations.add(1, &[]);
            self.metrics.recomputed.add(usage.timings.recomputed_tokens.into(), &[]);
        }
        if let Some(prefill) = &usage.timings.prefill {
            self.metrics.queue_time.record(prefill.queue_us as f64 / 1e6, self.tier.as_slice());
            self.metrics.gateway_time.record(usage.timings.route_us as f64 / 1e6, self.tier.as_slice());
        }
    }

    /// It failed. Its tokens are not counted: another gateway may go on with it, and counts them all.
    pub fn failed(&mut self, code: &'static str) {
        self.metrics.traffic(Traffic::failed);
        self.bill.fail();
        self.close(code);
    }

    fn count_tokens(&self, usage: &Usage) {
        let [input, cached] = if self.bill.is_first_sample { [usage.prompt_tokens, usage.cached_tokens] } else { [0, 0] };
        for (kind, tokens) in [("input", input), ("cached", cached), ("output", usage.completion_tokens)] {
            usage::add(&self.tenant.tokens, kind, tokens.into());
            let (tokens, kind) = (u64::from(tokens), KeyValue::new("gen_ai.token.type", kind));
            self.metrics.model_tokens.add(tokens, &[kind.clone(), self.model.clone()]);
            self.metrics.tokens.add(tokens, &[kind]);
        }
    }

    fn close(&mut self, outcome: &'static str) {
        self.over = true;
        let error = (outcome != "ok").then(|| KeyValue::new("error.type", outcome));
        let attributes: Vec<KeyValue> = self.with_tier(&self.gen_ai).into_iter().chain(error).collect();
        self.metrics.duration.record(self.started.elapsed().as_secs_f64(), &attributes);
        usage::add(&self.tenant.requests, outcome, 1);
        let outcome = KeyValue::new("outcome", outcome);
        self.metrics.model_requests.add(1, &[outcome.clone(), self.model.clone()]);
        self.metrics.requests.add(1, &[outcome]);
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if !self.over {
            self.count_tokens(&self.so_far);
            self.bill.settle(&self.so_far);
            self.close("cancelled");
        }
    }
}
