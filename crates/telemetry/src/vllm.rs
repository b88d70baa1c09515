//! Metrics under vLLM's names, for autoscalers, endpoint pickers and dashboards that were made for vLLM. Nodes and gateways both keep them.

use std::collections::BTreeSet;
use std::time::Duration;

use millrace_types::message::AdapterLoad;
use millrace_types::speculate::DraftOutcome;
use prometheus::core::Collector;
use prometheus::{Gauge, Histogram, HistogramOpts, IntCounter, IntCounterVec, Opts, Registry};

/// Steps of 1, 2.5, 5 and 7.5 from a millisecond on, as vLLM's time to the first token has, and some for long requests.
const SECONDS: [f64; 24] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0, 160.0, 320.0,
    640.0, 1280.0, 2560.0,
];
const TOKENS: [f64; 16] = [1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 1e2, 2e2, 5e2, 1e3, 2e3, 5e3, 1e4, 2e4, 5e4, 1e5];

/// The scheduler and KV pool of a node, or the sum over a model's nodes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pool {
    /// Sequences that are being computed.
    pub running: u64,
    /// Sequences that wait to be scheduled.
    pub waiting: u64,
    /// Blocks that are in use or pinned.
    pub held_blocks: u64,
    /// All blocks.
    pub total_blocks: u64,
    /// Preemptions since the start.
    pub preemptions: u64,
}

/// The metrics of one model.
#[derive(Debug)]
pub struct Vllm {
    model: String,
    block_tokens: u16,
    prompt_tokens: IntCounter,
    output_tokens: IntCounter,
    cache_queries: IntCounter,
    cache_hits: IntCounter,
    drafts: IntCounter,
    draft_tokens: IntCounter,
    accepted_tokens: IntCounter,
    accepted_by_position: IntCounterVec,
    finished: IntCounterVec,
    first_token: Histogram,
    next_token: Histogram,
    queue: Histogram,
    prefill: Histogram,
    decode: Histogram,
    total: Histogram,
    prompt_length: Histogram,
    output_length: Histogram,
}

impl Vllm {
    /// All at zero.
    #[must_use]
    pub fn new(model: &str, block_tokens: u16) -> Self {
        let counter = |name, help| IntCounter::with_opts(options(model, name, help)).expect("the name is valid");
        let histogram = |name, help, buckets: &[f64]| {
            let options = HistogramOpts::from(options(model, name, help)).buckets(buckets.to_vec());
            Histogram::with_opts(options).expect("the name is valid")
        };
        let finished = IntCounterVec::new(options(model, "request_success_total", "Finished requests"), &["finished_reason"]);
        let finished = finished.expect("the name is valid");
        for reason in ["stop", "length"] {
            finished.with_label_values(&[reason]).reset();
        }
        let by_position =
            options(model, "spec_decode_num_accepted_tokens_per_pos_total", "Accepted tokens by position in the draft");
        let accepted_by_position = IntCounterVec::new(by_position, &["position"]).expect("the name is valid");
        accepted_by_position.with_label_values(&["0"]).reset();
        Self {
            model: model.to_owned(),
            block_tokens,
            prompt_tokens: counter("prompt_tokens_total", "Prompt tokens"),
            output_tokens: counter("generation_tokens_total", "Generated tokens"),
            cache_queries: counter("prefix_cache_queries_total", "Prompt tokens looked up in the prefix cache"),
            cache_hits: counter("prefix_cache_hits_total", "Prompt tokens found in the prefix cache"),
            drafts: counter("spec_decode_num_drafts_total", "Drafts verified by speculative decoding"),
            draft_tokens: counter("spec_decode_num_draft_tokens_total", "Draft tokens verified"),
            accepted_tokens: counter("spec_decode_num_accepted_tokens_total", "Draft tokens accepted"),
            accepted_by_position,
            finished,
            first_token: histogram("time_to_first_token_seconds", "Time to the first token", &SECONDS),
            next_token: histogram("inter_token_latency_seconds", "Time between two tokens", &SECONDS),
            queue: histogram("request_queue_time_seconds", "Time before a request's first step", &SECONDS),
            prefill: histogram("request_prefill_time_seconds", "Time from a request's first step to its first token", &SECONDS),
            decode: histogram("request_decode_time_seconds", "Time from a request's first token to its last", &SECONDS),
            total: histogram("e2e_request_latency_seconds", "Time from a request's arrival to its last token", &SECONDS),
            prompt_length: histogram("request_prompt_tokens", "Prompt tokens of a request", &TOKENS),
            output_length: histogram("request_generation_tokens", "Generated tokens of a request", &TOKENS),
        }
    }

    /// A prompt is computed.
    pub fn prefilled(&self, tokens: u32, stats: &millrace_types::message::PrefillStats) {
        self.prompt_tokens.inc_by(tokens.into());
        self.cache_queries.inc_by(tokens.into());
        self.cache_hits.inc_by(stats.cached_tokens.min(tokens).into());
        self.prompt_length.observe(tokens.into());
        self.queue.observe(stats.queue_us as f64 / 1e6);
        self.prefill.observe(stats.compute_us as f64 / 1e6);
    }

