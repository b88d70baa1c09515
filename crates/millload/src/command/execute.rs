//! Everything around one run: the model's name, the screen, the interrupt, the faults, the figures.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use clap::Args;
use hyper::header;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};

use crate::behavior::Behavior;
use crate::client::body::{Api, Writer};
use crate::client::default_model;
use crate::client::pool::{IDLE_MAX, Pool, Target};
use crate::client::tls;
use crate::faults::{self, Site};
use crate::live::Live;
use crate::plan::{Plan, Slo};
use crate::report::Results;
use crate::run::{Client, Options, Ran, Stop, replay};
use crate::summary::{About, summarise};
use crate::{golden, screen};

use super::local_server;

/// Longer than any run.
const NEVER: Duration = Duration::from_secs(1 << 30);
/// For the TLS connection that is tried before a run.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// Where requests go and how.
#[derive(Args, Clone, Debug)]
pub(crate) struct SendArgs {
    /// The server, http:// or https://
    #[arg(long, default_value = "http://127.0.0.1:8080", help_heading = "Sending and measuring")]
    pub url: String,
    /// The model's name; the server's first when absent
    #[arg(long, help_heading = "Sending and measuring")]
    pub model: Option<String>,
    /// The API to call
    #[arg(long, value_enum, default_value = "completions", help_heading = "Sending and measuring")]
    pub api: Api,
    /// API key
    #[arg(long, env = "MILLLOAD_API_KEY", hide_env_values = true, help_heading = "Sending and measuring")]
    pub key: Option<String>,
    /// A header for every request: NAME=VALUE; may be repeated
    #[arg(long, value_parser = parse_header, value_name = "NAME=VALUE", help_heading = "Sending and measuring")]
    pub header: Vec<(String, String)>,
    /// Send only fields that OpenAI's API has: for servers that refuse others
    #[arg(long, help_heading = "Sending and measuring")]
    pub plain: bool,
    /// Generator threads
    #[arg(long, default_value_t = 1, help_heading = "Sending and measuring")]
    pub threads: u32,
    /// Request timeout, in seconds
    #[arg(long, default_value_t = 600.0, help_heading = "Sending and measuring")]
    pub timeout: f64,
    /// Maximum requests in flight; one more is not sent and counts as failed
    #[arg(long, default_value_t = 10_000, help_heading = "Sending and measuring")]
    pub in_flight_max: usize,
    /// Open a new connection for each request, for servers that close connections without notice
    #[arg(long, help_heading = "Sending and measuring")]
    pub fresh_connections: bool,
    /// The SLO, for classes without their own: ttft=500ms,tpot=50ms
    #[arg(long, value_parser = Slo::parse, default_value = "", help_heading = "Sending and measuring")]
    pub slo: Slo,
    /// Blocks of all the cluster's caches together, to predict an LRU cache of that size
    #[arg(long, value_name = "BLOCKS", help_heading = "Sending and measuring")]
    pub cache_blocks: Option<usize>,
    /// Warm-up seconds, which are left out of the results
    #[arg(long, default_value_t = 0.0, help_heading = "Sending and measuring")]
    pub warm_up: f64,
    /// Grace period for requests in flight when the run is interrupted, in seconds
    #[arg(long, default_value_t = 5.0, help_heading = "Sending and measuring")]
    pub grace: f64,
    /// Show no progress
    #[arg(long, help_heading = "Sending and measuring")]
    pub quiet: bool,
    /// Serve the run's counters to Prometheus at this address
    #[arg(long, value_name = "HOST:PORT", help_heading = "Sending and measuring")]
    pub metrics: Option<SocketAddr>,
}

fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("{text:?}: expected NAME=VALUE"))?;
    let fine = header::HeaderName::from_bytes(name.as_bytes()).is_ok() && header::HeaderValue::from_bytes(value.as_bytes()).is_ok();
    if fine { Ok((name.to_owned(), value.to_owned())) } else { Err(format!("{text:?} is no header")) }
}

/// What belongs to one run only.
#[derive(Clone, Debug)]
pub struct Once {
    /// What the user calls it.
    pub label: String,
    /// Due times are divided by this.
    pub speed: f64,
    /// Which part of the plan, of how many.
    pub part: (u32, u32),
    /// When to begin, seconds since 1970.
    pub begin_unix_s: Option<f64>,
    /// What is done to the cluster.
    pub faults: Vec<faults::Step>,
    /// Where the cluster is.
    pub site: Option<Site>,
    /// The run whose answers are right.
    pub golden: Option<PathBuf>,
}

