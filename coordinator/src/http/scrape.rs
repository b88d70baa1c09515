//! Who sees which series of `/metrics` on the API port. The health port is not public, and shows everything.

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use millrace_api::auth::has_tenants;
use millrace_api::probes::metrics_response;
use millrace_control::types::DEFAULT_TENANT;

use super::Gateway;
use super::error::ApiError;
use millrace_api::front::HEADER;

/// What an endpoint picker reads: the load of each model's pools at this moment, which counts nobody's usage.
const LOAD_GAUGES: [&str; 6] = [
    "vllm:num_requests_waiting",
    "vllm:num_requests_running",
    "vllm:kv_cache_usage_perc",
    "vllm:gpu_cache_usage_perc",
    "vllm:cache_config_info",
    "vllm:lora_requests_info",
];
const TENANT_FAMILIES: &str = "millrace_tenant_";
const NOTICE: &str = "# Other series need an admin key (--admin-key-file), or the --health port.\n";

/// Where keys are required, totals are left out of the partial views too: a total less one's own usage is the usage of the others.
#[derive(Debug, PartialEq, Eq)]
enum View {
    All,
    /// All but the series of other tenants than the default one, in a cluster that has tenants and requires no key.
    Keyless,
    /// The load gauges and this tenant's series.
    Tenant(String),
    Load,
}

pub(super) async fn metrics(State(gateway): State<Gateway>, headers: HeaderMap) -> Result<Response, ApiError> {
    let view = gateway.view(&headers)?;
    Ok(metrics_response(gateway.metrics.text_with_vllm().map(|text| view.of(text))))
}

impl Gateway {
    fn view(&self, headers: &HeaderMap) -> Result<View, ApiError> {
        if self.has_admin_key(headers) {
            return Ok(View::All);
        }
        let has_key = ["authorization", "x-api-key"].into_iter().any(|name| headers.contains_key(name));
        let caller = match self.last_known_caller(headers) {
            Ok(caller) => caller,
            // Endpoint pickers send no key, and ask each gateway itself, never the proxy.
            Err(_) if !has_key && !headers.contains_key(HEADER) => return Ok(View::Load),
            Err(error) => return Err(error),
        };

        if caller.api_key.is_some() {
            return Ok(View::Tenant(caller.id.name));
        }
        Ok(if has_tenants(self.app.cluster.read().policy()) { View::Keyless } else { View::All })
    }
}

impl View {
    /// Its part of a text in Prometheus' format.
    fn of(&self, text: String) -> String {
        if *self == Self::All {
            return text;
        }
        [NOTICE].into_iter().chain(text.split_inclusive('\n').filter(|line| self.shows(line))).collect()
    }

    fn shows(&self, line: &str) -> bool {
        let described = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE "));
        let family = described.unwrap_or(line).split(['{', ' ']).next().unwrap_or_default();
        let has_label = |start: &str| ['{', ','].iter().any(|before| line.contains(&format!("{before}{start}")));
        let is_of = |name: &str| has_label(&format!("tenant=\"{name}\""));
        match self {
            Self::Keyless => !has_label("tenant=") || is_of(DEFAULT_TENANT),
            Self::Tenant(name) if family.starts_with(TENANT_FAMILIES) => described.is_some() || is_of(name),
            _ => LOAD_GAUGES.contains(&family),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "# TYPE millrace_tenant_tokens_total counter\nmillrace_tenant_tokens_total{kind=\"input\",tenant=\"a\"} 1\n";
    const OTHERS: &str = "millrace_tenant_tokens_total{tenant=\"ab\"} 2\nmillrace_tenant_tokens_total{tenant=\"(other)\"} 3\n\
                          # TYPE millrace_tokens_total counter\nmillrace_tokens_total 6\nvllm:prompt_tokens_total{engine=\"0\"} 6\n";
    const LOAD: &str = "# HELP vllm:num_requests_waiting Waiting\nvllm:num_requests_waiting{model_name=\"m\"} 0\n";

    #[test]
    fn a_partial_view_has_no_usage_of_others_and_no_total() {
        let text = || [OWN, OTHERS, LOAD].concat();
        assert_eq!(View::All.of(text()), text());
        assert_eq!(View::Tenant("a".into()).of(text()), [NOTICE, OWN, LOAD].concat());
        assert_eq!(View::Load.of(text()), [NOTICE, LOAD].concat());
        let keyless = View::Keyless.of(text());
        assert!(!keyless.contains("tenant=") && keyless.contains("millrace_tokens_total 6"), "{keyless}");
    }
}
