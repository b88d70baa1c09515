//! The tenants of a simulated workload: their weights and SLOs, and which of their requests must meet one.

use anyhow::{Context, Result, ensure};
use clap::Args;
use millload::kind::class_and_kind;
use millload::plan::{Plan, Slo};
use millload::summary::About;
use millrace_cluster::cluster::TenantSetting;
use millrace_files::escape::shell;
use millrace_simulator::Setup;

use super::replay::Options;

#[derive(Args, Clone, Debug, Default, PartialEq)]
pub struct TenantArgs {
    /// Send each class of requests as the tenant of its name, as those of a mixed plan are. --tenant-weight and --tenant-slo imply it
    #[arg(long, help_heading = "Tenants")]
    pub class_tenants: bool,
    /// Send the tenants of a mixed plan as one, like a server without API keys
    #[arg(long, conflicts_with_all = ["class_tenants", "tenant_weight", "tenant_slo"], help_heading = "Tenants")]
    no_tenants: bool,
    /// The weight of such a tenant; may be repeated [default: 1]
    #[arg(long, value_name = "CLASS=WEIGHT", value_parser = weight, help_heading = "Tenants")]
    tenant_weight: Vec<(String, u32)>,
    /// The SLO of such a tenant, such as chat:ttft=1s,tpot=40ms; may be repeated [default: --slo]
    #[arg(long, value_name = "CLASS:SLO", value_parser = tenant_slo, help_heading = "Tenants")]
    tenant_slo: Vec<(String, Slo)>,
    /// Send this class of requests at the flex tier; may be repeated
    #[arg(long, value_name = "CLASS", help_heading = "Tenants")]
    flex: Vec<String>,
}

/// Sets of requests of which each must reach the required SLO attainment, so that a large tenant cannot hide a small one's misses.
pub struct Groups {
    /// The tenants, or one empty name for a workload without any.
    pub names: Vec<String>,
    /// By class: an index into `names`, or `None` for flex work, which has no SLO.
    by_class: Vec<Option<usize>>,
}

fn weight(text: &str) -> Result<(String, u32), String> {
    let parsed = text.rsplit_once('=').and_then(|(class, weight)| Some((class.to_owned(), weight.parse().ok()?)));
    let valid = parsed.filter(|(_, weight)| (1..=TenantSetting::WEIGHT_MAX).contains(weight));
    valid.ok_or_else(|| format!("expected CLASS=WEIGHT, with a weight from 1 to {}", TenantSetting::WEIGHT_MAX))
}

fn tenant_slo(text: &str) -> Result<(String, Slo), String> {
    let (class, slo) = text.split_once(':').ok_or("expected CLASS:SLO, such as chat:ttft=1s,tpot=40ms")?;
    let slo = Slo::parse(slo)?;
    if slo.e2e_ms.is_some() || slo.gap_ms.is_some() {
        return Err("a tenant's SLO has only ttft and tpot".into());
    }
    Ok((class.to_owned(), slo))
}

/// The name of each class of a plan, without its kind.
fn class_names(plan: &Plan) -> impl Iterator<Item = &str> {
    (0..plan.header.classes.len()).map(|class| class_and_kind(plan, class as u16).0)
}

impl TenantArgs {
    pub fn has_tenants(&self, plan: &Plan) -> bool {
        let has_settings = !self.tenant_weight.is_empty() || !self.tenant_slo.is_empty();
        self.class_tenants || has_settings || plan.header.millload_plan == millload::mix::VERSION && !self.no_tenants
    }

    pub const fn has_slo(&self) -> bool {
        !self.tenant_slo.is_empty()
    }

    /// Makes a tenant of each class, with its weight and its SLO.
    pub fn add_to(&self, plan: &Plan, setup: &mut Setup) -> Result<()> {
        for flex in &self.flex {
            ensure!(class_names(plan).any(|class| class == flex), "--flex: the workload has no class {flex:?}");
        }
        if !self.has_tenants(plan) {
            return Ok(());
        }

        setup.tenants = class_names(plan).map(|name| (name.to_owned(), 1)).collect();
        setup.tenants.dedup();
        for (class, weight) in &self.tenant_weight {
            let tenant = setup.tenants.iter_mut().find(|(name, _)| name == class);
            tenant.with_context(|| format!("--tenant-weight: the workload has no class {class:?}"))?.1 = *weight;
        }
        for (class, slo) in &self.tenant_slo {
            ensure!(setup.tenants.iter().any(|(name, _)| name == class), "--tenant-slo: the workload has no class {class:?}");
            for (setting, ms) in [(TenantSetting::SLO_TTFT_MS, slo.ttft_ms), (TenantSetting::SLO_TPOT_MS, slo.tpot_ms)] {
                setup.tenant_settings.extend(ms.map(|ms| (class.clone(), setting, (ms.ceil() as u64).max(1))));
            }
        }
        Ok(())
    }

    /// Makes a report judge each tenant by the SLO that the cluster has for it.
    pub fn judge(&self, plan: &Plan, mut about: About) -> About {
        for (name, class) in class_names(plan).zip(&mut about.classes) {
            if let Some((_, own)) = self.tenant_slo.iter().rfind(|(tenant, _)| tenant == name) {
                let default = about.slo;
                class.slo = Slo { ttft_ms: own.ttft_ms.or(default.ttft_ms), tpot_ms: own.tpot_ms.or(default.tpot_ms), ..default };
            }
        }
        about
    }

    /// Makes the clients of a replay send as these tenants.
    pub fn send_as(&self, plan: &Plan, options: Options) -> Options {
        Options { class_tenants: self.has_tenants(plan), flex_classes: self.flex.clone(), ..options }
    }

    pub fn groups(&self, plan: &Plan) -> Groups {
        let mut groups = Groups { names: Vec::new(), by_class: Vec::new() };
        for class in class_names(plan) {
            if self.flex.iter().any(|flex| flex == class) {
                groups.by_class.push(None);
                continue;
            }
            let name = if self.has_tenants(plan) { class } else { "" };
            if groups.names.iter().all(|known| known != name) {
                groups.names.push(name.to_owned());
            }
            groups.by_class.push(groups.names.iter().position(|known| known == name));
        }
        groups
    }

    /// The commands that give the tenants of a real cluster these weights and SLOs.
    pub fn commands(&self) -> Vec<String> {
        let weights =
            self.tenant_weight.iter().map(|(name, weight)| format!("millctl tenants set {} --weight {weight}", shell(name)));
        let slos = self.tenant_slo.iter().map(|(name, slo)| {
            let limits = [("ttft", slo.ttft_ms), ("tpot", slo.tpot_ms)];
            let limits = Vec::from_iter(limits.iter().filter_map(|(key, ms)| Some(format!("{key}={}ms", ms.as_ref()?.ceil()))));
            format!("millctl tenants set {} --slo {}", shell(name), limits.join(","))
        });
        weights.chain(slos).collect()
    }
}

impl Groups {
    pub fn of(&self, class: u16) -> Option<usize> {
        self.by_class[usize::from(class)]
    }

    /// How many of `classes` fall to each group.
    pub fn count(&self, classes: impl IntoIterator<Item = u16>) -> Vec<f64> {
        let mut counts = vec![0.0; self.names.len()];
        for group in classes.into_iter().filter_map(|class| self.of(class)) {
            counts[group] += 1.0;
        }
        counts
    }
}
