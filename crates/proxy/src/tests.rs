//! The front before scripted gateways: raw sockets that say what a test wants and die when it wants.

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::probe::{Readiness, readiness};
use super::*;
use millrace_api::body::BODY_BYTES_MAX;

/// What a scripted gateway does with a connection, after it has read a request.
#[derive(Clone)]
struct Script {
    say: &'static str,
    /// Keep the connection after that, until the client leaves.
    stay: bool,
    /// Say that it is ready, when asked; else say nothing.
    ready: bool,
}

const WHOLE: Script = Script { say: "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok", stay: true, ready: true };
/// Also its answer to probes.
const STALE: Script = Script { say: "HTTP/1.1 200 OK\r\nx-millrace-stale: true\r\ncontent-length: 0\r\n\r\n", ..WHOLE };
const SILENT: Script = Script { say: "", stay: false, ready: true };
const BUSY: Script = Script { say: "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 4\r\n\r\nbusy", stay: true, ready: true };
const FULL: Script = Script { say: "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 4\r\n\r\nfull", ..BUSY };
const UNKNOWN: Script = Script { say: "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n", ..WHOLE };
/// Closes every connection without an answer, those of probes too.
const DOWN: Script = Script { ready: false, ..SILENT };
const DIES_IN_BODY: Script = Script { say: "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\no", ..SILENT };
const DIES_IN_STREAM: Script = Script {
    say: "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n\
          f\r\ndata: {\"a\":1}\n\n\r\n9\r\ndata: {\"b\r\n",
    stay: false,
    ready: true,
};
const OPEN_STREAM: Script = Script {
    say: "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n9\r\ndata: x\n\n\r\n",
    stay: true,
    ready: true,
};
/// With notes: a token, and a half of the next.
const DIES_WITH_NOTES: Script = Script {
    say: "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nx-millrace-front: noted\r\ntransfer-encoding: chunked\r\n\r\n\
          1a\r\n: t 0 7 16\ndata: {\"a\":1}\n\n\r\n13\r\n: t 0 8 16\ndata: {\"\r\n",
    stay: false,
    ready: true,
};
/// The same, and it does not die, but stands still.
const STANDS_STILL: Script = Script { stay: true, ready: false, ..DIES_WITH_NOTES };
/// The next token, and the end.
const GOES_ON: Script = Script {
    say: "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nx-millrace-front: noted\r\ntransfer-encoding: chunked\r\n\r\n\
          1a\r\n: t 0 8 16\ndata: {\"b\":2}\n\n\r\n15\r\n: e 0\ndata: {\"e\":3}\n\n\r\ne\r\ndata: [DONE]\n\n\r\n0\r\n\r\n",
    stay: true,
    ready: true,
};

struct Upstream {
    gateway: Gateway,
    /// What it does with the next request.
    script: watch::Sender<Script>,
    /// Requests seen, each with its body.
    requests: Arc<parking_lot::Mutex<Vec<String>>>,
    /// Connections that their client has left.
    left: watch::Receiver<usize>,
}

async fn upstream(name: &str, script: Script) -> Upstream {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let gateway = Gateway { name: name.into(), address: listener.local_addr().unwrap(), ready: true, leader: false };
    let requests: Arc<parking_lot::Mutex<Vec<String>>> = Arc::default();
    let (leaving, left) = watch::channel(0);
    let seen = requests.clone();
    let (script, scripts) = watch::channel(script);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (scripts, seen, leaving) = (scripts.clone(), seen.clone(), leaving.clone());
            tokio::spawn(async move {
                let mut asked = false;
                while let Some(request) = read_request(&mut stream).await {
                    let script = scripts.borrow().clone();
                    if request.starts_with("GET /readyz") {
                        if !script.ready && !script.stay {
                            break;
                        }
                        let say: &[u8] = if script.ready { b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n" } else { b"" };
                        let say = if script.say == STALE.say { STALE.say.as_bytes() } else { say };
                        stream.write_all(say).await.unwrap();
                        continue;
                    }
                    asked = true;
                    seen.lock().push(request);
                    stream.write_all(script.say.as_bytes()).await.unwrap();
                    if !script.stay {
                        break;
                    }
                }
                leaving.send_modify(|left| *left += usize::from(asked));
            });
        }
    });
    Upstream { gateway, script, requests, left }
}

