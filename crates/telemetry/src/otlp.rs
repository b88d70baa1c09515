//! Exports traces and metrics over OTLP, as the standard `OTEL_*` variables say. Without an endpoint or an exporter named, nothing runs.
//!
//! Export has its own threads and bounded queues, so a dead collector costs spans and never a request. For the same reason a wrong
//! variable is logged and turns its signal off; it does not stop the process.

use std::collections::HashSet;
use std::error::Error;
use std::sync::{Arc, LazyLock, OnceLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
use opentelemetry::KeyValue;
use opentelemetry::metrics::{AsyncInstrument, Meter, MeterProvider};
use opentelemetry_http::{HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::tonic_types::transport::{Certificate, ClientTlsConfig, Identity};
use opentelemetry_otlp::{MetricExporter, Protocol, SpanExporter, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::metrics::{MeterProviderBuilder, SdkMeterProvider};
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, Config, ShouldSample, SpanProcessor};
use parking_lot::Mutex;
use prometheus::proto::{MetricFamily, MetricType};
use tokio::runtime::Runtime;

/// How long a process that exits waits for its last export.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(2);
/// The default of `OTEL_EXPORTER_OTLP_TIMEOUT`.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// How often a Prometheus registry is checked for metrics that it did not have before.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

type Failure = Box<dyn Error + Send + Sync>;

pub(super) struct Traces {
    pub(super) processor: BatchSpanProcessor,
    pub(super) sampler: Box<dyn ShouldSample>,
}

pub(super) static TRACES: OnceLock<Traces> = OnceLock::new();
static RESOURCE: OnceLock<Resource> = OnceLock::new();
/// Never dropped: dropping a provider waits for the collector.
static PROVIDERS: Mutex<Vec<SdkMeterProvider>> = Mutex::new(Vec::new());
/// The exporters' connections outlive the process's own runtime.
static RUNTIME: LazyLock<std::io::Result<Runtime>> =
    LazyLock::new(|| tokio::runtime::Builder::new_multi_thread().worker_threads(1).thread_name("otlp").enable_all().build());

/// Names this process and starts exporting its spans. Later calls do nothing.
pub fn start(service: &str, instance: &str) {
    if RESOURCE.set(resource(service, instance)).is_err() {
        return;
    }
    match traces() {
        Ok(Some(traces)) => drop(TRACES.set(traces)),
        Ok(None) => {}
        Err(error) => tracing::error!(%error, "traces are not exported"),
    }
}

/// Builds a meter provider that also exports over OTLP, if that is configured and [`start`] was called.
pub fn meter_provider(builder: MeterProviderBuilder) -> SdkMeterProvider {
    let Some((exporter, resource)) = metric_exporter() else { return builder.build() };
    let provider = builder.with_resource(resource).with_periodic_exporter(exporter).build();
    PROVIDERS.lock().push(provider.clone());
    provider
}

/// Exports the counters and gauges that `gather` returns, for a process that keeps its metrics in a Prometheus registry.
pub fn export_prometheus(gather: impl Fn() -> Vec<MetricFamily> + Send + Sync + 'static) {
    let Some((exporter, resource)) = metric_exporter() else { return };
    let Ok(runtime) = runtime() else { return };
    let provider = SdkMeterProvider::builder().with_resource(resource).with_periodic_exporter(exporter).build();
    let (meter, gather) = (provider.meter("millrace"), Arc::new(gather));
    PROVIDERS.lock().push(provider);
    runtime.spawn(async move {
        let mut known = HashSet::new();
        loop {
            for family in gather().iter().filter(|family| known.insert(family.name().to_owned())) {
                mirror(&meter, family, gather.clone());
            }
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
        }
    });
}

/// Sends what is queued. Call it last; it blocks for two seconds at most.
pub fn flush() {
    let (running, all_done) = mpsc::channel::<()>();
    let providers = PROVIDERS.lock().clone();
    let spawn = |flush: Box<dyn FnOnce() + Send>| {
        let running = running.clone();
        drop(std::thread::Builder::new().spawn(move || {
            flush();
            drop(running);
        }));
    };
    if let Some(traces) = TRACES.get() {
        spawn(Box::new(|| drop(traces.processor.force_flush())));
    }
    providers.into_iter().for_each(|provider| spawn(Box::new(move || drop(provider.force_flush()))));
    drop(running);
    let _ = all_done.recv_timeout(FLUSH_WAIT_MAX);
}

fn mirror(meter: &Meter, family: &MetricFamily, gather: Arc<impl Fn() -> Vec<MetricFamily> + Send + Sync + 'static>) {
    let (name, help, kind) = (family.name().to_owned(), family.help().to_owned(), family.get_field_type());
    // Collectors add the suffix again when they write Prometheus.
    let exported = name.strip_suffix("_total").unwrap_or(&name).to_owned();
    let observe = move |observer: &dyn AsyncInstrument<f64>| {
        for metric in gather().iter().filter(|family| family.name() == name).flat_map(MetricFamily::get_metric) {
            let labels = metric.get_label().iter().map(|label| KeyValue::new(label.name().to_owned(), label.value().to_owned()));
            let value = if kind == MetricType::COUNTER { metric.get_counter().get_value() } else { metric.get_gauge().get_value() };
            observer.observe(value, &labels.collect::<Vec<_>>());
        }
    };
    match kind {
        MetricType::COUNTER => drop(meter.f64_observable_counter(exported).with_description(help).with_callback(observe).build()),
        MetricType::GAUGE => drop(meter.f64_observable_gauge(exported).with_description(help).with_callback(observe).build()),
        _ => {}
    }
}

/// `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` override the defaults.
fn resource(service: &str, instance: &str) -> Resource {
    let defaults = [("service.name", service), ("service.instance.id", instance), ("service.version", env!("CARGO_PKG_VERSION"))];
    let detected = Resource::builder().build();
    let given =
        detected.iter().filter(|(key, value)| key.as_str() != "service.name" || !value.as_str().starts_with("unknown_service"));
    let builder = Resource::builder_empty().with_attributes(defaults.map(|(key, value)| KeyValue::new(key, value.to_owned())));
    builder.with_attributes(given.map(|(key, value)| KeyValue::new(key.clone(), value.clone()))).build()
}

fn runtime() -> Result<&'static Runtime, Failure> {
    RUNTIME.as_ref().map_err(|error| error.to_string().into())
}

fn traces() -> Result<Option<Traces>, Failure> {
    let signal = Signal { name: "TRACES", variable: &variable };
    let Some(protocol) = signal.protocol()? else { return Ok(None) };
    let (_runtime, builder) = (runtime()?.enter(), SpanExporter::builder());
    let exporter = match protocol {
        Protocol::Grpc => signal.secure(builder.with_tonic())?.build()?,
        _ => builder.with_http().with_protocol(protocol).with_http_client(signal.client()?).build()?,
    };
    let mut processor = BatchSpanProcessor::new(exporter, BatchConfigBuilder::default().build());
    RESOURCE.get().into_iter().for_each(|resource| processor.set_resource(resource));
    Ok(Some(Traces { processor, sampler: Config::default().sampler }))
}

fn metric_exporter() -> Option<(MetricExporter, Resource)> {
    let resource = RESOURCE.get()?.clone();
    let build = || -> Result<_, Failure> {
        let signal = Signal { name: "METRICS", variable: &variable };
        let Some(protocol) = signal.protocol()? else { return Ok(None) };
        let (_runtime, builder) = (runtime()?.enter(), MetricExporter::builder());
        Ok(Some(match protocol {
            Protocol::Grpc => signal.secure(builder.with_tonic())?.build()?,
            _ => builder.with_http().with_protocol(protocol).with_http_client(signal.client()?).build()?,
        }))
    };
    let exporter = build().inspect_err(|error| tracing::error!(%error, "metrics are not exported")).ok()??;
    Some((exporter, resource))
}

/// An empty variable counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// The settings of one signal that the exporter library leaves to its caller.
struct Signal<'a> {
    name: &'static str,
    variable: &'a dyn Fn(&str) -> Option<String>,
}

