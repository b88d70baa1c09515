//! A cache report's advice as actions and as sentences, and in money if the operator has given prices.

use bytesize::ByteSize;
use millrace_admin::Error;
use millrace_admin::report::{self, Advice, Money, Prices};
use millrace_control::history::{Action, ChangeCount, Fault, Part, Place, Remedy, Tally};

use crate::journal::cache::miss::{Name, part_name, place_of_change};

/// The month of `--prices`.
const MONTH_MS: f64 = 730.0 * 3_600_000.0;
const HOUR_US: f64 = 3.6e9;
const GIB: f64 = (1u64 << 30) as f64;
/// The names in one sentence.
const NAMES_MAX: usize = 4;

pub(super) fn check_prices(prices: &Prices) -> Result<(), Error> {
    let mut all = [prices.gpu_hour, prices.memory_gib_month, prices.disk_gib_month, prices.shared_gib_month].into_iter().flatten();
    if all.all(|price| price >= 0.0) { Ok(()) } else { Err(Error::usage("a price cannot be negative")) }
}

/// What is needed to word and to price one model's advice.
pub(super) struct Advisor<'a> {
    pub totals: &'a Tally,
    pub period_ms: u64,
    pub prices: Prices,
    pub gpus_per_node: f64,
    /// The names of those nodes.
    pub full_file_systems: Vec<String>,
    pub name: Name<'a>,
}

impl Advisor<'_> {
    /// The price of the prefill that the cache has saved.
    pub fn money(&self) -> Option<Money> {
        let saved_us: u64 = self.totals.saved_prefill_us().map(|(_, us)| us).sum();
        let saved = self.price_of(saved_us as f64)?;
        Some(Money { saved, saved_per_month: self.per_month(saved) })
    }

    pub fn advice(&self, actions: &[Action]) -> Vec<Advice> {
        let mut advice = Vec::from_iter(actions.iter().map(|action| self.priced(action)));
        rank(&mut advice);
        advice
    }

    fn priced(&self, Action { remedy, gain, .. }: &Action) -> Advice {
        let saved_us = self.totals.token_us().map(|token_us| token_us * gain * self.totals.prompt_tokens as f64);
        let saving = saved_us.and_then(|us| self.price_of(us)).map(|saved| self.per_month(saved));
        let cost = self.cost_per_month(remedy);
        Advice {
            action: self.action(remedy),
            text: self.sentence(remedy),
            gain: *gain,
            saved_prefill_us: saved_us.map(|us| us as u64),
            saving_per_month: saving,
            cost_per_month: cost,
            net_saving_per_month: saving.zip(cost).map(|(saving, cost)| saving - cost),
        }
    }

    fn action(&self, remedy: &Remedy) -> report::Action {
        let nodes = |faults: &[Fault]| distinct(faults.iter().map(|fault| (self.name)(fault.node)));
        match remedy {
            Remedy::KeepPrefix { tenant, change } => {
                report::Action::KeepPrefix { part: change.part.as_str().into(), tenant: tenant.clone() }
            }
            Remedy::Grow { place, bytes, added_bytes } => {
                report::Action::Grow { tier: place.as_str().into(), bytes: *bytes, added_bytes: *added_bytes }
            }
            Remedy::SpeedUpReads { faults, needed_bytes_per_s } => {
                report::Action::SpeedUpReads { nodes: nodes(faults), needed_bytes_per_s: *needed_bytes_per_s }
            }
            Remedy::MendStorage { faults } => report::Action::MendStorage { nodes: nodes(faults) },
            Remedy::SpeedUpWrites { faults } => report::Action::SpeedUpWrites { nodes: nodes(faults) },
            Remedy::SurviveNodes { faults } => report::Action::AddSharedStorage { nodes: nodes(faults) },
        }
    }

    fn sentence(&self, remedy: &Remedy) -> String {
        let nodes = |faults: &[Fault]| listed(&distinct(faults.iter().map(|fault| (self.name)(fault.node))));
        match remedy {
            Remedy::KeepPrefix { tenant: Some(tenant), change } => format!("Tenant {tenant}: {}", change_sentence(change)),
            Remedy::KeepPrefix { change, .. } => change_sentence(change),
            Remedy::Grow { place, bytes, added_bytes } => self.growth_sentence(*place, *bytes, *added_bytes),
            Remedy::SpeedUpReads { faults, needed_bytes_per_s } => {
                let measured =
                    faults.first().map(|fault| format!(" It reads {}.", rate(fault.read_bytes_per_s))).unwrap_or_default();
                let needed = needed_bytes_per_s.map(|needed| format!(" From {} on, reading beats computing.", rate(needed)));
                format!("Speed up {}, or raise --kv-read-rate.{measured}{}", self.tiers_of(faults), needed.unwrap_or_default())
            }
            Remedy::MendStorage { faults } => {
                format!("Repair {}, or replace the drive. `millctl doctor` names the fault.", self.tiers_of(faults))
            }
            Remedy::SpeedUpWrites { faults } => {
                format!("Speed up the writes of {}: blocks leave memory before they are stored.", nodes(faults))
            }
            Remedy::SurviveNodes { faults } => {
                format!(
                    "Add shared storage (--kv-shared), so that histories outlive a node. They were lost with {}.",
                    nodes(faults)
                )
            }
        }
    }

    fn tiers_of(&self, faults: &[Fault]) -> String {
        let is_shared = |fault: &&Fault| fault.place == Some(Place::Shared);
        let disks = distinct(faults.iter().filter(|fault| !is_shared(fault)).map(|fault| (self.name)(fault.node)));
        match (faults.iter().any(|fault| is_shared(&fault)), disks.is_empty()) {
            (true, true) => "shared storage".to_owned(),
            (true, false) => format!("shared storage and the disk tier of {}", listed(&disks)),
            (false, _) => format!("the disk tier of {}", listed(&disks)),
        }
    }

    fn growth_sentence(&self, place: Place, bytes: u64, added_bytes: u64) -> String {
        let (size, added) = (ByteSize(bytes), ByteSize(added_bytes));
        match place {
            Place::Memory => {
                let flags = "--kv-cache-size, or --kv-host-size on a GPU";
                format!("Raise each node's KV pool to {size} ({flags}). That adds {added} of memory.")
            }
            _ if !self.full_file_systems.is_empty() => {
                let nodes = listed(&self.full_file_systems);
                format!(
                    "Make room for {size} on the file system of {nodes}, and let the tier's size allow that. That adds {added}."
                )
            }
            Place::Disk => format!("Give each node a disk tier of {size} (--kv-disk-size). That adds {added}."),
            _ => format!("Raise --kv-shared-size to {size}. That adds {added}."),
        }
    }

    /// `None` for an action whose cost the prices do not give.
    fn cost_per_month(&self, remedy: &Remedy) -> Option<f64> {
        match remedy {
            Remedy::KeepPrefix { .. } => self.prices.gpu_hour.map(|_| 0.0),
            Remedy::Grow { place: Place::Memory, added_bytes, .. } => {
                Some(self.prices.memory_gib_month? * *added_bytes as f64 / GIB)
            }
            Remedy::Grow { place: Place::Shared, added_bytes, .. } => {
                Some(self.prices.shared_gib_month.or(self.prices.disk_gib_month)? * *added_bytes as f64 / GIB)
            }
            Remedy::Grow { added_bytes, .. } => Some(self.prices.disk_gib_month? * *added_bytes as f64 / GIB),
            _ => None,
        }
    }

    /// The price of so much of a node's time.
    fn price_of(&self, node_us: f64) -> Option<f64> {
        Some(self.prices.gpu_hour? * self.gpus_per_node * node_us / HOUR_US)
    }

    fn per_month(&self, in_period: f64) -> f64 {
        in_period * MONTH_MS / self.period_ms.max(1) as f64
    }
}

