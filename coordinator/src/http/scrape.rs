//! Who sees which series of `/metrics` on the API port. The health port is not public, and shows everything.

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use millrace_api::auth::API_KEY_PREFIX;
use millrace_api::probes::metrics_response;

use super::Gateway;
use super::error::ApiError;
use super::front::HEADER;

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

/// Totals are left out of the partial views too: a total less one's own usage is the usage of the others.
#[derive(Debug, PartialEq, Eq)]
enum View {
    All,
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
        let mut keys = ["authorization", "x-api-key"].into_iter().filter_map(|name| headers.get(name)).peekable();
        if keys.peek().is_none() {
            return match self.last_known_caller(headers) {
                Ok(_) => Ok(View::All),
                // Endpoint pickers send no key, and ask each gateway itself, never the proxy.
                Err(_) if !headers.contains_key(HEADER) => Ok(View::Load),
                Err(error) => Err(error),
            };
        }
        let (caller, is_open) = (self.last_known_caller(headers)?, self.last_known_caller(&HeaderMap::new()).is_ok());
        let names_tenant = keys.any(|key| key.to_str().is_ok_and(|key| key.contains(API_KEY_PREFIX)));
        Ok(if is_open && !names_tenant { View::All } else { View::Tenant(caller.id.name) })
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
        match self {
            Self::Tenant(name) if family.starts_with(TENANT_FAMILIES) => {
                described.is_some() || ['{', ','].iter().any(|before| line.contains(&format!("{before}tenant=\"{name}\"")))
            }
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
    }
}
