//! Loads an adapter on a rank and on all ranks below it. Each reads its own slice from the files, beside its passes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use millrace_types::engine::AdapterLoader;
use millrace_types::message::{Adapter, AdapterDigest};
use parking_lot::Mutex;

use super::link::{Frame, Link};
use super::message::Message;

/// The loads that wait for answers from below. A rank that never answers has ended the node.
#[derive(Default)]
pub(super) struct Answers(Mutex<HashMap<AdapterDigest, Sender<Option<String>>>>);

impl Answers {
    /// A rank below has loaded the adapter, or says why not.
    pub(super) fn hear(&self, digest: AdapterDigest, error: Option<String>) {
        if let Some(waiting) = self.0.lock().get(&digest) {
            let _ = waiting.send(error);
        }
    }
}

pub(super) struct TreeLoader {
    pub(super) own: Arc<dyn AdapterLoader>,
    pub(super) below: Vec<Link>,
    pub(super) answers: Arc<Answers>,
}

impl TreeLoader {
    fn send(&self, message: &Message) {
        let frame = Frame::of(message);
        self.below.iter().for_each(|link| link.send(&frame));
    }

    /// On a follower: loads on a thread of its own, and answers upwards.
    pub(super) fn load_for(self: &Arc<Self>, adapter: Adapter, parent: &Link) {
        let (loader, parent) = (self.clone(), parent.clone());
        std::thread::spawn(move || {
            let loaded = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| loader.load(&adapter)));
            let error = loaded.unwrap_or_else(|_| Err("a rank's loader panicked".into())).err();
            parent.send(&Frame::of(&Message::AdapterLoaded { digest: adapter.digest, error }));
        });
    }
}

impl AdapterLoader for TreeLoader {
    fn evict(&self, digest: AdapterDigest) {
        self.own.evict(digest);
        self.send(&Message::EvictAdapter(digest));
    }

    fn load(&self, adapter: &Adapter) -> Result<(), String> {
        let (sender, answers) = channel();
        self.answers.0.lock().insert(adapter.digest, sender);
        self.send(&Message::LoadAdapter(adapter.clone()));
        let own = self.own.load(adapter).err();
        let errors: Vec<String> = own.into_iter().chain(answers.iter().take(self.below.len()).flatten()).collect();
        self.answers.0.lock().remove(&adapter.digest);
        errors.into_iter().next().map_or(Ok(()), Err).inspect_err(|_| self.evict(adapter.digest))
    }
}
