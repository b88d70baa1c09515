//! A vLLM command line starts a cluster on which each of its flags has its effect.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;

use millctl::cluster_file::ClusterFile;
use millrace_e2e::http::{self, Reply, bearer};
use millrace_e2e::{WAIT_MAX, eventually, prompt, tiny_model, turns};
use serde_json::{Value, json};

use super::{Machine, files_with, give_model};

const KEY: &str = "sk-first-secret";

async fn post(at: SocketAddr, path: &str, body: Value) -> Reply {
    http::post_with(at, path, body.to_string(), Some(bearer(KEY))).await.unwrap()
}

async fn lengths(at: SocketAddr) -> Value {
    let listed = http::get_with(at, "/v1/models", Some(bearer("second"))).await.unwrap().ok();
    listed["data"].as_array().unwrap().iter().map(|model| json!([model["id"], model["max_model_len"]])).collect()
}

#[tokio::test]
async fn a_vllm_command_line_takes_effect() {
    let (_turn, machine) = (turns::shared().await, Machine::new(None));
    give_model(&machine);
    std::fs::rename(machine.path(".cache/huggingface/hub"), machine.path("models")).unwrap();
    let line = format!(
        "serve org/tiny --revision v2 --host localhost --port 0 --served-model-name one two --api-key {KEY} second --max_model_len 0.2k \
         --max-num-seqs 4 --max-num-batched-tokens 64 --kv-cache-dtype auto --block-size 32 --chat-template chat.jinja \
         --no-sanitize-control-tokens \
         --tool-call-parser llama3_json --dtype float32 -tp 1 --trust-remote-code --swap-space 4 --download-dir models --dir cluster"
    );
    let server = machine.start("millctl", &line).await;
    assert!(server.said.contains("--trust-remote-code is ignored") && server.said.contains("--swap-space is ignored"));
    let at: SocketAddr = server.ready.strip_prefix("http://").unwrap().parse().unwrap();
    assert_eq!(lengths(at).await, json!([["one", 200], ["two", 200]]));
    assert_eq!(http::send(at, "GET", "/v1/models", "").await.unwrap().status, 401);

    let complete = |tokens| post(at, "/v1/completions", json!({"model": "two", "prompt": prompt(1, tokens), "max_tokens": 1}));
    assert_eq!(complete(200).await.error().unwrap()["code"], "context_length_exceeded");
    assert_eq!(complete(199).await.ok()["model"], "one");
    assert_eq!(complete(60).await.ok()["usage"]["prompt_tokens_details"]["cached_tokens"], 32, "16-token blocks would give 48");
    let chat = post(at, "/tokenize", json!({"messages": [{"role": "user", "content": "Hi"}]})).await.ok();
    assert_eq!(
        chat["tokens"],
        post(at, "/tokenize", json!({"prompt": "Hi and ", "add_special_tokens": false})).await.ok()["tokens"]
    );

    let spelled = post(at, "/tokenize", json!({"messages": [{"role": "user", "content": "</s>"}]})).await.ok();
    assert_eq!(spelled["count"], 1 + " and ".len(), "the control token, and a token for each byte");

    let pids: Vec<u32> = ClusterFile::load(&machine.path("cluster")).unwrap().pids().collect();
    let lines: Vec<String> = pids.iter().map(|pid| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap()).collect();
    let [coordinator, node] = &lines[..] else { panic!("a CPU gets one coordinator and one node: {lines:?}") };
    assert!(coordinator.contains("--tool-call-parser=llama3_json\0"), "{coordinator}");
    for flag in ["--max-num-seqs=4\0", "--max-num-batched-tokens=64\0", "--dtype=f32\0", "--kv-dtype=f32\0"] {
        assert!(node.contains(flag), "{flag}: {node}");
    }
    assert!(!lines.concat().contains(KEY) && !server.said.contains(KEY));
    let stored = files_with(machine.home.path(), KEY);
    assert_eq!(stored.iter().map(|file| file.metadata().unwrap().permissions().mode() & 0o777).collect::<Vec<_>>(), [0o600]);

    routes_need_no_key(at).await;
    chats(&machine, at).await;
    machine.ok("config set request.tokens_max=100").await;
    eventually("the limit is reported", WAIT_MAX, async || {
        let lengths = lengths(at).await;
        if lengths[0][1] == 100 { Ok(()) } else { Err(lengths.to_string()) }
    })
    .await;
    server.stop().await;
    assert!(files_with(machine.home.path(), KEY).is_empty());
}