impl Once {
    /// The plan as it is.
    #[must_use]
    pub(crate) fn at_speed(speed: f64) -> Self {
        Self { label: String::new(), speed, part: (0, 1), begin_unix_s: None, faults: vec![], site: None, golden: None }
    }
}

/// Runs a plan and makes its figures. The CA certificates in `cacert` replace the system's roots.
pub(crate) fn run_plan(
    plan: &Arc<Plan>,
    send: &SendArgs,
    once: &Once,
    cacert: Option<&Path>,
    behavior: Behavior,
) -> Result<Results> {
    run_tenants(plan, send, once, cacert, Client { tls: None, behavior, tenants: Arc::default() })
}

/// The same for a `client` that has its tenants. Its TLS settings are made here.
pub(crate) fn run_tenants(
    plan: &Arc<Plan>,
    send: &SendArgs,
    once: &Once,
    cacert: Option<&Path>,
    client: Client,
) -> Result<Results> {
    ensure!(once.speed.is_finite() && once.speed > 0.0, "--speed must be above 0");
    ensure!(once.faults.is_empty() || once.site.is_some(), "faults need --cluster DIR");
    let golden = once.golden.as_deref().map(Results::load).transpose()?;
    if let Some(golden) = &golden {
        ensure!(golden.summary.about.plan == plan.digest, "the golden run is of another plan ({})", golden.summary.about.plan);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(watched(plan, send, once, golden.as_ref(), cacert, client))
}

async fn watched(
    plan: &Arc<Plan>,
    send: &SendArgs,
    once: &Once,
    golden: Option<&Results>,
    cacert: Option<&Path>,
    client: Client,
) -> Result<Results> {
    let mut url = if send.url == local_server::AUTO { local_server::URLS[0] } else { &send.url };
    let (target, tls) = tls::resolve(url, cacert)?;
    if tls.is_some() {
        // Otherwise a bad certificate would show only as a count of failed connections.
        let pool = Pool::new(&target, 0).with_tls(tls.as_ref());
        let connected = tokio::time::timeout(HANDSHAKE_TIMEOUT, pool.connect()).await.unwrap_or_else(|late| Err(late.into()));
        connected.with_context(|| format!("TLS connection to {} (a private CA needs --cacert FILE)", send.url))?;
    }
    let mut writer = Writer {
        target,
        api: send.api,
        model: send.model.clone().unwrap_or_default(),
        key: send.key.clone(),
        headers: send.header.clone(),
        extensions: !send.plain,
    };
    if send.url == local_server::AUTO {
        url = local_server::find(local_server::URLS, &writer).await?;
        writer.target = Target::parse(url)?;
    }
    if send.model.is_none() {
        writer.model = default_model(&writer, tls.as_ref()).await.with_context(|| format!("asking {url} for its model"))?;
    }
    let model = writer.model.clone();
    let options = Options {
        writer,
        threads: send.threads.max(1),
        part: once.part,
        speed: once.speed,
        timeout: Duration::from_secs_f64(send.timeout.clamp(0.001, 1e6)),
        in_flight_max: send.in_flight_max,
        idle_max: if send.fresh_connections { 0 } else { IDLE_MAX },
        begin: once.begin_unix_s.map(instant_of).transpose()?,
    };
    let (ran, performed, partial) = generate(plan, options, Client { tls, ..client }, send, once).await?;
    let about = About {
        plan: plan.digest.clone(),
        workload: plan.header.workload.clone(),
        arrivals: plan.header.arrivals.clone(),
        users: plan.header.users,
        label: once.label.clone(),
        url: url.into(),
        model,
        speed: once.speed,
        part: once.part,
        planned: plan.part(once.part.0, once.part.1).iter().map(|unit| unit.len() as u64).sum(),
        unix_s: unix_s(ran.started),
        warm_up_s: send.warm_up,
        cache_blocks: send.cache_blocks,
        block_tokens: plan.header.block_tokens,
        partial,
        slo: send.slo,
        classes: plan.header.classes.clone(),
    };
    let mut summary = summarise(about, plan, &ran.records);
    summary.faults = performed;
    faults::judge(&mut summary.faults, &summary.about, &ran.records);
    summary.golden = golden.map(|golden| golden::compare(&golden.records, &ran.records));
    Ok(Results { summary, records: ran.records })
}

/// Runs the generator's threads, and everything beside them, to the end.
async fn generate(
    plan: &Arc<Plan>,
    options: Options,
    client: Client,
    send: &SendArgs,
    once: &Once,
) -> Result<(Ran, Vec<faults::Done>, bool)> {
    let (live, started) = (Arc::new(Live::default()), Arc::new(OnceLock::new()));
    let (stopper, stop) = watch::channel(Stop::No);
    let (done, mut ended) = oneshot::channel();
    // Before anything is sent: an interrupt that nobody heard would end the run without its results.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let metrics = match send.metrics {
        Some(address) => Some(tokio::spawn(serve_metrics(TcpListener::bind(address).await?, live.clone()))),
        None => None,
    };
    let worker = {
        let (plan, live, started) = (plan.clone(), live.clone(), started.clone());
        std::thread::spawn(move || drop(done.send(replay(&plan, &options, &client, &live, &stop, &started))))
    };
    while started.get().is_none() && !worker.is_finished() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let began = started.get().copied().unwrap_or_else(Instant::now);
    let performed = Arc::new(Mutex::new(Vec::new()));
    let acting = once.site.clone().map(|site| tokio::spawn(faults::perform(once.faults.clone(), site, began, performed.clone())));
    let mut interrupted = false;
    let screen = async {
        match send.quiet {
            true => std::future::pending().await,
            false => screen::show(&live, began).await,
        }
    };
    tokio::pin!(screen);
    let grace = Duration::from_secs_f64(send.grace.clamp(0.0, 1e6));
    let deadline = tokio::time::sleep(NEVER);
    tokio::pin!(deadline);
    let ran = loop {
        tokio::select! {
            ran = &mut ended => break ran.context("the load generator ended without a result")?,
            () = &mut screen => {}
            () = &mut deadline => {
                let _ = stopper.send(Stop::Abort);
                deadline.as_mut().reset(tokio::time::Instant::now() + NEVER);
            }
            _ = interrupt.recv() => {
                // The second one is not waited for.
                let left = if interrupted { Duration::ZERO } else { grace };
                interrupted = true;
                let _ = stopper.send(Stop::Drain);
                deadline.as_mut().reset(tokio::time::Instant::now() + left);
                eprintln!("interrupted: nothing more is sent; requests in flight have {} s", left.as_secs_f64());
            }
        }
    };
    metrics.inspect(tokio::task::JoinHandle::abort);
    // Steps after the end of the load would be felt by nobody.
    acting.inspect(tokio::task::JoinHandle::abort);
    let mut performed = performed.lock().unwrap_or_else(PoisonError::into_inner).clone();
    performed.extend(once.faults[performed.len()..].iter().map(faults::Done::too_late));
    Ok((ran?, performed, interrupted))
}

fn unix_now_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}

fn instant_of(unix_s: f64) -> Result<Instant> {
    let ahead = unix_s - unix_now_s();
    ensure!((0.0..=86_400.0).contains(&ahead), "--begin lies {ahead:.1} s ahead; expected a time in the next day");
    Ok(Instant::now() + Duration::from_secs_f64(ahead))
}

fn unix_s(started: Instant) -> u64 {
    (unix_now_s() - started.elapsed().as_secs_f64()).max(0.0) as u64
}

/// Answers every request with the counters.
async fn serve_metrics(listener: TcpListener, live: Arc<Live>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let text = screen::prometheus(&live);
        tokio::spawn(async move {
            let mut request = [0; 4096];
            let read = tokio::time::timeout(Duration::from_secs(5), stream.read(&mut request)).await;
            if matches!(read, Ok(Ok(n)) if n > 0) {
                let head = "HTTP/1.1 200 OK\r\ncontent-type: text/plain; version=0.0.4\r\nconnection: close\r\ncontent-length:";
                let _ = stream.write_all(format!("{head} {}\r\n\r\n{text}", text.len()).as_bytes()).await;
            }
        });
    }
}
