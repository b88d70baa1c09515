//! The front of a local cluster: one HTTP address for clients, as a Kubernetes Service would be, before the gateways of all replicas.
//!
//! It decides which gateway takes a request (ready ones first, followers before the leader, which has the log to write, in turn among
//! equals), and hides the loss of one: what has no answer yet is sent again, and a stream goes on at another gateway where it stopped
//! (`stream`, from what `kept` remembers). `failover` decides which gateways are worth waiting for. What a request or an answer
//! means it does not know; with a gateway it has in common how connections and bodies are taken, and `http::front`.

mod bodies;
mod health;
mod kept;
mod load;
mod metrics;
mod probe;
mod prompt;
mod send;
mod span;
pub mod standalone;
mod stream;
mod upload;

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{self, HeaderMap, HeaderName, HeaderValue};
use axum::http::{Method, StatusCode, Uri, Version};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::failover::{Preference, Waiter};
use self::health::Health;
use self::kept::Kept;
pub use self::kept::{Boundary, whole_events};
use self::metrics::Metrics;
pub use self::probe::{is_ready, readiness_text};
use self::span::ProxySpan;
use self::stream::{FULL_WAIT_MAX, Live, MOVE_WAIT_MAX};
use millrace_api::adapters::Api;
use millrace_api::cross_site::Listener;
use millrace_api::error::ApiError;
use millrace_api::front::{ADAPTER_HEADER, FINGERPRINT_HEADER, HEADER, NOTED, Order, TENTATIVE_HEADER};
use millrace_api::listen;
use millrace_api::server::Server;
use millrace_control::failover;
use millrace_control::rotation::{GatewayLoad, Rotation};

/// Time to connect to a gateway.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(2);
/// A connection whose bytes or keep-alives the gateway does not acknowledge for so long is given up, if another gateway is ready.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(5);
/// The same without another. A gateway that lacks CPU time leaves large bodies unread.
const UNACKNOWLEDGED_ALONE_MAX: Duration = Duration::from_secs(60);
/// Silence before a TCP keep-alive, and between two.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Idle connections to one gateway.
const IDLE_MAX: usize = 64;
/// Pause before all gateways are tried again.
const PAUSE: Duration = Duration::from_millis(100);
/// The same if they are full.
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// Gateways that one answer may lose.
const MOVES_MAX: u32 = 16;
/// An answer of one piece that is longer is passed on as it comes, and breaks with its gateway.
const WHOLE_BYTES_MAX: u64 = 16 << 20;

/// A gateway that may take requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    /// The replica's name.
    pub name: String,
    /// Where it listens.
    pub address: SocketAddr,
    /// It says that it can serve.
    pub ready: bool,
    /// It leads the others.
    pub leader: bool,
}

/// An HTTP client with whole bodies out and streamed bodies in.
pub type HttpClient = Client<HttpConnector, Full<Bytes>>;

/// A client that gives up a dead connection in time and sends small writes at once.
pub fn http_client() -> HttpClient {
    client_with(UNACKNOWLEDGED_MAX)
}

fn client_with<Sent: hyper::body::Body<Data: Send> + Send>(unacknowledged_max: Duration) -> Client<HttpConnector, Sent> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_WAIT_MAX));
    connector.set_tcp_user_timeout(Some(unacknowledged_max));
    connector.set_keepalive(Some(KEEPALIVE_INTERVAL));
    connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).pool_max_idle_per_host(IDLE_MAX).build(connector)
}

#[derive(Clone)]
struct Front(Arc<Inner>);

struct Inner {
    client: HttpClient,
    /// For a gateway beside which no other is ready.
    patient_client: HttpClient,
    upload_client: upload::UploadClient,
    gateways: watch::Receiver<Vec<Gateway>>,
    health: Arc<Health>,
    loads: load::Loads,
    bodies: bodies::Bodies,
    rotation: parking_lot::Mutex<Rotation>,
    metrics: Metrics,
}

/// Serves until `stop` ends, then finishes what runs. `gateways` are those whose process lives.
pub async fn serve(listener: TcpListener, gateways: watch::Receiver<Vec<Gateway>>, stop: impl Future<Output = ()>) {
    let router = Front::new(gateways).router(&listener);
    listen::serve(Server::default(), listener, router, stop).await;
}

/// In which order `gateways` are tried: ready before not, followers before the leader, in turn among equals.
fn order(mut gateways: Vec<Gateway>, turn: usize) -> Vec<Gateway> {
    let followers = gateways.iter().filter(|g| g.ready && !g.leader).count();
    gateways.sort_by_key(|g| (!g.ready, g.leader));
    gateways[..followers].rotate_left(turn.checked_rem(followers).unwrap_or(0));
    gateways
}

