//! Prefill during the pause: after a final answer, the next question computes only itself.

use data_encoding::BASE64;
use millrace_e2e::eventually;

use super::chats::{Turn, text};
use super::*;

const SENT: (&str, &str) = ("millrace_cache_pause_prefills_total", "sent");

/// A question and its tool loop, which the model answers with letters. No two conversations have the same `name`.
fn tool_loop(api: Api, name: &str, thinks: bool, letters: &Value) -> Value {
    let turns = vec![Turn::Question(format!("{name}: {}", text('A', 40))), Turn::Step(1), Turn::Step(2), Turn::Step(3)];
    let mut body = api.body(&Chat { system: format!("{name}: {}", text('S', 300)), turns, thinks, is_marked: false });
    body[if api == Api::Responses { "max_output_tokens" } else { "max_tokens" }] = 40.into();
    body["allowed_token_ids"] = letters.clone();
    body
}

/// The next request, with the answer as the API gave it.
fn with_question(api: Api, body: &Value, response: &Value, question: &str) -> Value {
    let mut body = body.clone();
    let turns = body[api.list()].as_array_mut().unwrap();
    match api {
        Api::Chat => turns.push(response["choices"][0]["message"].clone()),
        Api::Responses => turns.extend(response["output"].as_array().unwrap().iter().cloned()),
        Api::Messages => turns.push(json!({"role": "assistant", "content": response["content"]})),
    }
    turns.push(json!({"role": "user", "content": question}));
    body
}

fn computed_tokens(api: Api, response: &Value) -> usize {
    let count = |name: &str| response["usage"][name].as_u64().unwrap_or(0) as usize;
    match api {
        Api::Chat => count("prompt_tokens") - api.cached_tokens(response),
        Api::Responses => count("input_tokens") - api.cached_tokens(response),
        Api::Messages => count("input_tokens") + count("cache_creation_input_tokens"),
    }
}

impl Client {
    async fn metric(&self, (name, label): (&str, &str)) -> f64 {
        http::metric(self.http, name, label).await.unwrap()
    }

    async fn letters(&self) -> Value {
        self.post("/tokenize", &json!({"prompt": "abcdefghij", "add_special_tokens": false})).await["tokens"].take()
    }

    /// The tokens of a question and of the answer's opening.
    async fn own_tokens(&self, question: &str, thinks: bool) -> usize {
        let body =
            json!({"messages": [{"role": "user", "content": question}], "chat_template_kwargs": {"enable_thinking": thinks}});
        self.post("/tokenize", &body).await["tokens"].as_array().unwrap().len()
    }

    /// Sends a request, and waits until the prefill after its answer has ended. Returns the body of the response.
    async fn post_and_pause(&self, api: Api, body: &Value) -> String {
        let sent = self.metric(SENT).await;
        let reply = http::send(self.http, "POST", api.path(), body.to_string()).await.unwrap();
        eventually("the prefill ends", WAIT_MAX, async || {
            let found = [self.metric(SENT).await, self.metric(("millrace_cache_pause_prefills_running", "")).await];
            if found == [sent + 1.0, 0.0] { Ok(()) } else { Err(format!("{found:?} after {}", reply.text)) }
        })
        .await;
        reply.text
    }

    async fn answer_and_pause(&self, api: Api, body: &Value) -> Value {
        serde_json::from_str(&self.post_and_pause(api, body).await).unwrap()
    }

    /// Checks that a request computes only its last question, and gives the output of an uncached run. No prefill follows either.
    async fn check_question(&self, cluster: &Cluster, api: Api, body: &Value, question: &str) -> Value {
        cluster.ctl("config set cache.pause_prefill=false").await;
        let response = self.post(api.path(), body).await;
        let own = self.own_tokens(question, body["chat_template_kwargs"]["enable_thinking"] == true).await;
        let label = format!("{api:?}, {:?}, {own} tokens of its own: {response}", self.setup);
        assert!(computed_tokens(api, &response) <= own + self.setup.block_tokens, "{label}");
        let mut salted = body.clone();
        salted["cache_salt"] = response["id"].clone();
        let uncached = self.post(api.path(), &salted).await;
        cluster.ctl("config set cache.pause_prefill=").await;
        assert_eq!((api.cached_tokens(&uncached), api.output(&uncached)), (0, api.output(&response)), "{label}");
        response
    }
}