/// Sorts actions by their net saving. Those without one keep their order, between those that pay and those that do not.
fn rank(advice: &mut [Advice]) {
    let net = |advice: &Advice| advice.net_saving_per_month.unwrap_or(0.0);
    advice.sort_by(|a, b| net(b).total_cmp(&net(a)));
    // The second way to grow has the same gain as the first.
    if let Some(other) = advice.iter_mut().filter(|advice| matches!(advice.action, report::Action::Grow { .. })).nth(1)
        && let Some((initial, rest)) = other.text.split_at_checked(1)
    {
        other.text = format!("Or {}{rest}", initial.to_lowercase());
    }
}

fn change_sentence(change: &ChangeCount) -> String {
    let ChangeCount { requests, same_tokens, .. } = change;
    let place = place_of_change(*same_tokens);
    match change.part {
        Part::Tools if change.is_reordered => format!("Send the tools in one fixed order. It differed in {requests} requests."),
        Part::Tools => format!("Keep the tools the same between requests. They changed in {requests} requests."),
        Part::Settings => {
            format!("Keep the chat template's settings the same in a conversation. They changed in {requests} requests.")
        }
        Part::Tokens if change.is_chat => {
            format!("Have the chat template keep earlier turns as they were, with their reasoning. It rewrote {requests} prompts.")
        }
        Part::Message(_) => format!(
            "Move what changes in a message, such as a time or an id, to the end of the prompt, and do not edit or drop earlier \
             messages. A message changed in {requests} requests; the earliest change is {place}."
        ),
        part => format!(
            "Move what changes in {}, such as a time or an id, to the end of the prompt. It changed in {requests} requests; the \
             earliest change is {place}.",
            part_name(part)
        ),
    }
}

fn rate(bytes_per_s: u64) -> String {
    format!("{}/s", ByteSize(bytes_per_s).display().si())
}

fn distinct(names: impl Iterator<Item = String>) -> Vec<String> {
    let mut distinct = Vec::new();
    for name in names {
        if !distinct.contains(&name) {
            distinct.push(name);
        }
    }
    distinct
}

pub(super) fn listed(names: &[String]) -> String {
    match names {
        [] => "the nodes".to_owned(),
        [only] => only.clone(),
        [first @ .., last] if names.len() <= NAMES_MAX => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", names[..NAMES_MAX].join(", "), names.len() - NAMES_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prices_rank_the_advice_by_net_saving() {
        let ranked = |nets: [Option<f64>; 3]| {
            let grow = report::Action::Grow { tier: "disk".into(), bytes: 2, added_bytes: 1 };
            let mend = report::Action::MendStorage { nodes: Vec::new() };
            let actions = [(grow.clone(), "Give"), (grow, "Raise"), (mend, "Repair")].into_iter().zip(nets);
            let mut advice = Vec::from_iter(actions.map(|((action, text), net)| Advice {
                action,
                text: text.into(),
                gain: 0.1,
                saved_prefill_us: None,
                saving_per_month: None,
                cost_per_month: None,
                net_saving_per_month: net,
            }));
            rank(&mut advice);
            Vec::from_iter(advice.into_iter().map(|advice| advice.text))
        };
        assert_eq!(ranked([None; 3]), ["Give", "Or raise", "Repair"]);
        assert_eq!(ranked([Some(-158.0), Some(-17.0), None]), ["Repair", "Raise", "Or give"]);
        assert_eq!(ranked([Some(5.0), Some(9.0), None]), ["Raise", "Or give", "Repair"]);
    }
}