impl Signal<'_> {
    /// The name and value of `OTEL_EXPORTER_OTLP_<signal>_<option>`, or else of the variable for all signals.
    fn option(&self, option: &str) -> Option<(String, String)> {
        let names = [format!("OTEL_EXPORTER_OTLP_{}_{option}", self.name), format!("OTEL_EXPORTER_OTLP_{option}")];
        names.into_iter().find_map(|name| (self.variable)(&name).map(|value| (name, value)))
    }

    /// `None` if the signal is not exported.
    fn protocol(&self) -> Result<Option<Protocol>, Failure> {
        if (self.variable)("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Ok(None);
        }
        let name = format!("OTEL_{}_EXPORTER", self.name);
        let wanted = match (self.variable)(&name).map(|value| value.to_lowercase()) {
            None => self.option("ENDPOINT").is_some(),
            Some(list) if list.split(',').any(|exporter| exporter.trim() == "otlp") => true,
            Some(other) if other == "none" || other == "prometheus" => false,
            Some(other) => return Err(format!("{name}={other}: expected otlp or none").into()),
        };
        match self.option("PROTOCOL") {
            _ if !wanted => Ok(None),
            Some((_, value)) if value.eq_ignore_ascii_case("grpc") => Ok(Some(Protocol::Grpc)),
            Some((name, value)) if !value.eq_ignore_ascii_case("http/protobuf") => {
                Err(format!("{name}={value}: expected grpc or http/protobuf").into())
            }
            _ => Ok(Some(Protocol::HttpBinary)),
        }
    }

    fn file(&self, option: &str) -> Result<Option<Vec<u8>>, Failure> {
        let read = |(name, path): (String, String)| std::fs::read(&path).map_err(|error| format!("{name}={path}: {error}"));
        Ok(self.option(option).map(read).transpose()?)
    }

    /// The client certificate and its key.
    fn identity(&self) -> Result<Option<[Vec<u8>; 2]>, Failure> {
        match (self.file("CLIENT_CERTIFICATE")?, self.file("CLIENT_KEY")?) {
            (Some(certificate), Some(key)) => Ok(Some([certificate, key])),
            (None, None) => Ok(None),
            _ => Err("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY must be set together".into()),
        }
    }

    fn secure<B: WithTonicConfig>(&self, builder: B) -> Result<B, Failure> {
        if self.option("ENDPOINT").is_none_or(|(_, endpoint)| endpoint.starts_with("http://")) {
            return Ok(builder);
        }
        let mut tls = match self.file("CERTIFICATE")? {
            Some(pem) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem)),
            None if self.option("INSECURE").is_some_and(|(_, value)| value.eq_ignore_ascii_case("true")) => return Ok(builder),
            None => ClientTlsConfig::new().with_native_roots(),
        };
        if let Some([certificate, key]) = self.identity()? {
            tls = tls.identity(Identity::from_pem(certificate, key));
        }
        Ok(builder.with_tls_config(tls))
    }

    fn client(&self) -> Result<Client, Failure> {
        if let Some((name, endpoint)) = self.option("ENDPOINT").filter(|(_, endpoint)| !endpoint.starts_with("http")) {
            return Err(format!("{name}={endpoint}: expected a URL that begins with http:// or https://").into());
        }
        let timeout = self.option("TIMEOUT").and_then(|(_, ms)| ms.parse().ok()).map_or(TIMEOUT_DEFAULT, Duration::from_millis);
        let roots = reqwest::Certificate::from_pem_bundle(&self.file("CERTIFICATE")?.unwrap_or_default())?;
        let mut builder = millrace_http_client::builder().timeout(timeout).tls_certs_merge(roots);
        if let Some(pems) = self.identity()? {
            builder = builder.identity(reqwest::Identity::from_pem(&pems.join(&b'\n'))?);
        }
        Ok(Client(builder.build()?))
    }
}