async fn carry_and_count(State((front, listener)): State<(Front, Listener)>, mut request: Request) -> Response {
    listener.note_in(request.headers_mut());
    let response = carry(&front, request).await;
    front.0.metrics.responses.with_label_values(&[response.status().as_str()]).inc();
    response
}

async fn carry(front: &Front, request: Request) -> Response {
    let arrived = Instant::now();
    let (mut parts, body) = request.into_parts();
    let id = rand::random();
    let span = Arc::new(ProxySpan::begin(&parts, Api::of_path(parts.uri.path()).request_number(id)));
    let (given_headers, headers) = (parts.headers.clone(), &mut parts.headers);
    keep_end_to_end(headers);
    headers.remove(TENTATIVE_HEADER);
    headers.remove(millrace_api::resources::HEADER);
    span.propagate(headers);
    name_client(headers, parts.extensions.get::<listen::Peer>().map(|peer| peer.ip()));
    if upload::is_upload(&parts) {
        let response = front.upload(parts, body).await;
        span.responded(response.status());
        return response;
    }

    let body = match front.0.bodies.read(&given_headers, body).await {
        Ok(body) => body,
        Err(error) => return Api::of_path(parts.uri.path()).error_response(error),
    };
    let headers = parts.headers;
    let created_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    // Probes must not advance the sequence of `--seed`.
    let seed = if parts.method == Method::POST { millrace_api::seeds::next() } else { 0 };
    let order = Order { id, created_s, seed, resume_bytes: 0 };
    let (method, uri, counted) = (parts.method, parts.uri, AtomicBool::new(false));
    let wanted = Wanted {
        arrived,
        method,
        uri,
        headers,
        body,
        order,
        fingerprint: None,
        adapter: None,
        span: span.clone(),
        counted,
        was_taken: AtomicBool::new(false),
        load: parking_lot::Mutex::default(),
    };
    let response = front.answer(wanted).await;
    span.responded(response.status());
    response
}

/// A gateway on this host would take every client for a local one, and show it the live page.
fn name_client(headers: &mut HeaderMap, client: Option<IpAddr>) {
    if client.is_none_or(|client| !client.is_loopback()) {
        let name = client.and_then(|client| HeaderValue::try_from(client.to_string()).ok());
        headers.append("x-forwarded-for", name.unwrap_or(HeaderValue::from_static("unknown")));
    }
}

/// A request that can be sent again.
struct Wanted {
    arrived: Instant,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
    order: Order,
    /// The fingerprint of the model that began the stream; no other may resume it.
    fingerprint: Option<HeaderValue>,
    /// Likewise the digest of its LoRA adapter.
    adapter: Option<HeaderValue>,
    span: Arc<ProxySpan>,
    /// A gateway has counted its refusal.
    counted: AtomicBool,
    /// A gateway has had it, and was lost.
    was_taken: AtomicBool,
    /// Counts it at the gateway that was asked last.
    load: parking_lot::Mutex<load::OpenRequest>,
}

/// No gateway takes a request.
#[derive(Default)]
struct Refusal {
    /// The gateways that do not answer.
    failed: Vec<(Gateway, Unanswered)>,
    /// One of the answers that say "not now".
    busy: Option<Response<Incoming>>,
    /// One of the answers that say 404. Gateways serve different models during a rolling update.
    unknown: Option<Response<Incoming>>,
}

impl Refusal {
    /// Whether a gateway has said that it will have room later.
    fn is_full(&self) -> bool {
        let is_full = |busy: &Response<Incoming>| busy.status() == StatusCode::TOO_MANY_REQUESTS;
        self.busy.as_ref().is_some_and(|busy| is_full(busy) && busy.headers().contains_key(header::RETRY_AFTER))
    }

    /// Waits before the gateways are asked again. Returns false instead if the request has had none `since` too long.
    async fn pause(&self, since: Instant) -> bool {
        let (pause, wait_max) = if self.is_full() { (FULL_PAUSE, FULL_WAIT_MAX) } else { (PAUSE, MOVE_WAIT_MAX) };
        let may_wait = since.elapsed() < wait_max;
        if may_wait {
            sleep(pause).await;
        }
        may_wait
    }
}

/// Why a gateway gave no answer.
struct Unanswered {
    reason: String,
    /// It may have begun to work on the request.
    reached: bool,
}

