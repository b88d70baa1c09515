//! The nodes whose certificates are revoked, by name. An endpoint makes no link with them and ends those that it has.
//!
//! A coordinator gets the list from its replicated state, and sends it on each link to a node.

use std::collections::BTreeSet;

use millrace_types::message::{Frame, Role};
use tokio::sync::watch;

use crate::pki::PeerIdentity;

/// One endpoint's list. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Revoked(watch::Sender<List>);

#[derive(Debug, Default)]
struct List {
    /// The log index at which it held; 0 until one is known.
    index: u64,
    names: BTreeSet<String>,
}

impl List {
    fn refusal(&self, peer: &PeerIdentity) -> Option<String> {
        let name = millrace_types::rank_name::certified_name(&peer.name);
        let is_revoked = matches!(peer.role, Role::Prefill | Role::Decode) && self.names.contains(name);
        is_revoked.then(|| format!("the certificate of {name} is revoked"))
    }
}

impl Revoked {
    /// Takes the list of log entry `index`, unless a later one is known: a coordinator may lag.
    pub(crate) fn set(&self, index: u64, names: BTreeSet<String>) {
        self.0.send_if_modified(|list| {
            if index < list.index {
                return false;
            }
            let is_news = list.index == 0 || list.names != names;
            *list = List { index, names };
            is_news
        });
    }

    /// Why there may be no link with `peer`, if so.
    pub(crate) fn refusal(&self, peer: &PeerIdentity) -> Option<String> {
        self.0.borrow().refusal(peer)
    }

    /// Waits until `peer` is revoked, and returns the reason. Until then, `announce` gets the list and each change of it.
    pub(crate) async fn wait_for(&self, peer: &PeerIdentity, announce: impl Fn(Frame)) -> String {
        let mut lists = self.0.subscribe();
        loop {
            let (refusal, frame) = {
                let list = lists.borrow_and_update();
                (list.refusal(peer), (list.index > 0).then(|| Frame::Revoked(list.index, list.names.iter().cloned().collect())))
            };
            if let Some(reason) = refusal {
                return reason;
            }
            frame.into_iter().for_each(&announce);
            lists.changed().await.expect("we hold a sender");
        }
    }
}