/// The SDK exports from plain threads, so each request runs on [`RUNTIME`].
#[derive(Debug)]
struct Client(reqwest::Client);

#[async_trait::async_trait]
impl HttpClient for Client {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (client, request) = (self.0.clone(), reqwest::Request::try_from(request)?);
        let send = async move {
            let mut received = client.execute(request).await?;
            // The first chunk has the collector's reason for a refusal; reading no more bounds memory.
            let mut response = Response::new(received.chunk().await?.unwrap_or_default());
            (*response.status_mut(), *response.headers_mut()) = (received.status(), received.headers().clone());
            Ok(response)
        };
        runtime()?.spawn(send).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn protocol(environment: &[(&str, &str)]) -> Result<Option<Protocol>, String> {
        let variable = |name: &str| environment.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        Signal { name: "TRACES", variable: &variable }.protocol().map_err(|error| error.to_string())
    }

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4318");

    #[test]
    fn a_signal_is_exported_only_when_asked_for() {
        assert_eq!(protocol(&[]), Ok(None));
        assert_eq!(protocol(&[("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT", ENDPOINT.1)]), Ok(None));
        assert_eq!(protocol(&[ENDPOINT]), Ok(Some(Protocol::HttpBinary)));
        assert_eq!(protocol(&[("OTEL_TRACES_EXPORTER", "console, OTLP")]), Ok(Some(Protocol::HttpBinary)));
        assert_eq!(protocol(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")]), Ok(None));
        assert_eq!(protocol(&[ENDPOINT, ("OTEL_SDK_DISABLED", "TRUE")]), Ok(None));
    }

    #[test]
    fn a_signals_own_protocol_wins_and_a_wrong_one_is_named() {
        let (all, own) = (("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"), ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "grpc"));
        assert_eq!(protocol(&[ENDPOINT, all, own]), Ok(Some(Protocol::Grpc)));
        assert_eq!(protocol(&[ENDPOINT, all]), Err("OTEL_EXPORTER_OTLP_PROTOCOL=http/json: expected grpc or http/protobuf".into()));
        assert_eq!(
            protocol(&[("OTEL_TRACES_EXPORTER", "zipkin")]),
            Err("OTEL_TRACES_EXPORTER=zipkin: expected otlp or none".into())
        );
    }
}