impl Front {
    fn new(gateways: watch::Receiver<Vec<Gateway>>) -> Self {
        millrace_host::keep_request_buffers();
        millrace_api::resources::watch();
        let health = Health::watch(gateways.clone());
        Self(Arc::new(Inner {
            client: http_client(),
            patient_client: client_with(UNACKNOWLEDGED_ALONE_MAX),
            upload_client: client_with(UNACKNOWLEDGED_ALONE_MAX),
            gateways,
            health,
            loads: load::Loads::default(),
            bodies: bodies::Bodies::default(),
            rotation: parking_lot::Mutex::default(),
            metrics: Metrics::new(),
        }))
    }

    fn router(self, socket: &TcpListener) -> Router {
        Router::new().fallback(carry_and_count).with_state((self, Listener::of(socket)))
    }

    async fn answer(&self, wanted: Wanted) -> Response {
        let (mut moves, mut since) = (0, None);
        let mut probed = false;
        loop {
            let asked = Instant::now();
            let (gateway, response) = match self.open(&wanted, None, None).await {
                Ok(opened) => opened,
                Err(refusal) => {
                    // A gateway that was lost with the request knows its model, or it would have said 404 at once.
                    let taken = wanted.was_taken.load(Relaxed);
                    if refusal.unknown.is_some() && refusal.busy.is_none() && !taken {
                        // Clients do not retry a 404, so it must not rest on a probe from before a restart.
                        if std::mem::replace(&mut probed, true) || !self.any_is_back(&refusal).await {
                            return wanted.refuse(Refusal { failed: Vec::new(), ..refusal });
                        }
                        continue;
                    }
                    // From now: a gateway may be lost long after it has taken the request, and the next may need a moment to take it.
                    if taken || !refusal.failed.is_empty() {
                        if asked.elapsed() >= MOVE_WAIT_MAX && moves < MOVES_MAX {
                            // Who had it for so long had taken it: that is another trouble than the last.
                            (moves, since) = (moves + 1, None);
                        }
                        since.get_or_insert_with(Instant::now);
                    }
                    let Some(since) = since else { return wanted.refuse(refusal) };
                    if !refusal.pause(since).await {
                        return wanted.refuse(refusal);
                    }
                    continue;
                }
            };
            if is_stream(&response) {
                return self.stream(wanted, gateway, response);
            }
            if length(&response).is_none_or(|length| length > WHOLE_BYTES_MAX) {
                return pass(response);
            }
            moves += 1;
            wanted.was_taken.store(true, Relaxed);
            match self.collect(gateway.address, response).await {
                Ok(response) => return response,
                Err(reason) if moves >= MOVES_MAX => {
                    return wanted.give_up(&[format!("{}: {reason}", gateway.name)]);
                }
                Err(reason) => wanted.span.lost(&gateway.name, &reason),
            }
        }
    }

    /// Whether a gateway that did not answer is worth asking again.
    async fn any_is_back(&self, refusal: &Refusal) -> bool {
        join_all(refusal.failed.iter().map(|(gateway, _)| self.0.health.is_still_lost(gateway.address))).await.contains(&false)
    }

    /// Sends a request to the first gateway that takes it. `after` has just lost its answer, so it is asked last.
    #[expect(clippy::result_large_err, reason = "both variants hold a response")]
    async fn open(
        &self,
        wanted: &Wanted,
        resume: Option<&[u8]>,
        after: Option<SocketAddr>,
    ) -> Result<(Gateway, Response<Incoming>), Refusal> {
        let mut refusal = Refusal::default();
        let gateways = self.gateways();
        let turn = self.next_turn(wanted, &gateways, after.is_none());
        let mut gateways = order(gateways, turn);
        gateways.sort_by_cached_key(|gateway| (Some(gateway.address) == after, self.0.health.preference(gateway)));
        let not_now = |status: StatusCode| match status {
            StatusCode::SERVICE_UNAVAILABLE => true,
            // Each gateway has limits of its own: an answer that one had let in may find room at the next but one.
            StatusCode::TOO_MANY_REQUESTS => after.is_some() || wanted.was_taken.load(Relaxed),
            _ => false,
        };
        // One refusal is counted: that of the last gateway that is likely to answer.
        let counts = gateways.iter().rposition(|gateway| gateway.ready).unwrap_or(0);
        for (place, gateway) in gateways.into_iter().enumerate() {
            let tentative = after.is_none() && (place < counts || wanted.counted.load(Relaxed));
            let was_lost = self.0.health.is_lost(gateway.address);
            let (gateway, asked) = if self.0.health.rules().is_worth_asking(gateway.address) {
                self.await_answer(wanted, resume, wanted.send(self, gateway, resume, tentative)).await
            } else {
                (gateway, Err(Unanswered { reason: send::GONE.into(), reached: false }))
            };
            wanted.counted.fetch_or(!tentative && asked.is_ok(), Relaxed);
            // A gateway fails what outlasts its shutdown. By then, those that were asked before it may be back.
            let is_unavailable = asked.as_ref().is_ok_and(|response| response.status() == StatusCode::SERVICE_UNAVAILABLE);
            if is_unavailable && self.0.health.is_stopping(gateway.address) {
                wanted.was_taken.store(true, Relaxed);
            }
            match asked {
                // The request itself is refused, and could end more nodes at a gateway that has not heard of it.
                Ok(response) if response.headers().get("x-should-retry").is_some_and(|value| value == "true") => {
                    return Ok((gateway, response));
                }
                // It takes no requests now and has done nothing; another may.
                Ok(response) if not_now(response.status()) && refusal.is_full() => {}
                Ok(response) if not_now(response.status()) => refusal.busy = Some(response),
                Ok(response) if response.status() == StatusCode::NOT_FOUND => refusal.unknown = Some(response),
                Ok(response) => return Ok((gateway, response)),
                Err(why) => {
                    self.note_unanswered(wanted, &gateway, &why.reason);
                    wanted.was_taken.fetch_or(why.reached && !was_lost, Relaxed);
                    refusal.failed.push((gateway, why));
                }
            }
        }
        Err(refusal)
    }