/// A request with a declared length; `None` when the client has left.
async fn read_request(stream: &mut TcpStream) -> Option<String> {
    let mut text = Vec::new();
    loop {
        let mut buffer = [0; 4096];
        let n = stream.read(&mut buffer).await.ok().filter(|n| *n > 0)?;
        text.extend_from_slice(&buffer[..n]);
        let whole = String::from_utf8_lossy(&text).into_owned();
        let Some((head, body)) = whole.split_once("\r\n\r\n") else { continue };
        let length = head.to_lowercase().lines().find_map(|l| l.strip_prefix("content-length:").map(|v| v.trim().parse().unwrap()));
        if body.len() >= length.unwrap_or(0) {
            return Some(whole);
        }
    }
}

async fn front(gateways: Vec<Gateway>) -> (SocketAddr, watch::Sender<Vec<Gateway>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, receiver) = watch::channel(gateways);
    tokio::spawn(serve(listener, receiver, std::future::pending()));
    (address, sender)
}

/// As [`front`], with a view of its state.
async fn observed_front(gateways: Vec<Gateway>) -> (SocketAddr, watch::Sender<Vec<Gateway>>, Front) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, receiver) = watch::channel(gateways);
    let front = Front::new(receiver);
    let router = front.clone().router(&listener);
    tokio::spawn(listen::serve(Server::default(), listener, router, std::future::pending()));
    (address, sender, front)
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline, "never: {what}");
        sleep(PAUSE / 100).await;
    }
}

async fn post(front: SocketAddr, body: &str) -> (StatusCode, String) {
    let request =
        hyper::Request::post(format!("http://{front}/v1/chat/completions?x=1")).body(Full::new(Bytes::from(body.to_owned())));
    let response = http_client().request(request.unwrap()).await.unwrap();
    let status = response.status();
    (status, String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap())
}

#[tokio::test]
async fn a_stream_whose_gateway_dies_ends_with_one_typed_event_and_no_half_event() {
    let dying = upstream("c-1", DIES_IN_STREAM).await;
    let (front, _keep) = front(vec![dying.gateway.clone()]).await;
    let (status, text) = post(front, "{}").await;
    assert_eq!(status, StatusCode::OK);
    let events: Vec<&str> = text.split_terminator("\n\n").collect();
    assert_eq!(events.len(), 2, "{text}");
    assert_eq!(events[0], "data: {\"a\":1}");
    let error: serde_json::Value = serde_json::from_str(events[1].strip_prefix("data: ").unwrap()).unwrap();
    assert_eq!(error["error"]["type"], "server_error");
    assert_eq!(error["error"]["code"], "gateway_lost");
    assert!(error["error"]["param"].is_null() && error["error"]["message"].as_str().unwrap().contains("c-1"));
}

#[tokio::test]
async fn the_turns_of_a_session_reach_one_gateway_through_any_proxy() {
    let upstreams = [upstream("c-1", WHOLE).await, upstream("c-2", WHOLE).await, upstream("c-3", WHOLE).await];
    let gateways = upstreams.iter().map(|upstream| upstream.gateway.clone());
    let proxies = [front(gateways.clone().collect()).await, front(gateways.rev().collect()).await];

    for session in 0..64 {
        for turn in 0..4 {
            let request = hyper::Request::post(format!("http://{}/v1/chat/completions", proxies[turn % 2].0));
            let request = request.header("x-session-id", format!("<{session}>")).body(Full::new(Bytes::from_static(b"{}")));
            assert_eq!(http_client().request(request.unwrap()).await.unwrap().status(), StatusCode::OK);
        }

        let id = format!("<{session}>");
        let turns = |upstream: &Upstream| upstream.requests.lock().iter().filter(|request| request.contains(&id)).count();
        assert_eq!(upstreams.iter().map(turns).max(), Some(4), "session {session}");
    }
    assert!(upstreams.iter().all(|upstream| !upstream.requests.lock().is_empty()));
}

/// The order of a request that a gateway saw, and what came before the client's body.
fn carried(request: &str) -> (String, String) {
    let (head, body) = request.split_once("\r\n\r\n").unwrap();
    let order = head.lines().find_map(|line| line.strip_prefix("x-millrace-front: ")).unwrap();
    let (order, bytes) = order.rsplit_once(" resume=").unwrap();
    let (resume, rest) = body.split_at(bytes.parse().unwrap());
    assert_eq!(rest, "{}");
    (order.to_owned(), resume.to_owned())
}

