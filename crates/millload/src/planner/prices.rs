//! `--prices`: what GPUs, host memory and storage cost, and from that what a cluster costs for each hour.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use millrace_options::PriceList;
use millrace_simulator::{Pool, Setup};
use serde::Serialize;
use serde_json::{Value, json};

/// In any one currency.
#[derive(Clone, Debug, Serialize)]
pub struct Prices {
    /// Of every GPU that has no price of its own.
    gpu_hour: Option<f64>,
    /// By the GPU's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    gpu_hour_by_device: BTreeMap<String, f64>,
    host_byte_hour: f64,
    disk_byte_hour: Option<f64>,
    shared_byte_hour: Option<f64>,
}

/// What a cluster costs.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Cost {
    pub per_hour: f64,
    gpus_per_hour: f64,
    host_memory_per_hour: f64,
    disks_per_hour: f64,
    shared_storage_per_hour: f64,
}

impl Prices {
    /// Reads a [`PriceList`] that has the prices of GPUs and of host memory. An entry `gpu.NAME` prices one kind of GPU.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (by_device, others): (Vec<&str>, Vec<&str>) = text.split(',').map(str::trim).partition(|part| part.starts_with("gpu."));
        let mut gpu_hour_by_device = BTreeMap::new();
        for part in by_device {
            let (name, price) = part["gpu.".len()..].split_once('=').ok_or_else(|| format!("{part:?}: expected gpu.NAME=PRICE"))?;
            let list: PriceList = format!("gpu={price}").parse()?;
            if gpu_hour_by_device.insert(name.trim().to_owned(), list.gpu_hour.unwrap_or_default()).is_some() {
                return Err(format!("gpu.{name} has two prices"));
            }
        }

        let list = if others.is_empty() { PriceList::default() } else { others.join(",").parse()? };
        let PriceList { gpu_hour, host_byte_hour: host, disk_byte_hour: disk, shared_byte_hour: shared, .. } = list;
        if gpu_hour.is_none() && gpu_hour_by_device.is_empty() {
            return Err("no price for gpu; add one such as gpu=2.5/hour".into());
        }
        Ok(Self {
            gpu_hour,
            gpu_hour_by_device,
            host_byte_hour: host
                .ok_or("no price for host; add one such as host=3/GiB/month, or host=0 if the GPU's includes it")?,
            disk_byte_hour: disk,
            shared_byte_hour: shared,
        })
    }

    /// Refuses prices that lack a GPU or a tier which the layouts may have, or that name another GPU.
    pub fn check(&self, base: &Setup, searches_disk: bool) -> Result<()> {
        let names: Vec<&str> = base.kinds().map(|device| device.name.as_str()).collect();
        for name in self.gpu_hour_by_device.keys() {
            ensure!(names.contains(&name.as_str()), "--prices names gpu.{name}, but the GPUs are {}", names.join(", "));
        }
        for name in names {
            let has_price = self.gpu_hour.is_some() || self.gpu_hour_by_device.contains_key(name);
            ensure!(has_price, "--prices has no price for {name}; add one such as gpu.{name}=2.5/hour");
        }

        let needs_disk = searches_disk || base.disk_bytes > 0;
        ensure!(
            !needs_disk || self.disk_byte_hour.is_some(),
            "--prices has no price for disk; add one such as disk=80/TB/month, or give --kv-disk-size 0"
        );
        ensure!(
            base.shared_bytes == 0 || self.shared_byte_hour.is_some(),
            "--prices has no price for shared, which --kv-shared-size needs; add one such as shared=150/TB/month"
        );
        Ok(())
    }

    /// An hour of all GPUs of `pool`, which [`Self::check`] has found a price for.
    pub fn gpus_per_hour(&self, setup: &Setup, pool: &Pool) -> f64 {
        let own = self.gpu_hour_by_device.get(&setup.device_of(pool).name).copied();
        own.or(self.gpu_hour).unwrap_or(f64::NAN) * f64::from(pool.devices())
    }

    /// Only the memory and storage for KV count.
    pub fn cost(&self, setup: &Setup) -> Cost {
        let mut host_bytes = 0.0;
        let mut disk_bytes = 0.0;
        for pool in [setup.prefill, setup.decode] {
            host_bytes += f64::from(pool.nodes()) * setup.pool_bytes(&pool).unwrap_or_default().host as f64;
            disk_bytes += f64::from(pool.nodes()) * setup.disk_bytes as f64;
        }
        let gpus_per_hour = self.gpus_per_hour(setup, &setup.prefill) + self.gpus_per_hour(setup, &setup.decode);
        let host_memory_per_hour = self.host_byte_hour * host_bytes;
        let disks_per_hour = self.disk_byte_hour.unwrap_or(0.0) * disk_bytes;
        let shared_storage_per_hour = self.shared_byte_hour.unwrap_or(0.0) * setup.shared_bytes as f64;
        let per_hour = gpus_per_hour + host_memory_per_hour + disks_per_hour + shared_storage_per_hour;
        Cost { per_hour, gpus_per_hour, host_memory_per_hour, disks_per_hour, shared_storage_per_hour }
    }
}

impl Cost {
    /// The cost of a million tokens, if the cluster serves so many a second.
    pub fn per_million(&self, tokens_per_s: f64) -> f64 {
        self.per_hour / 3600.0 / tokens_per_s * 1e6
    }

    /// The cost, its parts, and the cost of tokens at these rates. Prompt tokens count whether they were cached or not.
    pub fn json(&self, prompt_tokens_per_s: f64, output_tokens_per_s: f64) -> Value {
        let mut cost = json!(self);
        cost["per_million_output_tokens"] = json!(self.per_million(output_tokens_per_s));
        cost["per_million_tokens"] = json!(self.per_million(prompt_tokens_per_s + output_tokens_per_s));
        cost
    }

    /// The cost and its parts, in a sentence.
    pub fn text(&self) -> String {
        let parts = [
            ("GPUs", self.gpus_per_hour),
            ("host memory", self.host_memory_per_hour),
            ("disks", self.disks_per_hour),
            ("shared storage", self.shared_storage_per_hour),
        ];
        let paid = parts.into_iter().filter(|(_, cost)| *cost > 0.0);
        let parts: Vec<String> = paid.map(|(name, cost)| format!("{} for {name}", money(cost))).collect();
        if parts.len() < 2 {
            return format!("An hour costs {}.", money(self.per_hour));
        }
        format!("An hour costs {}: {}.", money(self.per_hour), parts.join(", "))
    }
}

/// With two decimals, or as many as three significant digits need.
pub fn money(amount: f64) -> String {
    if !amount.is_finite() {
        return "–".into();
    }
    let decimals = (2.0 - amount.log10().floor()).clamp(2.0, 9.0) as usize;
    format!("{amount:.decimals$}")
}
