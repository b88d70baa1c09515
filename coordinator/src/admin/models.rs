//! The served models in admin queries: listing them, and selecting one with `model`.

use std::sync::Arc;
use std::time::Instant;

use millrace_admin::Error;
use millrace_admin::models::{self, LastFallback, Model};
use millrace_cluster::cluster::Node;
use millrace_control::models::{Models, Offer, Served, Weights};
use millrace_types::message::{Adapter, Role};

use super::peers::PeerRequest;
use super::{Admin, health};
use crate::dispatch::Dispatcher;
use crate::models::ModelFiles;

impl Admin {
    pub(super) fn models(&self) -> &Models {
        &self.dispatcher.gateway().models
    }

    /// Each model with the fingerprint that new requests get (null while no node supplies it) and its usable nodes.
    pub(super) fn models_view(&self) -> Vec<Model> {
        let gateway = self.dispatcher.gateway();
        let view = |served: &Arc<Served>| {
            let bound = gateway.bind(served, None).ok();
            let nodes = gateway.usable_nodes(Instant::now(), served);
            let count = |role| nodes.iter().filter(|node| node.role == role).count();
            let fallbacks = served.fallbacks();
            let last = fallbacks
                .last
                .map(|(at, reason)| LastFallback { reason: reason.as_str().to_owned(), ago_ms: at.elapsed().as_millis() as u64 });
            Model {
                name: served.name().to_owned(),
                fingerprint: bound.as_ref().map(|bound| health::model(&bound.model).fingerprint),
                weights: match served.weights {
                    Weights::Local => models::Weights::Local,
                    Weights::Nodes => models::Weights::Nodes,
                },
                ready: !nodes.is_empty(),
                prefill: count(Role::Prefill),
                decode: count(Role::Decode),
                loaded_weights: self.weights_view(served),
                pools: bound.as_ref().map(super::roles::pools),
                route_fallbacks: fallbacks.counts.values().sum(),
                last_route_fallback: last,
                takes_images: self.files(served).is_ok_and(|files| matches!(files.checkpoint.vision(), Ok(Some(_)))),
                is_pooling: self.files(served).is_ok_and(|files| files.is_pooling()),
            }
        };
        self.models().iter().map(view).collect()
    }

    /// The name under which clients reach a node's model.
    pub(super) fn model_of<'a>(&'a self, node: &'a Node) -> &'a str {
        self.models().of_node(&node.model).map_or(&node.model.name, |served| served.name())
    }

    /// Whether a node passes a query's `model` filter.
    pub(super) fn is_of(&self, node: &Node, model: Option<&str>) -> bool {
        model.is_none_or(|model| self.model_of(node) == model)
    }

    /// The model that a query names, which it may omit when there is only one.
    pub(super) fn served(&self, name: Option<&str>) -> Result<&Arc<Served>, Error> {
        let (models, all) = (self.models(), self.models().names().join(", "));
        match name {
            Some(name) => {
                models.named(name).ok_or_else(|| Error::not_found(format!("model {name:?}; this coordinator serves {all}")))
            }
            None => models.default_model().ok_or_else(|| Error::usage(format!("choose a model with --model: {all}"))),
        }
    }

    pub(super) fn files(&self, served: &Served) -> Result<Arc<ModelFiles>, Error> {
        self.catalog.checkpoints.named(served.name()).ok_or_else(|| Error::not_found(format!("model {:?}", served.name())))
    }

    /// The model that a tenant means by `name`, and the LoRA adapter if the name is one's.
    pub(super) fn target(&self, tenant: &str, name: Option<&str>) -> Result<(Arc<Served>, Option<Adapter>), Error> {
        let other_name = name.filter(|name| self.models().named(name).is_none());
        match other_name.and_then(|name| self.dispatcher.gateway().adapter(tenant, name)) {
            Some(offered) => Ok((offered.served, Some(offered.adapter))),
            None => Ok((self.served(name)?.clone(), None)),
        }
    }

    /// Refuses a filter that names no served model.
    pub(super) fn check_filter(&self, model: Option<&str>) -> Result<(), Error> {
        model.map_or(Ok(()), |_| self.served(model).map(drop))
    }

    /// The dispatcher that a new request for this model would get.
    pub(super) fn bound(&self, name: Option<&str>) -> Result<Dispatcher, Error> {
        self.dispatcher.bind(self.served(name)?, None).map_err(Error::unavailable)
    }

    /// Whether each other coordinator would let a node join; `None` for one that does not answer.
    pub(crate) async fn others_accept(&self, offer: &Offer) -> Vec<Option<bool>> {
        let answers = self.ask_others(PeerRequest::AcceptsModel { offer: offer.clone() }.encode()).await;
        answers.into_iter().map(|(_, answer)| answer).collect()
    }
}
