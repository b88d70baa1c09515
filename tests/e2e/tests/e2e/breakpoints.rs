//! Models with recurrent layers or sliding windows hit what a dense model hits in everyday chats, with the real engine and a full pool.
//!
//! A dense model hits all whole blocks that a prompt shares with an earlier one. One test shows that, and the others compare with it.
//! A token is a byte. `MILLRACE_SLICE` chooses the family and the block size of each test, and `all` runs every pair.
//! The simulator's scripts try each place of a history on each route.
#![allow(clippy::unwrap_used)]

#[path = "breakpoints/chats.rs"]
mod chats;
#[path = "breakpoints/pause.rs"]
mod pause;

use std::net::SocketAddr;

use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::{WAIT_MAX, http};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fixtures::{data, files};
use chats::{APIS, Api, Case, Chat, question};

/// Tiny models, each with a template in `tests/data/templates` or a built-in one.
const FAMILIES: [(&str, Option<&str>); 5] = [
    ("tiny-qwen3-5", Some("drops-reasoning")),
    ("tiny-gemma3", Some("alternating")),
    ("tiny-nemotron-h", Some("drops-reasoning")),
    ("tiny-gpt-oss", Some("channels")),
    ("tiny-deepseek-v4", None),
];
const POOL_TOKENS: usize = 6144;
const FILLER_TOKENS: usize = 500;
/// A block without its state takes only a part of its pages, so the number of fillers that a pool holds depends on the model.
const FILLER_ROUNDS: [usize; 3] = [40, 80, 160];

/// A model and its cache.
#[derive(Clone, Copy, Debug)]
struct Setup {
    model: &'static str,
    template: Option<&'static str>,
    block_tokens: usize,
    /// Varies the API of each case, and the route where a test leaves it open.
    variant: usize,
}

impl Setup {
    /// Those of the test with this number. In one run, the tests take different families.
    fn of_test(number: usize) -> Vec<Self> {
        let variants = match std::env::var("MILLRACE_SLICE").as_deref().unwrap_or("0") {
            "all" => (0..2 * FAMILIES.len()).collect(),
            slice => vec![slice.parse::<usize>().expect("MILLRACE_SLICE is a number or `all`")],
        };
        variants.into_iter().map(|variant| Self::new(variant + number)).collect()
    }

    fn new(variant: usize) -> Self {
        let (model, template) = FAMILIES[variant % FAMILIES.len()];
        // DeepSeek-V4 compresses 128 tokens into one entry, so it has no smaller block.
        let is_small = variant.is_multiple_of(2) && model != "tiny-deepseek-v4";
        Self { model, template, block_tokens: if is_small { 16 } else { 128 }, variant }
    }

    /// The model with a tokenizer of bytes, its template and a longer context.
    fn directory(self) -> TempDir {
        let directory = tempfile::tempdir().unwrap();
        for file in files(&data(self.model)).into_iter().chain([data("byte-tokenizer/tokenizer.json")]) {
            std::fs::copy(&file, directory.path().join(file.file_name().unwrap())).unwrap();
        }
        if let Some(name) = self.template {
            std::fs::copy(data(&format!("templates/{name}.jinja")), directory.path().join("chat_template.jinja")).unwrap();
        }
        let path = directory.path().join("config.json");
        let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let text = if config["text_config"].is_object() { &mut config["text_config"] } else { &mut config };
        text["max_position_embeddings"] = POOL_TOKENS.into();
        std::fs::write(path, config.to_string()).unwrap();
        directory
    }

    /// Starts a cluster of two nodes. `whole` has two decode nodes, of which the second is cordoned.
    async fn start(self, route: &'static str, flags: &[&str]) -> (Cluster, Client) {
        let directory = self.directory();
        let prefill = u32::from(route == "split");
        let kv_blocks = (POOL_TOKENS / self.block_tokens) as u32;
        let plan = Plan { coordinators: 1, prefill, decode: 2 - prefill, kv_blocks, route, ..Plan::of(directory.path().into()) };
        let block_size = format!("--block-size={}", self.block_tokens);
        let cluster = Cluster::start_with(plan, &[flags, &[block_size.as_str()]].concat()).await;
        cluster.rests().await;
        // It would compute the very states that these tests expect to be kept.
        cluster.ctl("config set cache.pause_prefill=false").await;
        if route == "whole" {
            cluster.ctl("nodes cordon decode-2").await;
        }
        let client = Client { http: cluster.http, setup: self, fillers: 0, _directory: directory };
        (cluster, client)
    }

    fn any_route(self) -> &'static str {
        ["whole", "split"][self.variant / 2 % 2]
    }
}

