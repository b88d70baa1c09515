//! The leader's task that changes nodes' roles. The rule is [`Balancer`].

use std::time::{Duration, Instant};

use millrace_control::gateway::Gateway;
use millrace_control::roles::Balancer;
use millrace_log::{RaftHandle, Role};
use millrace_net::shutdown::Shutdown;

const TURN_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until shutdown.
pub async fn run(raft: RaftHandle, gateway: Gateway, shutdown: Shutdown) {
    let mut balancer = Balancer::default();
    while !shutdown.has_begun() {
        if raft.status().role == Role::Leader {
            balancer.turn(Instant::now(), &gateway);
        } else {
            balancer.follow();
        }
        tokio::time::sleep(TURN_INTERVAL).await;
    }
}