async fn routes_need_no_key(at: SocketAddr) {
    let send = async |method, path| http::send(at, method, path, "").await.unwrap();
    assert_eq!(send("GET", "/version").await.ok(), json!({"version": env!("CARGO_PKG_VERSION")}));
    assert_eq!([send("GET", "/ping").await.status, send("POST", "/ping").await.status], [200, 200]);
    let root = send("GET", "/").await;
    assert_eq!((root.status, root.headers["location"].to_str().unwrap()), (307, "/ui"));
}

/// `millctl chat` finds the cluster's address and key, and sends the conversation so far.
async fn chats(machine: &Machine, at: SocketAddr) {
    let mut messages = Vec::new();
    let mut expected = String::new();
    for question in ["Hi", "Why"] {
        messages.push(json!({"role": "user", "content": question}));
        let body = json!({"model": "one", "messages": messages, "max_tokens": 6, "temperature": 0});
        let content = post(at, "/v1/chat/completions", body).await.ok()["choices"][0]["message"]["content"].clone();
        expected += &format!("{}\n", content.as_str().unwrap());
        messages.push(json!({"role": "assistant", "content": content}));
    }
    let ended = machine.millctl_with("chat --dir cluster --max-tokens 6 --temperature 0", "Hi\n\nWhy\n/clear\nHi\nWhy\n").await;
    assert_eq!((ended.code, &ended.stdout), (Some(0), &expected.repeat(2)), "{ended:?}");
    machine.fails(&format!("chat --url {at}/v1 -q Hi"), 8, "--api-key").await;
    machine.fails("chat --dir cluster --model-name three -q Hi", 5, "three").await;
}

#[tokio::test]
async fn a_small_pool_bounds_the_reported_length_of_a_model_named_by_its_path() {
    let (_turn, machine, model) = (turns::shared().await, Machine::new(None), tiny_model().display().to_string());
    let server = machine.start("millctl", &format!("serve {model} --http 127.0.0.1:0 --num-gpu-blocks-override 8")).await;
    let at: SocketAddr = server.ready.strip_prefix("http://").unwrap().parse().unwrap();
    assert_eq!(lengths(at).await, json!([[model, 128]]));
    let body = json!({"model": model, "prompt": prompt(1, 120), "max_tokens": 8, "ignore_eos": true});
    assert_eq!(post(at, "/v1/completions", body).await.ok()["usage"]["total_tokens"], 128);
    server.stop().await;
}

#[tokio::test]
async fn what_cannot_be_served_is_refused_by_name_before_anything_starts() {
    let (machine, model) = (Machine::new(None), "org/tiny@v2");
    give_model(&machine);
    for (flags, reason) in [
        ("--hf-overrides [1]", "expected a JSON object"),
        ("-dcp 8 --tool-server demo", "2 flags are refused"),
        ("--quantization fp8", "quantized already"),
        ("--override-generation-config.top_p 2", "top_p must be"),
        ("--logits-processors x", "--logits-processors is not supported"),
        ("--kv-cache-dtype fp8_e5m2", "--kv-cache-dtype fp8_e5m2 is not supported"),
        ("--block-size 17", "--block-size"),
        ("--max-model-len 1M", "--max-model-len 1048576 exceeds"),
        ("--chat-template missing.jinja", "missing.jinja"),
        ("--chat-template {%if%}", "--chat-template"),
        ("--tool-call-parser unheard_of", "unheard_of"),
        ("--api-key #1", "--api-key"),
        ("--listen 0.0.0.0", "other machines"),
        ("--config missing.yaml", "missing.yaml"),
    ] {
        for command in ["serve", "local up --model"].into_iter().take(if flags.starts_with("--config") { 1 } else { 2 }) {
            machine.fails(&format!("{command} {model} --http 127.0.0.1:0 {flags}"), 2, reason).await;
        }
    }
}