#[tokio::test]
async fn a_stream_goes_on_at_another_gateway_and_the_client_sees_no_seam() {
    for script in [DIES_WITH_NOTES, STANDS_STILL] {
        let (dying, healthy) = (upstream("c-1", script).await, upstream("c-2", GOES_ON).await);
        let (front, _keep) = front(vec![dying.gateway.clone(), Gateway { leader: true, ..healthy.gateway.clone() }]).await;
        let (status, text) = post(front, "{}").await;
        assert_eq!(status, StatusCode::OK);
        assert_eq!(text, "data: {\"a\":1}\n\ndata: {\"b\":2}\n\ndata: {\"e\":3}\n\ndata: [DONE]\n\n");
        let (first, second) = (carried(&dying.requests.lock()[0]), carried(&healthy.requests.lock()[0]));
        assert_eq!(first.0, second.0, "one name, one seed");
        assert_eq!(first.1, "");
        assert_eq!(second.1, "{\"choices\":[{\"tokens\":[7],\"cached_tokens\":16,\"ended\":false}]}");
    }
}

#[tokio::test]
async fn a_stream_that_moves_on_passes_a_gateway_that_is_full() {
    let (dying, full) = (upstream("c-1", DIES_WITH_NOTES).await, upstream("c-2", FULL).await);
    let last = Gateway { leader: true, ..upstream("c-3", GOES_ON).await.gateway };
    let (front, _keep) = front(vec![dying.gateway, full.gateway.clone(), last]).await;
    let (_, text) = post(front, "{}").await;
    assert_eq!(text, "data: {\"a\":1}\n\ndata: {\"b\":2}\n\ndata: {\"e\":3}\n\ndata: [DONE]\n\n");
    assert_eq!(full.requests.lock().len(), 1);
}

/// The same script, from a gateway that names its adapter.
fn with_adapter(script: Script) -> Script {
    Script { say: script.say.replacen("\r\n", "\r\nx-millrace-adapter: ab\r\n", 1).leak(), ..script }
}

#[tokio::test]
async fn a_resumed_stream_asks_for_the_adapter_that_it_began_with() {
    let dying = upstream("c-1", with_adapter(DIES_WITH_NOTES)).await;
    let last = upstream("c-2", with_adapter(GOES_ON)).await;
    let (front, _keep) = front(vec![dying.gateway, Gateway { leader: true, ..last.gateway.clone() }]).await;
    let (_, text) = post(front, "{}").await;
    assert_eq!(text, "data: {\"a\":1}\n\ndata: {\"b\":2}\n\ndata: {\"e\":3}\n\ndata: [DONE]\n\n");
    assert!(last.requests.lock()[0].contains("x-millrace-adapter: ab\r\n"));
}

#[tokio::test]
async fn a_gateway_that_stands_still_before_its_first_byte_is_replaced() {
    let silent = Script { say: "", stay: true, ready: false };
    let (still, healthy) = (upstream("c-1", silent).await, upstream("c-2", WHOLE).await);
    let (front, _keep) = front(vec![still.gateway.clone(), Gateway { leader: true, ..healthy.gateway.clone() }]).await;
    assert_eq!(post(front, "{}").await, (StatusCode::OK, "ok".into()));
    assert_eq!(still.requests.lock().len(), 1);
}

#[tokio::test]
async fn a_late_gateway_keeps_its_requests_while_no_other_takes_them() {
    for script in [STANDS_STILL, Script { say: "", ..STANDS_STILL }] {
        let (late, full) = (upstream("c-1", script).await, upstream("c-2", FULL).await);
        let (front, gateways, state) = observed_front(vec![late.gateway.clone()]).await;
        let answer = tokio::spawn(async move { post(front, "{}").await });
        until("the probe is late", || state.0.health.is_lost(late.gateway.address) && late.requests.lock().len() == 1).await;

        gateways.send_replace(vec![late.gateway.clone(), full.gateway.clone()]);
        until("the other gateway refuses", || !full.requests.lock().is_empty()).await;
        assert_eq!((late.requests.lock().len(), *late.left.borrow()), (1, 0));

        full.script.send_replace(GOES_ON);
        assert!(answer.await.unwrap().1.ends_with("data: [DONE]\n\n"));
        until("the first connection is dropped", || *late.left.borrow() == 1).await;
    }
}

