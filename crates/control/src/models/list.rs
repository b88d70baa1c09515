//! The models of a coordinator, which come and go while requests run.
//!
//! Every placement reads the list, so it takes no lock: it only grows, and a removed model stays in it with a mark. That keeps a
//! model's number valid, and lets the requests that it has accepted finish. Its tokenizer, which is large, is kept elsewhere.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use millrace_types::message::ModelIdentity;

use super::{Served, Weights};

/// Clones share the list. The models of the command line come first.
#[derive(Clone)]
pub struct Models {
    head: Arc<Link>,
    began_with_one: bool,
}

struct Link {
    served: Arc<Served>,
    next: OnceLock<Box<Link>>,
}

impl Served {
    /// The model takes no more requests, and no more nodes.
    pub fn remove(&self) {
        self.is_removed.store(true, Ordering::Relaxed);
    }

    fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }
}

impl Models {
    /// The names must be distinct.
    ///
    /// # Panics
    /// Without a model.
    pub fn new(models: Vec<Served>) -> Self {
        let began_with_one = models.len() == 1;
        let mut models = models.into_iter().map(Arc::new);
        let head = Link { served: models.next().expect("a coordinator serves a model"), next: OnceLock::new() };
        let list = Self { head: Arc::new(head), began_with_one };
        for served in models {
            list.add(served);
        }
        list
    }

    /// One model whose weights the coordinator has.
    pub fn single(model: ModelIdentity) -> Self {
        Self::new(vec![Served::new(model, Weights::Local)])
    }

    /// Serves one more model, whose name no other has. One caller adds at a time.
    pub fn add(&self, served: Arc<Served>) {
        let last = self.links().last().expect("the list has a head");
        assert!(last.next.set(Box::new(Link { served, next: OnceLock::new() })).is_ok(), "two models were added at once");
    }

    /// The model that single-model outputs report.
    pub fn first(&self) -> &Arc<Served> {
        self.iter().next().unwrap_or(&self.head.served)
    }

    /// The model of a request that names none. A model that is added later does not end that for the clients of a single one.
    pub fn default_model(&self) -> Option<&Arc<Served>> {
        let is_original = self.began_with_one && !self.head.served.is_removed();
        (is_original || self.iter().count() == 1).then(|| self.first())
    }

    /// Those that are served.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Served>> {
        self.with_removed().filter(|served| !served.is_removed())
    }

    /// All that may have requests. A model keeps its position here.
    pub(crate) fn with_removed(&self) -> impl Iterator<Item = &Arc<Served>> {
        self.links().map(|link| &link.served)
    }

    /// The names of those that are served.
    pub fn names(&self) -> Vec<&str> {
        self.iter().map(|served| served.name()).collect()
    }

    /// The model of this name, else that of this alias.
    pub fn named(&self, name: &str) -> Option<&Arc<Served>> {
        self.iter().find(|served| served.name() == name).or_else(|| self.iter().find(|served| served.is_called(name)))
    }

    /// The model that a node is meant for: that of its name, else the first with its fingerprint, since a node's default name
    /// depends on its path. A removed model keeps the nodes that no other claims, for its last requests.
    pub fn of_node(&self, model: &ModelIdentity) -> Option<&Arc<Served>> {
        let has_files = |served: &&Arc<Served>| served.declared.differs(model).is_none();
        let removed = || self.with_removed().filter(|served| served.is_called(&model.name) || has_files(served)).last();
        self.named(&model.name).or_else(|| self.iter().find(has_files)).or_else(removed)
    }

    fn links(&self) -> impl Iterator<Item = &Link> {
        std::iter::successors(Some(&*self.head), |link| link.next.get().map(Box::as_ref))
    }
}