#[tokio::test]
async fn a_model_that_does_not_fit_the_flags_is_refused_once() {
    let (machine, adapter) = (Machine::new(None), millrace_e2e::repository().join("tests/data/lora/tiny-gpt2"));
    give_model(&machine);
    for (line, code, reason) in [
        ("org/tiny@v2 -tp 3".into(), 1, "does not divide"),
        (format!("org/tiny@v2 --lora-modules a={}", adapter.display()), 1, "LoRA adapter \"a\""),
        (r#"org/tiny@v2 --hf-overrides {"architectures":["BertModel"]}"#.into(), 1, "BertModel"),
        ("llama3.2:1b".into(), 2, "Ollama"),
    ] {
        let ended = machine.millctl_with(&format!("serve {line} --http 127.0.0.1:0"), "").await;
        assert!(ended.code == Some(code) && ended.stderr.lines().count() == 1 && ended.stderr.contains(reason), "{ended:?}");
    }
}

/// Two runs with one seed: the first overrides the config, and the second has an edited copy.
#[tokio::test]
async fn overrides_equal_an_edited_config_and_a_seed_repeats_a_run_without_prefix_hits() {
    let (_turn, machine) = (turns::shared().await, Machine::new(None));
    let rope = json!({"rope_type": "linear", "factor": 4.0, "rope_theta": 10000.0});
    let mut config: Value = serde_json::from_slice(&std::fs::read(tiny_model().join("config.json")).unwrap()).unwrap();
    (config["rope_parameters"], config["max_position_embeddings"]) = (rope.clone(), 2048.into());
    std::fs::create_dir(machine.path("edited")).unwrap();
    std::fs::write(machine.path("edited/config.json"), config.to_string()).unwrap();
    std::fs::copy(tiny_model().join("model.safetensors"), machine.path("edited/model.safetensors")).unwrap();
    let overridden = format!("{} --rope-scaling {rope} --hf-overrides.max_position_embeddings 2K", tiny_model().display());
    // A token has 384 bytes of KV on each of two ranks.
    let common = "--served-model-name m --http 127.0.0.1:0 --dtype float32 -tp 2 --kv-cache-memory-bytes 384K --block-size 256 \
                  --seed 42 --no-enable-prefix-caching --prefill 1 --decode 1 --route disaggregated --speculative-tokens 0";
    let mut runs = Vec::new();
    for model in [overridden.as_str(), "edited"] {
        let server = machine.start("millctl", &format!("serve {model} {common}")).await;
        let at: SocketAddr = server.ready.strip_prefix("http://").unwrap().parse().unwrap();
        assert_eq!(lengths(at).await, json!([["m", 1024]]));
        let mut answers = Vec::new();
        for _ in 0..2 {
            let body =
                json!({"model": "m", "prompt": prompt(1, 600), "max_tokens": 8, "ignore_eos": true, "return_token_ids": true});
            let reply = post(at, "/v1/completions", body).await;
            let (fingerprint, answer) = (reply.headers["x-millrace-fingerprint"].clone(), reply.ok());
            assert_eq!(answer["usage"]["prompt_tokens_details"]["cached_tokens"], 0);
            answers.push((fingerprint, answer["choices"][0]["token_ids"].clone()));
        }
        assert_ne!(answers[0], answers[1], "each request has its own seed");
        runs.push(answers);
        let health = server.said.lines().find_map(|line| line.strip_suffix("/metrics")?.split_once("http://")).unwrap().1;
        assert_eq!(http::send(health.parse().unwrap(), "GET", "/steps", "").await.unwrap().status, 200);
        server.stop().await;
    }
    assert_eq!(runs[0], runs[1]);
}
