//! The nodes whose certificates are revoked, by name. An endpoint makes no link with them and ends those that it has.
//!
//! A coordinator gets the list from its replicated state, and sends it on each link to a node. It travels as a query that expects no
//! answer, because nodes of every release ignore that, and an unknown kind of frame would end their link.

use std::collections::BTreeSet;

use millrace_types::message::{Frame, Message, Role};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::pki::PeerIdentity;

const QUERY: &str = "revoked_nodes";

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
        let name = crate::pki::certified_name(&peer.name);
        let is_revoked = matches!(peer.role, Role::Prefill | Role::Decode) && self.names.contains(name);
        is_revoked.then(|| format!("the certificate of {name} is revoked"))
    }

    fn parse(json: &str) -> Option<Self> {
        let query = serde_json::from_str::<Value>(json).ok().filter(|query| query["q"] == QUERY)?;
        let names = query["names"].as_array()?.iter().map(|name| name.as_str().map(str::to_owned)).collect::<Option<_>>()?;
        Some(Self { index: query["index"].as_u64()?, names })
    }

    fn frame(&self) -> Frame {
        Message::Query { id: 0, json: json!({"q": QUERY, "index": self.index, "names": self.names}).to_string() }.into()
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

    /// Takes the list from a coordinator's frame. Returns whether the frame is one.
    pub(crate) fn hear(&self, frame: &Frame) -> bool {
        let Frame::Message(Message::Query { json, .. }) = frame else { return false };
        List::parse(json).map(|list| self.set(list.index, list.names)).is_some()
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
                (list.refusal(peer), (list.index > 0).then(|| list.frame()))
            };
            if let Some(reason) = refusal {
                return reason;
            }
            frame.into_iter().for_each(&announce);
            lists.changed().await.expect("we hold a sender");
        }
    }
}