/// The sum of a metric over the nodes, whose health ports `millctl` has printed.
async fn of_nodes(cluster: &Cluster, name: &str) -> f64 {
    let log = std::fs::read_to_string(cluster.scratch().join("millctl.log")).unwrap();
    let mut sum = 0.0;
    for address in log.split_whitespace().filter_map(|word| word.strip_prefix("http://")?.strip_suffix("/metrics")) {
        sum += http::metric(address.parse().unwrap(), name, "").await.unwrap();
    }
    sum
}

async fn start(model: &'static str, block_tokens: usize, route: &'static str) -> (Cluster, Client) {
    let setup = Setup { model, block_tokens, ..Setup::new(0) };
    start_in(setup.directory(), setup, route).await
}

async fn start_in(directory: TempDir, setup: Setup, route: &'static str) -> (Cluster, Client) {
    let block_tokens = setup.block_tokens;
    let kv_blocks = (POOL_TOKENS / block_tokens) as u32;
    let prefill = u32::from(route != "whole");
    let plan = Plan { coordinators: 1, prefill, decode: 1, kv_blocks, route, ..Plan::of(directory.path().into()) };
    let cluster = Cluster::start_with(plan, &["--block-size", &block_tokens.to_string()]).await;
    cluster.rests().await;
    let mut client = Client { http: cluster.http, setup, fillers: 0, _directory: directory };
    client.fill_pool().await;
    (cluster, client)
}