    /// A request's token number `index` came, so long after the previous one or after its arrival.
    pub fn token(&self, index: u32, after: Duration) {
        self.output_tokens.inc();
        if index == 0 { &self.first_token } else { &self.next_token }.observe(after.as_secs_f64());
    }

    /// A draft token was verified. Each position that a draft has reached has a series.
    pub fn verified(&self, outcome: DraftOutcome) {
        self.drafts.inc_by((outcome.position == 0).into());
        self.draft_tokens.inc_by(outcome.draft_tokens());
        self.accepted_tokens.inc_by(outcome.is_accepted().into());
        for position in (u64::from(outcome.position)..).take(outcome.draft_tokens() as usize) {
            self.accepted_by_position.with_label_values(&[position.to_string()]).inc_by(outcome.is_accepted().into());
        }
    }

    /// A request ended with `stop` or `length`.
    pub fn finished(&self, reason: &'static str, output_tokens: u32, (total, decode): (Duration, Duration)) {
        self.finished.with_label_values(&[reason]).inc();
        self.output_length.observe(output_tokens.into());
        self.total.observe(total.as_secs_f64());
        self.decode.observe(decode.as_secs_f64());
    }

    /// Adds the metrics to the registry of one scrape.
    ///
    /// # Errors
    /// The registry has this model already.
    pub fn register(&self, registry: &Registry, pool: &Pool) -> prometheus::Result<()> {
        let add = |collector: Box<dyn Collector>| registry.register(collector);
        let options = |name, help| options(&self.model, name, help);
        let config = options("cache_config_info", "The KV pool's size")
            .const_label("block_size", self.block_tokens.to_string())
            .const_label("kv_cache_size_tokens", (pool.total_blocks * u64::from(self.block_tokens)).to_string())
            .const_label("num_gpu_blocks", pool.total_blocks.to_string());
        let usage = pool.held_blocks as f64 / pool.total_blocks.max(1) as f64;
        for (options, value) in [
            (options("num_requests_running", "Requests that are being computed"), pool.running as f64),
            (options("num_requests_waiting", "Requests that wait to be scheduled"), pool.waiting as f64),
            (options("kv_cache_usage_perc", "Share of the KV pool in use, from 0 to 1"), usage),
            (options("gpu_cache_usage_perc", "The older name of vllm:kv_cache_usage_perc"), usage),
            (config, 1.0),
        ] {
            let gauge = Gauge::with_opts(options)?;
            gauge.set(value);
            add(Box::new(gauge))?;
        }
        let preemptions = IntCounter::with_opts(options("num_preemptions_total", "Preempted requests"))?;
        preemptions.inc_by(pool.preemptions);
        for counter in [&preemptions, &self.prompt_tokens, &self.output_tokens, &self.cache_queries, &self.cache_hits] {
            add(Box::new(counter.clone()))?;
        }
        for counter in [&self.drafts, &self.draft_tokens, &self.accepted_tokens] {
            add(Box::new(counter.clone()))?;
        }
        add(Box::new(self.accepted_by_position.clone()))?;
        let times = [&self.first_token, &self.next_token, &self.queue, &self.prefill, &self.decode, &self.total];
        for histogram in times.into_iter().chain([&self.prompt_length, &self.output_length]) {
            add(Box::new(histogram.clone()))?;
        }
        add(Box::new(self.finished.clone()))
    }
}

impl Pool {
    /// Adds a node.
    pub fn add(&mut self, load: &millrace_types::message::Load) {
        self.running += u64::from(load.running);
        self.waiting += u64::from(load.waiting);
        self.held_blocks += u64::from(load.total_blocks.saturating_sub(load.free_blocks).saturating_sub(load.evictable_blocks));
        self.total_blocks += u64::from(load.total_blocks);
        self.preemptions += load.preemptions;
    }
}

/// Adds `vllm:lora_requests_info` for one node, or for all of a cluster together, to the registry of one scrape.
///
/// vLLM keeps old series and tells the newest by its value, a time. Here there is only the current one, so its value is 1.
///
/// # Errors
/// The registry has it already.
pub fn register_adapters(registry: &Registry, nodes: &[AdapterLoad]) -> prometheus::Result<()> {
    let names = |of: fn(&AdapterLoad) -> &Vec<String>| {
        Vec::from_iter(nodes.iter().flat_map(of).map(String::as_str).collect::<BTreeSet<_>>()).join(",")
    };
    let options = Opts::new("vllm:lora_requests_info", "LoRA adapters with running and with waiting requests")
        .const_label("max_lora", nodes.iter().map(|node| node.capacity).max().unwrap_or(0).to_string())
        .const_label("running_lora_adapters", names(|node| &node.running))
        .const_label("waiting_lora_adapters", names(|node| &node.waiting));
    let gauge = Gauge::with_opts(options)?;
    gauge.set(1.0);
    registry.register(Box::new(gauge))
}

fn options(model: &str, name: &str, help: &str) -> Opts {
    Opts::new(format!("vllm:{name}"), help).const_label("model_name", model).const_label("engine", "0")
}
