//! Tells a node that lacks its model which members have it, and lets one node at a time download it from the Hub.
//!
//! A claim is a lease in one coordinator's memory, and a node needs it from most coordinators. The log and its leader have no part
//! in it, so an election changes nothing. A lost claim costs only a second download.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::Node;
use millrace_types::message::{Hello, WeightsAnswer, WeightsQuery, WeightsSource};

use crate::gateway::Gateway;

/// A node renews its claim about once a second.
const LEASE: Duration = Duration::from_secs(20);
/// Sources in one answer.
const SOURCES_MAX: usize = 32;
/// A longer one is no id, and is left out.
const ORIGIN_BYTES_MAX: usize = 1024;

/// Who downloads each served model.
#[derive(Default)]
pub struct Downloads(BTreeMap<String, Claim>);

struct Claim {
    node: String,
    instance: u128,
    until: Instant,
}

impl Downloads {
    /// `None` if the model is not served here. Takes the state's lock. O(nodes).
    pub fn answer(&mut self, gateway: &Gateway, now: Instant, asker: &Hello, query: &WeightsQuery) -> Option<WeightsAnswer> {
        let models = &gateway.models;
        let served = models.named(&query.model).or_else(|| models.default_model())?;
        let mut answer = WeightsAnswer {
            model: served.name().into(),
            downloader: self.downloader(now, served.name(), asker, query.claims),
            ..WeightsAnswer::default()
        };
        if let Ok(bound) = gateway.bind(served, None) {
            answer.digests = Some((bound.model.weights, bound.model.tokenizer));
            answer.sources = sources(&bound, asker, &query.zone);
        }
        Some(answer)
    }

    /// The other node that has the claim. A node that restarts finds its own claim again.
    fn downloader(&mut self, now: Instant, model: &str, asker: &Hello, claims: bool) -> Option<String> {
        match self.0.get(model).filter(|claim| now < claim.until) {
            Some(claim) if claim.node != asker.name => return Some(claim.node.clone()),
            _ if claims => {
                self.0.insert(model.into(), Claim { node: asker.name.clone(), instance: asker.instance, until: now + LEASE });
            }
            Some(claim) if claim.instance == asker.instance => drop(self.0.remove(model)),
            _ => {}
        }
        None
    }
}

/// Each asker gets them in another order, which spreads the load. Those of its `zone` come first.
fn sources(bound: &Gateway, asker: &Hello, zone: &str) -> Vec<WeightsSource> {
    let cluster = bound.cluster.read();
    let members: Vec<&Node> = bound.pool(&cluster).filter(|node| node.name != asker.name).collect();
    let mut sources = Vec::new();
    bound.nodes.each_details(&members, |node, details| {
        if let Some(origin) = details.offers_model.as_ref().filter(|origin| origin.len() <= ORIGIN_BYTES_MAX) {
            let mut source = WeightsSource::new(node.name.clone(), node.epoch, node.role, node.address.clone());
            source.origin.clone_from(origin);
            source.is_far = details.zone != zone;
            sources.push(source);
        }
    });
    let first = asker.instance % sources.len().max(1) as u128;
    sources.rotate_left(first as usize);
    sources.sort_by_key(|source| source.is_far);
    sources.truncate(SOURCES_MAX);
    sources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_lasts_until_it_is_given_up_or_not_renewed() {
        let (mut downloads, start) = (Downloads::default(), Instant::now());
        let mut ask = |seconds, (name, instance): (&str, u128), claims| {
            let hello = Hello::for_weights("c".into(), name.into(), instance);
            downloads.downloader(start + Duration::from_secs(seconds), "m", &hello, claims).unwrap_or_default()
        };
        let (a, b, restarted_b) = (("a", 1), ("b", 2), ("b", 3));
        assert_eq!([ask(0, b, false), ask(0, a, true), ask(1, b, true), ask(2, b, false)], ["", "", "a", "a"]);
        assert_eq!([ask(15, a, true), ask(34, b, true), ask(35, b, true), ask(36, a, true)], ["", "a", "", "b"]);
        assert_eq!([ask(37, restarted_b, false), ask(37, a, true), ask(38, restarted_b, true)], ["", "b", ""]);
        assert_eq!([ask(39, restarted_b, false), ask(39, a, true), ask(39, b, false)], ["", "", "a"]);
    }
}
