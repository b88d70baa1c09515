//! The weights that each model's nodes have loaded, and the operator's switch between them.

use std::sync::Arc;

use data_encoding::HEXLOWER;
use millrace_admin::Error;
use millrace_admin::models::{LoadedWeights, Switched, WeightsState};
use millrace_control::models::Served;
use millrace_control::models::choice::Loaded;

use super::{Admin, health};

/// The fewest digits that name a fingerprint.
const DIGITS_MIN: usize = 4;

impl Admin {
    /// The serving weights of a model and those that stand by.
    pub(super) fn weights_view(&self, served: &Arc<Served>) -> Vec<LoadedWeights> {
        let gateway = self.dispatcher.gateway();
        let serving = gateway.bind(served, None).ok().map(|bound| bound.fingerprint());
        // The caller may hold the lock.
        let cluster = self.proposer.cluster.read_recursive();
        let loaded = gateway.loaded_weights(&cluster, served);
        let has_alternative = loaded.len() > 1 || gateway.weights_choice(&cluster, served).is_some();
        let cause = gateway.serving_weights(&cluster, served).filter(|_| has_alternative).map(|(_, cause)| cause.as_str());
        let ordered = gateway.ordered_weights(&cluster, served);

        let view = |loaded: &Loaded| {
            let is_serving = serving == Some(loaded.model.fingerprint());
            let awaited_role = gateway.awaited_role(&cluster, served, loaded.model.weights).map(|role| role.as_str());
            LoadedWeights {
                model: served.name().to_owned(),
                fingerprint: health::model(&loaded.model).fingerprint,
                nodes: loaded.nodes.clone(),
                state: if is_serving { WeightsState::Serving } else { WeightsState::Standby },
                cause: cause.filter(|_| is_serving).map(str::to_owned),
                ordered: ordered == Some(loaded.model.weights),
                awaited_role: awaited_role.map(str::to_owned),
            }
        };
        loaded.iter().map(view).collect()
    }

    pub(super) async fn switch_weights(&self, model: Option<&str>, to: &str) -> Result<Switched, Error> {
        self.check_filter(model)?;
        self.freshen().await?;
        let (served, loaded) = self.find_weights(model, to)?;
        if loaded.up.is_empty() {
            return Err(Error::conflict(format!(
                "all nodes with these weights are cordoned or draining: {}",
                loaded.nodes.join(", ")
            )));
        }

        let previous = self.dispatcher.gateway().bind(served, None).ok().map(|bound| health::model(&bound.model).fingerprint);
        let entry = served.switch_to(loaded.model.weights);
        self.change_everywhere(&entry).await?;
        Ok(Switched {
            model: served.name().to_owned(),
            fingerprint: health::model(&loaded.model).fingerprint,
            previous,
            nodes: loaded.up,
        })
    }

    fn find_weights(&self, model: Option<&str>, to: &str) -> Result<(&Arc<Served>, Loaded), Error> {
        let cluster = self.proposer.cluster.read();
        let named = model.and_then(|name| self.models().named(name));
        let mut found = Vec::new();
        for served in self.models().iter().filter(|served| named.is_none_or(|named| Arc::ptr_eq(named, served))) {
            for loaded in self.dispatcher.gateway().loaded_weights(&cluster, served) {
                let has_digits = to.len() >= DIGITS_MIN && HEXLOWER.encode(&loaded.model.fingerprint().0).starts_with(to);
                if has_digits || loaded.nodes.iter().any(|node| node == to) {
                    found.push((served, loaded));
                }
            }
        }

        if found.len() > 1 {
            return Err(Error::usage(format!("{to:?} names several weights; give a node's name, more digits or --model")));
        }
        found.pop().ok_or_else(|| {
            Error::not_found(format!("no live node has the name or fingerprint {to:?}; `millctl cluster status` lists them"))
        })
    }
}