#[tokio::test]
async fn a_client_cannot_give_the_order_of_a_front() {
    let healthy = upstream("c-1", WHOLE).await;
    let (front, _keep) = front(vec![healthy.gateway.clone()]).await;
    let request = hyper::Request::post(format!("http://{front}/")).header(HEADER, "id=1 resume=2");
    http_client().request(request.body(Full::from("{}")).unwrap()).await.unwrap();
    assert_eq!(carried(&healthy.requests.lock()[0]).1, "");
}

#[tokio::test]
async fn a_gateway_that_dies_before_its_first_byte_is_replaced_with_the_same_request() {
    let (dying, healthy) = (upstream("c-1", SILENT).await, upstream("c-2", WHOLE).await);
    // Nothing listens at the first port, and the system gives it to nobody.
    let refusing = Gateway { address: SocketAddr::from(([127, 0, 0, 1], 1)), ..dying.gateway.clone() };
    let (front, _keep) = front(vec![refusing, dying.gateway.clone(), Gateway { leader: true, ..healthy.gateway.clone() }]).await;
    assert_eq!(post(front, "{\"n\":1}").await, (StatusCode::OK, "ok".into()));
    for upstream in [&dying, &healthy] {
        let requests = upstream.requests.lock().clone();
        assert!(requests[0].starts_with("POST /v1/chat/completions?x=1 HTTP/1.1"), "{requests:?}");
        assert!(requests[0].ends_with("{\"n\":1}"), "{requests:?}");
    }
}

#[tokio::test]
async fn a_gateway_that_refuses_for_now_is_replaced_and_the_last_refusal_is_passed_on() {
    let (busy, healthy) = (upstream("c-1", BUSY).await, upstream("c-2", WHOLE).await);
    let (front, gateways) = front(vec![busy.gateway.clone(), Gateway { leader: true, ..healthy.gateway.clone() }]).await;
    assert_eq!(post(front, "{}").await, (StatusCode::OK, "ok".into()));
    gateways.send_replace(vec![busy.gateway.clone()]);
    assert_eq!(post(front, "{}").await, (StatusCode::SERVICE_UNAVAILABLE, "busy".into()));
}

#[tokio::test]
async fn a_request_that_its_gateway_lost_waits_for_one_that_takes_it() {
    let (mut dying, busy, healthy) = (upstream("c-1", SILENT).await, upstream("c-1", BUSY).await, upstream("c-1", WHOLE).await);
    let (front, gateways, state) = observed_front(vec![dying.gateway.clone()]).await;
    let answer = tokio::spawn(async move { post(front, "{}").await });
    dying.left.changed().await.unwrap();
    gateways.send_replace(Vec::new());
    let rounds = state.0.rotation.lock().turns();
    until("the request has found no gateway and looked again", || state.0.rotation.lock().turns() >= rounds + 2).await;
    gateways.send_replace(vec![busy.gateway.clone()]);
    while busy.requests.lock().is_empty() {
        sleep(PAUSE / 10).await;
    }
    gateways.send_replace(vec![healthy.gateway.clone()]);
    assert_eq!(answer.await.unwrap(), (StatusCode::OK, "ok".into()));
}

#[tokio::test]
async fn without_a_gateway_the_error_has_the_shape_of_the_api() {
    let (front, _keep) = front(Vec::new()).await;
    let (status, text) = post(front, "{}").await;
    let error: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((status, &error["error"]["code"]), (StatusCode::SERVICE_UNAVAILABLE, &json!("no_gateway")));
    assert_eq!(error["error"]["type"], "server_error");
}

#[tokio::test]
async fn a_body_over_the_bound_is_refused_whole_and_reaches_no_gateway() {
    let healthy = upstream("c-1", WHOLE).await;
    let (front, _keep) = front(vec![healthy.gateway.clone()]).await;
    let (status, text) = post(front, &" ".repeat(BODY_BYTES_MAX + millrace_api::images::IMAGES_BYTES_MAX + 1)).await;
    let error: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((status, &error["error"]["code"]), (StatusCode::PAYLOAD_TOO_LARGE, &json!("body_too_large")));
    assert_eq!(error["error"]["type"], "invalid_request_error");
    assert!(healthy.requests.lock().is_empty());
}

