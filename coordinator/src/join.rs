//! Proposes a node's join and waits for the log. The rules are in `millrace_control::join`.

use std::time::Instant;

use millrace_control::gateway::Gateway;
pub use millrace_control::join::Identity;
use millrace_control::join::{defer, refusal, told, unserved};
use millrace_core::cluster::Command;
use millrace_core::message::{Join, Message};

use crate::admin::Admin;
use crate::duties::ensure_default_tenant;
use crate::propose::Proposer;

/// Joins that one replica handles at a time; one more is told to come again.
pub const JOINS_MAX: usize = 64;

/// Takes a node in, or says why not. Gives what the node is told: `Joined`, `JoinRefused` or `NotNow`.
pub async fn join(proposer: &Proposer, admin: &Admin, who: &Identity, join: Join, gateway: &Gateway) -> Message {
    match refusal(gateway, Instant::now(), who, &join) {
        Some(refused) => match unserved(gateway, &join) {
            Some(offer) => defer(refused, &admin.others_accept(&offer).await),
            None => refused,
        },
        None => {
            let answer = async {
                // In this order, a gateway that has a usable node can also accept a request.
                ensure_default_tenant(proposer).await?;
                proposer.propose(&Command::Join(join)).await
            };
            told(answer.await.map_err(|error| error.to_string()))
        }
    }
}