async fn questions_compute_only_themselves(model: &'static str, block_tokens: usize, route: &'static str) {
    let (cluster, client) = start(model, block_tokens, route).await;
    let letters = client.letters().await;
    let question = text('B', 60);
    for (index, api) in APIS.into_iter().enumerate() {
        let body = tool_loop(api, api.path(), index == 1, &letters);
        let answer = client.answer_and_pause(api, &body).await;
        let response = client.check_question(&cluster, api, &with_question(api, &body, &answer, &question), &question).await;
        assert_eq!(response["millrace"]["cache_miss"]["cause"], "new", "{api:?}: {}", response["millrace"]);

        // Greedy sampling gives a stream the same answer.
        let mut streamed = body.clone();
        streamed["cache_salt"] = "streamed".into();
        let next = with_question(api, &streamed, &answer, &question);
        streamed["stream"] = true.into();
        client.post_and_pause(api, &streamed).await;
        client.check_question(&cluster, api, &next, &question).await;
    }

    let mut body = tool_loop(Api::Responses, "stored", false, &letters);
    body["previous_response_id"] = client.answer_and_pause(Api::Responses, &body).await["id"].take();
    body["input"] = question.as_str().into();
    client.check_question(&cluster, Api::Responses, &body, &question).await;

    let computed = of_nodes(&cluster, "millrace_node_pause_prefill_tokens_total").await;
    let used = of_nodes(&cluster, "millrace_node_pause_prefill_used_tokens_total").await;
    assert!(used >= 7.0 * 600.0 && used <= computed, "{used} of {computed}");
    let requests = (client.fillers + 7 * 3) as f64;
    assert_eq!(client.metric(("millrace_requests_total", "")).await, requests);
    assert_eq!(cluster.ctl("cache report").await["models"][0]["requests"], requests as u64);
    assert_eq!(of_nodes(&cluster, "millrace_node_attempts_failed_total").await, 0.0);
    let input_tokens = client.metric(("millrace_tokens_total", "input")).await;
    assert_eq!(of_nodes(&cluster, "vllm:prompt_tokens_total").await, input_tokens);

    assert_eq!(cluster.ctl("config set cache.pause_prefill=false").await["changes"][0]["new"], false);
    assert_eq!(cluster.ctl("config diff").await["changes"][0]["key"], "cache.pause_prefill");
    let sent = client.metric(SENT).await;
    let body = tool_loop(Api::Chat, "off", false, &letters);
    let answer = client.post(Api::Chat.path(), &body).await;
    cluster.rests().await;
    let response = client.post(Api::Chat.path(), &with_question(Api::Chat, &body, &answer, &question)).await;
    assert!(computed_tokens(Api::Chat, &response) > 600 && client.metric(SENT).await == sent, "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_dense_model() {
    questions_compute_only_themselves("tiny-qwen3", 16, "auto").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_recurrent_model_on_the_disaggregated_route() {
    questions_compute_only_themselves("tiny-qwen3-5", 16, "split").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_recurrent_model_and_large_blocks() {
    questions_compute_only_themselves("tiny-qwen3-5", 128, "whole").await;
}

/// The log probabilities of a chat's answer, which show other KV where its tokens may not.
fn logprobs(response: &Value) -> Vec<f64> {
    let tokens = response["choices"][0]["logprobs"]["content"].as_array().unwrap();
    tokens.iter().map(|token| token["logprob"].as_f64().unwrap()).collect()
}

/// Pauses after a chat, and asks the next question first as `change` makes it. That prompt has the same tokens and other KV, so it
/// must not hit the history. The true question then computes only itself. Returns the cached tokens of the changed prompt.
async fn only_the_same_chat_hits(cluster: &Cluster, client: &Client, mut body: Value, change: impl Fn(&mut Value)) -> usize {
    let question = text('B', 60);
    body["logprobs"] = true.into();
    let answer = client.answer_and_pause(Api::Chat, &body).await;
    let mut next = with_question(Api::Chat, &body, &answer, &question);
    let mut changed = next.clone();
    change(&mut changed);
    cluster.ctl("config set cache.pause_prefill=false").await;
    let other = client.post(Api::Chat.path(), &changed).await;
    assert!(computed_tokens(Api::Chat, &other) > 600, "{other}");
    let response = client.check_question(cluster, Api::Chat, &next, &question).await;
    assert_eq!(other["usage"]["prompt_tokens"], response["usage"]["prompt_tokens"]);

    next["cache_salt"] = "uncached".into();
    let uncached = logprobs(&client.post(Api::Chat.path(), &next).await);
    let is_near = |response: &Value| logprobs(response).iter().zip(&uncached).all(|(own, other)| (own - other).abs() < 1e-4);
    assert!(is_near(&response) && !is_near(&other), "{uncached:?}, {response}, {other}");
    Api::Chat.cached_tokens(&other)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_is_computed_with_its_adapter() {
    let (cluster, client) = start("tiny-qwen3-5", 16, "split").await;
    cluster.ctl(&format!("lora add tuned {}", data("lora/tiny-qwen3-5").display())).await;
    let mut body = tool_loop(Api::Chat, "adapter", false, &client.letters().await);
    body["model"] = "tuned".into();
    let to_base_model = |body: &mut Value| body["model"] = cluster.model.as_str().into();
    assert_eq!(only_the_same_chat_hits(&cluster, &client, body, to_base_model).await, 0);
}

/// A model that takes images, with a template that drops reasoning.
fn vision_model(family: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for file in files(&data(&format!("vision/{family}"))) {
        std::fs::copy(&file, directory.path().join(file.file_name().unwrap())).unwrap();
    }
    let template = std::fs::read_to_string(data("templates/drops-reasoning.jinja")).unwrap();
    let parts = "{%- macro parts(content) %}{% if content is string %}{{ content }}{% else %}{% for part in content %}\
        {{ '<|vision_start|><|image_pad|><|vision_end|>' if part.type == 'image' else part.text }}\
        {% endfor %}{% endif %}{% endmacro %}";
    let template =
        template.replace("m.content | trim", "parts(m.content)").replace("messages[0].content", "parts(messages[0].content)");
    std::fs::write(directory.path().join("chat_template.jinja"), format!("{parts}{template}")).unwrap();
    directory
}

/// The template drops the reasoning before a tool's picture, so the history has that picture at other positions.
#[tokio::test(flavor = "multi_thread")]
async fn a_history_is_computed_with_its_images() {
    let content = |picture: &str| {
        let file = BASE64.encode(&std::fs::read(data("vision/pictures").join(picture)).unwrap());
        let image = json!({"type": "image_url", "image_url": {"url": format!("data:image/png;base64,{file}")}});
        json!([image, {"type": "text", "text": text('T', 100)}])
    };
    for (family, route) in [("qwen3_5", "whole"), ("qwen3_vl", "split")] {
        let (cluster, client) = start_in(vision_model(family), Setup { model: family, ..Setup::new(0) }, route).await;
        let mut body = tool_loop(Api::Chat, family, false, &client.letters().await);
        body["messages"][1]["content"] = content("sideways.png");
        body["messages"][3]["content"] = content("wide.png");
        let to_other_picture = |body: &mut Value| body["messages"][3]["content"] = content("mirrored.png");
        only_the_same_chat_hits(&cluster, &client, body, to_other_picture).await;
    }
}