#[tokio::test]
async fn a_client_that_leaves_takes_its_stream_from_the_gateway() {
    let mut open = upstream("c-1", OPEN_STREAM).await;
    let (front, _keep) = front(vec![open.gateway.clone()]).await;
    let mut client = TcpStream::connect(front).await.unwrap();
    client.write_all(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).contains("data: x\n\n") {
        assert!(client.read_buf(&mut seen).await.unwrap() > 0);
    }
    drop(client);
    open.left.wait_for(|left| *left == 1).await.unwrap();
}

#[tokio::test]
async fn a_gateway_without_a_leader_is_used_only_when_no_other_is_ready() {
    let (stale, healthy) = (upstream("c-1", STALE).await.gateway, upstream("c-2", WHOLE).await.gateway);
    for (listed, expected) in [(vec![stale.clone(), healthy], vec![false, true]), (vec![stale], vec![true])] {
        let (_keep, gateways) = watch::channel(listed.clone());
        let front = Front::new(gateways);
        while listed.iter().any(|gateway| front.0.health.of(gateway.address).is_none()) {
            sleep(PAUSE / 10).await;
        }
        assert_eq!(front.gateways().iter().map(|gateway| gateway.ready).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn followers_take_turns_and_the_leader_and_the_unready_come_last() {
    let gateway =
        |name: &str, ready, leader| Gateway { name: name.into(), address: SocketAddr::from(([127, 0, 0, 1], 1)), ready, leader };
    let all =
        vec![gateway("lead", true, true), gateway("a", true, false), gateway("late", false, false), gateway("b", true, false)];
    let names = |turn| order(all.clone(), turn).into_iter().map(|g| g.name).collect::<Vec<_>>();
    assert_eq!(names(0), ["a", "b", "lead", "late"]);
    assert_eq!(names(1), ["b", "a", "lead", "late"]);
    assert_eq!(names(2), names(0));
    assert_eq!(order(vec![gateway("lead", true, true)], 5).len(), 1);
    assert!(order(Vec::new(), 1).is_empty());
}

#[tokio::test]
async fn a_model_is_unknown_only_when_no_gateway_may_know_it() {
    for (other, status) in [(WHOLE, 200), (BUSY, 503), (UNKNOWN, 404)] {
        let (first, second) = (upstream("c-1", UNKNOWN).await, upstream("c-2", other).await);
        let (front, _keep) = front(vec![first.gateway, second.gateway]).await;
        for _turn in 0..2 {
            assert_eq!(post(front, "{}").await.0, status);
        }
    }
}

#[tokio::test]
async fn a_gateway_that_is_back_is_asked_before_a_model_is_unknown() {
    for (back, status) in [(WHOLE, 200), (GOES_ON, 200), (UNKNOWN, 404), (DOWN, 404)] {
        let (other, restarted) = (upstream("c-1", UNKNOWN).await, upstream("c-2", DOWN).await);
        let (front, _keep, state) = observed_front(vec![other.gateway, restarted.gateway.clone()]).await;
        until("the probe fails", || state.0.health.is_lost(restarted.gateway.address)).await;
        // The next probe is an interval away, so the request meets the old result.
        restarted.script.send_replace(back);
        let (got, text) = post(front, "{}").await;
        assert!(got == status && !text.contains("gateway_lost"), "{got} {text}");
    }
}

#[tokio::test]
async fn a_request_that_was_lost_with_the_only_gateway_of_its_model_waits_for_it() {
    for dies in [SILENT, DIES_IN_BODY] {
        let (other, mut only) = (upstream("c-1", UNKNOWN).await, upstream("c-2", dies).await);
        let (front, gateways, state) = observed_front(vec![only.gateway.clone(), other.gateway.clone()]).await;
        let answer = tokio::spawn(async move { post(front, "{}").await });
        only.left.changed().await.unwrap();
        gateways.send_replace(vec![other.gateway.clone()]);
        let rounds = state.0.rotation.lock().turns();
        until("the other gateway alone was asked", || answer.is_finished() || state.0.rotation.lock().turns() >= rounds + 2).await;
        only.script.send_replace(WHOLE);
        gateways.send_replace(vec![only.gateway.clone(), other.gateway.clone()]);
        assert_eq!(answer.await.unwrap(), (StatusCode::OK, "ok".into()));
    }
}

#[test]
fn a_client_beyond_loopback_is_named_to_the_gateway() {
    let named = |client: &str| {
        let mut headers = HeaderMap::new();
        name_client(&mut headers, client.parse().ok());
        headers.get("x-forwarded-for").map(|name| name.to_str().unwrap().to_owned())
    };
    assert_eq!(["127.0.0.1", "::1", "192.0.2.1", ""].map(named), [None, None, Some("192.0.2.1".into()), Some("unknown".into())]);
}

/// The log of all tests in this process.
static LOG: parking_lot::Mutex<Vec<u8>> = parking_lot::Mutex::new(Vec::new());

struct LogWriter;

impl std::io::Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn log_lines_about_a_failover_carry_the_callers_trace_id_or_the_request_id() {
    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    tracing_subscriber::fmt().with_ansi(false).with_writer(|| LogWriter).init();
    // A line that another test first reached during `init` would stay off.
    tracing::callsite::rebuild_interest_cache();
    for parent in [String::new(), format!("00-{TRACE}-00f067aa0ba902b7-01")] {
        let (dying, healthy) = (upstream("c-1", DIES_WITH_NOTES).await, upstream("c-2", GOES_ON).await);
        let (front, _keep) = front(vec![dying.gateway.clone(), Gateway { leader: true, ..healthy.gateway.clone() }]).await;
        let request = hyper::Request::post(format!("http://{front}/v1/chat/completions")).header("traceparent", &parent);
        let response = http_client().request(request.body(Full::from("{}")).unwrap()).await.unwrap();
        response.into_body().collect().await.unwrap();
        let order = carried(&healthy.requests.lock()[0]).0;
        let id = if parent.is_empty() { &order["id=".len()..][..32] } else { TRACE };
        let log = String::from_utf8(LOG.lock().clone()).unwrap();
        let lines: Vec<_> = log.lines().filter(|line| line.contains(&format!("trace_id={id}"))).collect();
        assert!(
            matches!(lines[..], [lost, resumed] if lost.contains("gateway lost") && resumed.contains("stream resumed")),
            "{log}"
        );
    }
}

#[tokio::test]
async fn the_proxy_is_stale_while_it_has_only_stale_gateways() {
    let gateway = upstream("c-1", STALE).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_keep, gateways) = watch::channel(vec![gateway.gateway.clone()]);
    let proxy = standalone::Proxy::start(gateways, Server::default(), &millrace_probes::HealthServer::default());
    tokio::spawn(proxy.serve(listener, std::future::pending()));
    let client = http_client();
    let wait_max = Duration::from_secs(60);
    for (script, expected) in [(STALE, Readiness::Stale), (WHOLE, Readiness::Ready)] {
        gateway.script.send_replace(script);
        let reached = async {
            while readiness(&client, address, wait_max).await.unwrap() != expected {
                sleep(PAUSE / 10).await;
            }
        };
        tokio::time::timeout(wait_max, reached).await.unwrap();
    }
}

/// Paths that lose packets. These tests wait for the real timeouts.
mod slow {
    use super::*;

    /// More than the socket buffers of a connection that nobody reads.
    const LARGE_BYTES: usize = 7 << 20;

    /// What a path does to a connection once a read exceeds its size.
    #[derive(Clone, Copy)]
    struct Limits {
        request_bytes: usize,
        response_bytes: usize,
    }

    const OPEN: Limits = Limits { request_bytes: usize::MAX, response_bytes: usize::MAX };

    /// `gateway` behind a relay. A direction stops for good, unread, at the first burst over its limit.
    async fn behind_path(gateway: &Gateway, limits: Limits) -> (Gateway, watch::Sender<Limits>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relayed = Gateway { address: listener.local_addr().unwrap(), ..gateway.clone() };
        let (sender, limits) = watch::channel(limits);
        let address = gateway.address;
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let limits = limits.clone();
                tokio::spawn(async move {
                    let mut far = TcpStream::connect(address).await.unwrap();
                    let (near_in, near_out) = near.split();
                    let (far_in, far_out) = far.split();
                    tokio::select! {
                        () = relay(near_in, far_out, || limits.borrow().request_bytes) => {}
                        () = relay(far_in, near_out, || limits.borrow().response_bytes) => {}
                    }
                });
            }
        });
        (relayed, sender)
    }

    async fn relay(mut from: impl AsyncReadExt + Unpin, mut to: impl AsyncWriteExt + Unpin, bytes_max: impl Fn() -> usize) {
        let mut burst = vec![0; 64 << 10];
        while let Ok(bytes @ 1..) = from.read(&mut burst).await {
            if bytes > bytes_max() {
                std::future::pending::<()>().await;
            }
            if to.write_all(&burst[..bytes]).await.is_err() {
                return;
            }
        }
    }

    /// A gateway that answers probes as a real one does, and each request with its name, `repeats` times, after `delay`.
    async fn served(name: &'static str, repeats: usize, delay: Duration) -> Gateway {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gateway = Gateway { name: name.into(), address: listener.local_addr().unwrap(), ready: true, leader: false };
        let probe = async |headers: HeaderMap| (millrace_api::probes::padding_of(&headers), "ready");
        let answer = move |body: Body| async move {
            body.collect().await.unwrap();
            sleep(delay).await;
            name.repeat(repeats)
        };
        let router = Router::new().route("/readyz", axum::routing::get(probe)).fallback(answer);
        tokio::spawn(listen::serve(Server::default(), listener, router, std::future::pending()));
        gateway
    }

    async fn leaves_and_returns(limits: Limits) {
        let (first, path) = behind_path(&served("a", 2000, Duration::ZERO).await, OPEN).await;
        let second = Gateway { leader: true, ..served("b", 2000, Duration::ZERO).await };
        let (front, _keep, state) = observed_front(vec![first.clone(), second]).await;
        let prompt = " ".repeat(2000);
        // This leaves a pooled connection.
        assert_eq!(post(front, &prompt).await, (StatusCode::OK, "a".repeat(2000)));
        path.send_replace(limits);
        assert_eq!(post(front, &prompt).await, (StatusCode::OK, "b".repeat(2000)));
        assert_eq!(state.0.health.preference(&first), Preference::Unusable);
        assert_eq!(readiness(&http_client(), first.address, Duration::from_secs(60)).await, Ok(Readiness::Ready));
        path.send_replace(OPEN);
        until("the path is used again", || state.0.health.preference(&first) == Preference::Ready).await;
        assert_eq!(post(front, &prompt).await, (StatusCode::OK, "a".repeat(2000)));
    }

    #[tokio::test]
    async fn a_gateway_is_left_while_its_path_drops_large_packets_in_either_direction() {
        let inbound = leaves_and_returns(Limits { request_bytes: 1450, ..OPEN });
        let outbound = leaves_and_returns(Limits { response_bytes: 1450, ..OPEN });
        tokio::join!(inbound, outbound);
    }

    #[tokio::test]
    async fn a_gateway_that_takes_no_body_is_avoided_although_all_its_probes_pass() {
        let (first, _path) = behind_path(&served("a", 1, Duration::ZERO).await, Limits { request_bytes: 20_000, ..OPEN }).await;
        let second = Gateway { leader: true, ..served("b", 1, Duration::ZERO).await };
        let (front, gateways, state) = observed_front(vec![first.clone(), second]).await;
        assert_eq!(post(front, &" ".repeat(LARGE_BYTES)).await, (StatusCode::OK, "b".into()));
        assert_eq!(state.0.health.preference(&first), Preference::Avoided);
        assert_eq!(post(front, "{}").await, (StatusCode::OK, "b".into()));
        gateways.send_replace(vec![first]);
        assert!(state.gateways()[0].ready, "it is better than none");
        assert_eq!(post(front, "{}").await, (StatusCode::OK, "a".into()));
    }

    #[tokio::test]
    async fn neither_a_slow_gateway_nor_a_slow_client_is_taken_for_a_bad_path() {
        let delay = UNACKNOWLEDGED_MAX + KEEPALIVE_INTERVAL;
        let bytes = 2 * WHOLE_BYTES_MAX as usize;
        let first = served("a", bytes, delay).await;
        let second = Gateway { leader: true, ..served("b", 1, Duration::ZERO).await };
        let (front, _keep, state) = observed_front(vec![first.clone(), second]).await;
        let request = hyper::Request::post(format!("http://{front}/")).body(Full::from(" ".repeat(LARGE_BYTES)));
        let response = http_client().request(request.unwrap()).await.unwrap();
        sleep(delay).await;
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes().len(), bytes);
        assert_eq!(state.0.health.preference(&first), Preference::Ready);
        assert_eq!(state.0.metrics.gateway_errors.get(), 0);
    }
}
