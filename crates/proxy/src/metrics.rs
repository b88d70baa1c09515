//! All metrics of the failover proxy.

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry, TextEncoder};

use crate::Gateway;

pub(crate) struct Metrics {
    registry: Registry,
    pub(crate) responses: IntCounterVec,
    pub(crate) gateway_errors: IntCounter,
    pub(crate) streams_resumed: IntCounter,
    pub(crate) streams_failed: IntCounter,
    gateways: IntGauge,
    gateways_ready: IntGauge,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let registry = Registry::new();
        let counter = |name: &str, help: &str| register(&registry, IntCounter::new(name, help));
        let gauge = |name: &str, help: &str| register(&registry, IntGauge::new(name, help));
        let responses = Opts::new("millrace_proxy_responses_total", "Responses to proxied requests, by HTTP status");
        Self {
            responses: register(&registry, IntCounterVec::new(responses, &["status"])),
            gateway_errors: counter("millrace_proxy_gateway_errors_total", "Attempts that got no response from a gateway"),
            streams_resumed: counter("millrace_proxy_streams_resumed_total", "Streams resumed after their gateway failed"),
            streams_failed: counter("millrace_proxy_streams_failed_total", "Streams that could not be resumed"),
            gateways: gauge("millrace_proxy_gateways", "Known gateways"),
            gateways_ready: gauge("millrace_proxy_gateways_ready", "Ready gateways that get new requests"),
            registry,
        }
    }

    pub(crate) fn text(&self, gateways: &[Gateway]) -> Result<String, String> {
        TextEncoder::new().encode_to_string(&self.gather(gateways)).map_err(|error| error.to_string())
    }

    pub(crate) fn gather(&self, gateways: &[Gateway]) -> Vec<MetricFamily> {
        self.gateways.set(gateways.len() as i64);
        self.gateways_ready.set(gateways.iter().filter(|gateway| gateway.ready).count() as i64);
        self.registry.gather()
    }
}

fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
    let metric = metric.expect("the name is valid");
    registry.register(Box::new(metric.clone())).expect("the name is unique");
    metric
}