    /// Which of the ready followers is asked first.
    fn next_turn(&self, wanted: &Wanted, gateways: &[Gateway], is_new: bool) -> usize {
        let session = millrace_api::session::id(&wanted.headers);
        let may_be_sample = gateways.len() > 1 && is_new && !self.0.rotation.lock().continues(session);
        let prompt = if may_be_sample { prompt::hash(&wanted.body) } else { None };

        let followers = gateways.iter().filter(|gateway| gateway.ready && !gateway.leader);
        let loads =
            followers.map(|gateway| GatewayLoad::new(gateway.address.to_string().as_bytes(), self.0.loads.of(gateway.address)));
        let home = Rotation::home(session, &Vec::from_iter(loads));
        self.0.rotation.lock().next_of(Instant::now().into_std(), prompt, home)
    }

    /// The gateways. Only the most preferred of those that can serve count as ready.
    fn gateways(&self) -> Vec<Gateway> {
        let mut gateways = self.0.gateways.borrow().clone();
        let preferences: Vec<Preference> = gateways.iter().map(|gateway| self.0.health.preference(gateway)).collect();
        let best = preferences.iter().copied().min().filter(|best| *best != Preference::Unusable);
        for (gateway, preference) in gateways.iter_mut().zip(preferences) {
            gateway.ready = Some(preference) == best;
        }
        gateways
    }

    /// Whether new requests go to stale gateways.
    fn is_stale(&self) -> bool {
        self.gateways().iter().any(|gateway| gateway.ready && self.0.health.of(gateway.address) == Some(failover::State::Stale))
    }

    /// Describes the error of a connection to the gateway at `address`, and avoids the gateway if the connection timed out.
    fn connection_failed(&self, address: SocketAddr, error: impl std::error::Error + Send + Sync + 'static) -> String {
        let error = anyhow::Error::new(error);
        let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
        if causes.any(|cause| cause.kind() == ErrorKind::TimedOut) {
            self.0.health.timed_out(address);
        }
        format!("{error:#}")
    }

    fn stream(&self, mut wanted: Wanted, gateway: Gateway, response: Response<Incoming>) -> Response {
        wanted.fingerprint = response.headers().get(FINGERPRINT_HEADER).cloned();
        wanted.adapter = response.headers().get(ADAPTER_HEADER).cloned();
        let noted = response.headers().get(&HEADER) == Some(&NOTED);
        let kept = noted.then(|| Kept::new(self.0.bodies.hold(&wanted.headers), wanted.arrived));
        if !kept.as_ref().is_some_and(Kept::can_resume) {
            wanted.body = Bytes::new();
        }
        let (parts, body) = end_to_end(response);
        let live = Live::new(self.clone(), wanted, kept, (gateway, body));
        Response::from_parts(parts, Body::from_stream(live.events()))
    }

