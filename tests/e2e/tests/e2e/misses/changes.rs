//! Shared text behind a changing start is found, and nothing else is called a change. Each request goes to the next of three gateways.

use millrace_types::sampling::mix;

use super::*;

const TEMPLATE: &str = "{% for tool in tools or [] %}{{ tool | tojson }}\n{% endfor %}\
    {% for message in messages %}<{{ message.role }}>{{ message.content }}\n{% endfor %}<assistant>";

struct Client {
    cluster: Cluster,
    gateways: Vec<SocketAddr>,
    requests: usize,
    _model: tempfile::TempDir,
}

impl Client {
    async fn new() -> Self {
        let model = long_chat_model();
        std::fs::write(model.path().join("chat_template.jinja"), TEMPLATE).unwrap();
        let plan =
            Plan { model: model.path().into(), coordinators: 3, prefill: 0, decode: 1, kv_blocks: 4096, ..Plan::checksum(0) };
        let cluster = Cluster::start_with(plan, &["--model-name", MODEL]).await;
        let gateways = cluster.status().await.unwrap().members.iter().filter_map(gateway).collect();
        Self { cluster, gateways, requests: 0, _model: model }
    }

    /// Returns the response once every gateway has the prompt in its history.
    async fn send(&mut self, mut body: Value) -> Value {
        self.requests += 1;
        body["model"] = json!(MODEL);
        body["max_tokens"] = json!(1);
        body["millrace_timings"] = json!(true);
        let response = post(self.gateways[self.requests % 3], CHAT, &body).await;
        crate::e2e::tiers::causes::until_all_gateways_know(&self.cluster.dir(), self.requests).await;
        response
    }

    /// The explanation of the second of two requests.
    async fn second(&mut self, body: impl Fn(u64) -> Value) -> Value {
        let first = self.send(body(1)).await;
        assert_eq!(first["millrace"]["cache_miss"]["cause"], "new", "{}", first["millrace"]);
        self.send(body(2)).await["millrace"]["cache_miss"].take()
    }
}

/// Words that no other `number` has. Each byte is a token.
fn text(number: u64, bytes: usize) -> String {
    let letter = |at: usize| if at % 6 == 5 { ' ' } else { char::from(b'a' + (mix(number << 20 | at as u64) % 26) as u8) };
    (0..bytes).map(letter).collect()
}

fn chat(system: &str, question: &str) -> Value {
    json!({"messages": [{"role": "system", "content": system}, {"role": "user", "content": question}]})
}

fn time(request: u64) -> String {
    format!("{request:02}:15:0{request} on Monday. ")
}

/// Checks that about `shared` tokens count as changed, and never more.
fn assert_changed(miss: &Value, part: &str, shared: std::ops::RangeInclusive<u64>) {
    assert_eq!([&miss["cause"], &miss["changed"]["part"]], ["changed", part], "{miss}");
    assert!(shared.contains(&miss["tokens"]["changed"].as_u64().unwrap()), "{miss}");
    let expected = miss["changed"]["same_tokens"].as_u64().unwrap() + miss["tokens"]["changed"].as_u64().unwrap();
    assert_eq!(miss["changed"]["would_hit_tokens"], expected, "{miss}");
}

fn assert_new(miss: &Value) {
    assert_eq!(miss["tokens"].as_object().unwrap().keys().collect::<Vec<_>>(), ["new"], "{miss}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changing_start_is_found_and_a_new_question_is_no_change() {
    let mut client = Client::new().await;
    let same_question = client.second(|request| chat(&(time(request) + &text(1, 770)), &text(2, 40))).await;
    assert_changed(&same_question, "system", 800..=870);
    let own_question = client.second(|request| chat(&(time(request + 2) + &text(3, 770)), &text(10 + request, 60))).await;
    assert_changed(&own_question, "system", 760..=810);
    let explanation = own_question["explanation"].as_str().unwrap();
    assert!(explanation.contains("the system prompt changed") && explanation.contains("tokens would hit"), "{explanation}");

    let tools = |request: u64| {
        let tool = |number: u64| json!({"type": "function", "function": {"name": format!("t{number}"), "description": text(20 + number, 90)}});
        let mut body = chat(&text(4, 30), &text(30 + request, 60));
        body["tools"] = (0..8).map(|at| tool((at * (2 * request - 1) + request) % 8)).collect();
        body
    };
    let reordered = client.second(tools).await;
    assert_changed(&reordered, "tools", 8 * 90..=2000);
    assert_eq!(reordered["changed"]["reordered"], true);

    let document = |request| json!({"messages": [{"role": "user", "content": time(request + 4) + &text(5, 760)}]});
    assert_changed(&client.second(document).await, "messages", 750..=800);

    let examples = |request: u64| {
        let example =
            |at: u64| json!({"role": if at.is_multiple_of(2) { "user" } else { "assistant" }, "content": text(40 + at, 70)});
        let question = json!({"role": "user", "content": text(50 + request, 1500)});
        json!({"messages": (0..4).map(example).chain([question]).collect::<Value>()})
    };
    assert_new(&client.second(examples).await);
    assert_new(&client.second(|request| chat(&text(60 + request, 300), "Hello")).await);

    let salted = |request: u64| {
        let mut body = chat(&(time(request + 6) + &text(6, 770)), &text(70 + request, 60));
        body["cache_salt"] = json!(request.to_string());
        body
    };
    assert_new(&client.second(salted).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn moving_the_time_gains_what_the_report_promised() {
    let mut client = Client::new().await;
    for request in 0..12 {
        client.send(chat(&(time(request) + &text(1, 770)), &text(10 + request, 40))).await;
    }
    let before = client.cluster.ctl("cache report --prices gpu=3600/hour").await["models"][0].take();
    let action = &before["advice"][0];
    assert_eq!([&action["action"], &action["part"], &action["tenant"]], ["keep_prefix", "system", "default"], "{before}");
    assert_eq!(action["cost_per_month"], 0.0);
    assert_eq!(action["net_saving_per_month"], action["saving_per_month"]);
    let shown = client.cluster.millctl(&["cache", "report", "--gpu-price", "2"]).await.stdout;
    assert!(shown.contains("1. Tenant default: Move what changes in the system prompt"), "{shown}");

    // A period begins at a whole bucket of the report, which is a second wide.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    let moved = std::time::Instant::now();
    for request in 0..12 {
        client.send(chat(&(text(2, 770) + &time(request)), &text(30 + request, 40))).await;
    }
    let period_s = moved.elapsed().as_secs_f64() + 1.5;
    let after = client.cluster.ctl(&format!("cache report --gpu-price 3600 --period {period_s}")).await["models"][0].take();
    assert_eq!((&after["requests"], &after["advice"]), (&json!(12), &json!([])), "{after}");
    let gain = after["hit_rate"].as_f64().unwrap() - before["hit_rate"].as_f64().unwrap();
    assert!((gain - action["gain"].as_f64().unwrap()).abs() < 0.03, "{gain} for {action}");
    // At this price, a second of one GPU costs 1.
    let saved_s = after["saved_prefill_us"].as_f64().unwrap() / 1e6;
    assert!((after["money"]["saved"].as_f64().unwrap() - saved_s).abs() < 1e-6, "{after}");

    let refused = client.cluster.millctl(&["cache", "report", "--disk-price", "-1"]).await;
    assert!(refused.code == Some(2) && refused.stderr.contains("--disk-price"), "{refused:?}");
}
