//! What the cache saves, why it misses, what another size would hit, and what to do about it.

use serde::{Deserialize, Serialize};

use crate::Ordered;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportQuery {
    pub model: Option<String>,
    /// The report then has no forecast, which is of all tenants.
    pub tenant: Option<String>,
    /// Only so many of the last milliseconds.
    pub period_ms: Option<u64>,
    pub prices: Prices,
}

/// In any one currency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prices {
    pub gpu_hour: Option<f64>,
    pub memory_gib_month: Option<f64>,
    pub disk_gib_month: Option<f64>,
    /// Without it, shared storage has the disks' price.
    pub shared_gib_month: Option<f64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheReport {
    /// The gateways that did not answer.
    pub missing: Vec<String>,
    /// The gateways that started within the period.
    pub restarted: Vec<String>,
    pub period_ms: u64,
    pub models: Vec<ModelReport>,
    pub tenants: Vec<TenantReport>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelReport {
    #[serde(flatten)]
    pub totals: Totals,
    /// Absent from the report of one tenant, as the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub curve: Option<Vec<CurvePoint>>,
    /// The hit rate of a cache without a limit; null without a forecast.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub hit_rate_max: Option<Option<f64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<Warning>>,
    pub advice: Vec<Advice>,
    /// `None` without a GPU's price.
    pub money: Option<Money>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantReport {
    #[serde(flatten)]
    pub totals: Totals,
    pub tenant: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Totals {
    pub model: String,
    pub requests: u64,
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub hit_rate: Option<f64>,
    pub saved_prefill_us: u64,
    pub tiers: Ordered<TierHits>,
    /// By cause.
    pub missed_tokens: Ordered<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierHits {
    pub cached_tokens: u64,
    pub saved_prefill_us: u64,
}

/// The predicted hit rate at `factor` times the present size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CurvePoint {
    pub factor: f64,
    pub bytes: u64,
    pub tokens: u64,
    #[serde(deserialize_with = "crate::fields::float")]
    pub hit_rate: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Warning {
    pub kind: String,
    pub text: String,
}

/// The price of the prefill that the cache has saved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Money {
    #[serde(deserialize_with = "crate::fields::float")]
    pub saved: f64,
    #[serde(deserialize_with = "crate::fields::float")]
    pub saved_per_month: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Advice {
    #[serde(flatten)]
    pub action: Action,
    pub text: String,
    /// The hit rate that it adds, from 0 to 1.
    #[serde(deserialize_with = "crate::fields::float")]
    pub gain: f64,
    pub saved_prefill_us: Option<u64>,
    pub saving_per_month: Option<f64>,
    pub cost_per_month: Option<f64>,
    pub net_saving_per_month: Option<f64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Action {
    KeepPrefix { part: String, tenant: Option<String> },
    Grow { tier: String, bytes: u64, added_bytes: u64 },
    SpeedUpReads { nodes: Vec<String>, needed_bytes_per_s: Option<u64> },
    SpeedUpWrites { nodes: Vec<String> },
    MendStorage { nodes: Vec<String> },
    AddSharedStorage { nodes: Vec<String> },
}