struct Client {
    http: SocketAddr,
    setup: Setup,
    /// The requests with unrelated prompts that were sent.
    fillers: usize,
    _directory: TempDir,
}

impl Client {
    async fn post(&self, path: &str, body: &Value) -> Value {
        http::send(self.http, "POST", path, body.to_string()).await.unwrap().ok()
    }

    async fn filler(&self, number: usize) -> Value {
        let start = [number % 250, number / 250].map(|digit| 5 + digit);
        let prompt: Vec<usize> = start.into_iter().chain((2..FILLER_TOKENS).map(|at| 5 + at * 7 % 250)).collect();
        self.post("/v1/completions", &json!({"prompt": prompt, "max_tokens": 1, "millrace_timings": true})).await
    }

    async fn fill(&mut self, count: usize) {
        for _ in 0..count {
            self.fillers += 1;
            self.filler(self.fillers).await;
        }
    }

    /// Fills the pool until it has evicted the first prompt of a round.
    async fn fill_pool(&mut self) {
        for count in FILLER_ROUNDS {
            let first = self.fillers + 1;
            self.fill(count).await;
            self.fillers += 1;
            if loaded_tokens(&self.filler(first).await, "memory") == 0 {
                return;
            }
        }
        panic!("{:?}: the pool is not full", self.setup);
    }

    async fn tokens(&self, chat: &Chat) -> Vec<Value> {
        self.post("/tokenize", &Api::Chat.body(chat)).await["tokens"].as_array().unwrap().clone()
    }

    /// Every case with its API. Two of them end a prompt just after a block, or a mark in a prompt's last whole block.
    async fn cases(&self) -> Vec<(Api, Case)> {
        let block_tokens = self.setup.block_tokens;
        let mut cases = Case::all();
        let padded_cases: [fn(usize) -> Case; 2] = [Case::growing, Case::marked];
        for (padded, beyond_block) in padded_cases.into_iter().zip([2, block_tokens - 1]) {
            let tokens = self.tokens(&padded(0).earlier[0]).await.len();
            cases.push(padded(block_tokens - tokens % block_tokens + beyond_block));
        }
        let api =
            |index: usize, case: &Case| if case.last.is_marked { Api::Messages } else { APIS[(index + self.setup.variant) % 3] };
        cases.into_iter().enumerate().map(|(index, case)| (api(index, &case), case)).collect()
    }

    /// Sends all requests of a case but the last, between those of other clients. Returns the responses.
    async fn begin(&mut self, api: Api, case: &Case) -> Vec<Value> {
        let mut responses = Vec::new();
        for chat in &case.earlier {
            responses.push(self.post(api.path(), &api.body(chat)).await);
            self.fill(1).await;
        }
        responses
    }

    /// The tokens that a dense model has cached of a case's last request.
    async fn dense_hit(&self, case: &Case) -> usize {
        let last = self.tokens(&case.last).await;
        let mut shared = 0;
        for chat in &case.earlier {
            shared = shared.max(self.tokens(chat).await.iter().zip(&last).take_while(|(own, other)| own == other).count());
        }
        shared.min(last.len() - 1) / self.setup.block_tokens * self.setup.block_tokens
    }

    /// Sends the last request of a case, and checks its hit and its output. `earlier` are the responses of [`Self::begin`].
    async fn end(&self, api: Api, case: &Case, earlier: &[Value]) -> Value {
        let response = self.post(api.path(), &api.body(&case.last)).await;
        let cached = api.cached_tokens(&response);
        let dense = self.dense_hit(case).await;
        let label = format!("{}, {api:?}, {:?}: {cached} tokens hit, {dense} with a dense model", case.name, self.setup);
        assert!(dense >= 3 * 128 && cached + self.setup.block_tokens >= dense, "{label}: {}", response["millrace"]);
        if case.last.is_marked {
            // The last request begins with the whole chat of this one.
            let marked = &earlier[case.earlier.iter().rposition(|chat| chat.turns.len() <= case.last.turns.len()).unwrap()];
            let written = marked["usage"]["cache_creation"]["ephemeral_1h_input_tokens"].as_u64().unwrap() as usize;
            assert!(written > 0 && cached >= api.cached_tokens(marked) + written, "{label}: {}", marked["usage"]);
        }
        self.check_output(api, &case.last, &response).await;
        response
    }

    async fn check_output(&self, api: Api, chat: &Chat, response: &Value) {
        let mut body = api.body(chat);
        body["cache_salt"] = response["id"].clone();
        let uncached = self.post(api.path(), &body).await;
        assert_eq!(api.cached_tokens(&uncached), 0);
        assert_eq!(api.output(response), api.output(&uncached), "{:?}", self.setup);
    }