    /// The whole of an answer of one piece.
    async fn collect(&self, address: SocketAddr, response: Response<Incoming>) -> Result<Response, String> {
        let (parts, mut body) = end_to_end(response);
        let (mut whole, mut heard) = (BytesMut::new(), Instant::now());
        loop {
            let frame = tokio::select! {
                biased;
                frame = body.frame() => frame,
                _ = self.0.health.next_move(Waiter::new(heard.into_std(), address)) => return Err(send::GONE.to_owned()),
            };
            match frame.transpose().map_err(|error| self.connection_failed(address, error))? {
                Some(frame) => whole.extend_from_slice(&frame.into_data().unwrap_or_default()),
                None => return Ok(Response::from_parts(parts, Body::from(whole.freeze()))),
            }
            heard = Instant::now();
        }
    }
}

fn nobody(failed: &[String]) -> ApiError {
    let message = match failed {
        [] => "no gateway of the cluster runs".into(),
        reasons => format!("no gateway of the cluster answers: {}", reasons.join("; ")),
    };
    ApiError { retry_after_s: Some(1), ..ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "no_gateway", message) }
}

impl Wanted {
    fn api(&self) -> Api {
        Api::of_path(self.uri.path())
    }

    /// A 404 comes last: a gateway that is busy or does not answer may know the model.
    fn refuse(&self, Refusal { failed, busy, unknown }: Refusal) -> Response {
        let reasons: Vec<String> = failed.iter().map(|(gateway, why)| format!("{}: {}", gateway.name, why.reason)).collect();
        busy.or(unknown.filter(|_| failed.is_empty())).map_or_else(|| self.give_up(&reasons), pass)
    }

    fn give_up(&self, failed: &[String]) -> Response {
        self.span.log(|| tracing::warn!(reasons = failed.join("; "), "no gateway answered"));
        self.api().error_response(nobody(failed))
    }

    async fn ask(
        &self,
        front: &Front,
        address: SocketAddr,
        resume: Option<&[u8]>,
        tentative: bool,
    ) -> Result<Response<Incoming>, Unanswered> {
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        let body = resume.map_or_else(|| self.body.clone(), |resume| [resume, &self.body].concat().into());
        let mut request = hyper::Request::new(Full::new(body));
        *request.method_mut() = self.method.clone();
        let uri = format!("http://{address}{path}").parse::<Uri>();
        *request.uri_mut() = uri.map_err(|error| Unanswered { reason: error.to_string(), reached: false })?;
        *request.headers_mut() = self.headers.clone();
        // Its length may have been unknown; now it is not, and hyper writes it.
        request.headers_mut().remove(header::CONTENT_LENGTH);
        // In the place of a client's own: only a front may know what it keeps.
        let order = Order { resume_bytes: resume.map_or(0, <[u8]>::len), ..self.order };
        request.headers_mut().insert(HEADER, order.value());
        if tentative {
            request.headers_mut().insert(TENTATIVE_HEADER, HeaderValue::from_static("true"));
        }
        if let Some(fingerprint) = &self.fingerprint {
            request.headers_mut().insert(FINGERPRINT_HEADER, fingerprint.clone());
        }
        if let Some(adapter) = &self.adapter {
            request.headers_mut().insert(ADAPTER_HEADER, adapter.clone());
        }
        let is_other = |other: &Gateway| other.address != address && front.0.health.preference(other) < Preference::Late;
        let client = if front.0.gateways.borrow().iter().any(is_other) { &front.0.client } else { &front.0.patient_client };
        let answer = client.request(request).await;
        answer.map_err(|error| Unanswered { reached: !error.is_connect(), reason: front.connection_failed(address, error) })
    }
}

fn is_stream(response: &Response<Incoming>) -> bool {
    let kind = response.headers().get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    kind.is_some_and(|kind| kind.starts_with("text/event-stream"))
}

fn length(response: &Response<Incoming>) -> Option<u64> {
    response.headers().get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Removes what is between two ends of one connection only (RFC 9110, 7.6.1).
fn keep_end_to_end(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    let fixed = [header::CONNECTION, header::TE, header::TRAILER, header::TRANSFER_ENCODING, header::UPGRADE, header::EXPECT];
    for name in named.iter().chain(&fixed) {
        headers.remove(name);
    }
    headers.remove("keep-alive");
}

/// An answer without what concerns this hop only.
fn end_to_end(response: Response<Incoming>) -> (axum::http::response::Parts, Incoming) {
    let (mut parts, body) = response.into_parts();
    keep_end_to_end(&mut parts.headers);
    parts.headers.remove(&HEADER);
    parts.version = Version::HTTP_11;
    (parts, body)
}

/// Passes an answer on as it comes. Dropping it drops the gateway's, which cancels the request.
fn pass(response: Response<Incoming>) -> Response {
    let (parts, body) = end_to_end(response);
    Response::from_parts(parts, Body::new(body))
}

#[cfg(test)]
mod tests;