    /// A second question after a tool loop, whose history the gateway has stored.
    async fn continue_stored(&mut self, api: Api) {
        let mut case = Case::all().remove(0);
        for chat in case.earlier.iter_mut().chain([&mut case.last]) {
            chat.system.insert_str(0, api.path());
        }
        let mut body = api.body(case.earlier.last().unwrap());
        if api == Api::Messages {
            body["thread"] = json!({"type": "create"});
        }
        let id = self.post(api.path(), &body).await["id"].take();
        self.fill(2).await;
        body[api.list()] = api.items(&question('B')).into();
        match api {
            Api::Messages => body["thread"] = json!({"type": "continue", "previous_message_id": id}),
            _ => body["previous_response_id"] = id,
        }
        let cached = api.cached_tokens(&self.post(api.path(), &body).await);
        let dense = self.dense_hit(&case).await;
        assert!(cached + self.setup.block_tokens >= dense, "{api:?}, {:?}: {cached} of {dense}", self.setup);
    }
}

fn loaded_tokens(response: &Value, tier: &str) -> u64 {
    response["millrace"]["cache"][format!("{tier}_tokens")].as_u64().unwrap()
}

/// Waits until the earlier cases have left the working set. Together they fill the pool, which evicts a chat's first prompt before them.
async fn sessions_have_ended(cluster: &Cluster) {
    cluster.until("cache stat", |stat| stat["sessions"][0]["working_set_tokens"] == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_dense_model_hits_every_shared_block() {
    let setup = Setup { model: "tiny-qwen3", ..Setup::new(0) };
    let (cluster, mut client) = setup.start("whole", &[]).await;
    client.fill_pool().await;
    for (api, case) in client.cases().await {
        sessions_have_ended(&cluster).await;
        let earlier = client.begin(api, &case).await;
        let response = client.end(api, &case, &earlier).await;
        assert_eq!(api.cached_tokens(&response), client.dense_hit(&case).await, "{}", case.name);
    }
}

async fn hits_in_memory(setup: Setup, route: &'static str) {
    let (cluster, mut client) = setup.start(route, &[]).await;
    client.fill_pool().await;
    for (api, case) in client.cases().await {
        sessions_have_ended(&cluster).await;
        let earlier = client.begin(api, &case).await;
        client.end(api, &case, &earlier).await;
    }
    for api in [Api::Responses, Api::Messages] {
        sessions_have_ended(&cluster).await;
        client.continue_stored(api).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_pool_has_the_state() {
    for setup in Setup::of_test(0) {
        hits_in_memory(setup, setup.any_route()).await;
    }
}

async fn hits_after_a_restart(setup: Setup, tier: &str, flags: &[&str]) {
    let route = setup.any_route();
    let (mut cluster, mut client) = setup.start(route, flags).await;
    client.fill_pool().await;
    let mut begun = Vec::new();
    for (api, case) in client.cases().await {
        begun.push((api, client.begin(api, &case).await, case));
    }
    cluster.restart().await;
    client.http = cluster.http;
    let serves = |node: &Value| node["usable"] == true || route == "whole" && node["name"] == "decode-2";
    cluster.until("cluster status", |status| status["nodes"].as_array().unwrap().iter().all(serves)).await;
    for (api, earlier, case) in begun {
        let response = client.end(api, &case, &earlier).await;
        assert!(loaded_tokens(&response, tier) > 0, "{}, {setup:?}: {}", case.name, response["millrace"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_has_the_state_after_a_restart() {
    for setup in Setup::of_test(3) {
        hits_after_a_restart(setup, "disk", &["--kv-disk-size", "1GiB"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_storage_has_the_state_after_a_restart() {
    for setup in Setup::of_test(4) {
        let shared = tempfile::tempdir().unwrap();
        hits_after_a_restart(setup, "shared", &["--kv-shared", shared.path().to_str().unwrap()]).await;
    }
}

/// These models have sparse attention beside recurrent layers.
fn sparse_hybrids() -> [Setup; 2] {
    ["tiny-qwen4-moe-multimodal", "tiny-glm5-next"].map(|model| Setup { model, block_tokens: 128, ..Setup::new(0) })
}

#[tokio::test(flavor = "multi_thread")]
async fn sparse_hybrids_hit_in_a_full_pool() {
    for setup in sparse_hybrids() {
        hits_in_memory(setup, "split").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sparse_hybrids_hit_on_a_disk() {
    for setup in sparse_hybrids() {
        hits_after_a_restart(setup, "disk", &["--kv-disk-size", "1GiB"]).await;
    }
}
