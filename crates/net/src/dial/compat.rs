//! The released function that dials an IP address.
#![allow(deprecated)]

use millrace_types::message::Hello;
use tokio::sync::{mpsc, watch};

use super::Dialer;
use crate::endpoint::{Endpoint, Target};
use crate::link::{Link, LinkReceiver};
use crate::shutdown::Shutdown;

/// [`Dialer::keep_connected`] for `target`.
pub async fn keep_connected(
    endpoint: Endpoint,
    target: Target,
    hello: watch::Receiver<Hello>,
    up: mpsc::Sender<(Link, LinkReceiver)>,
    shutdown: Shutdown,
) {
    Dialer::new(target.addr.into(), target.role, target.name).keep_connected(endpoint, hello, up, shutdown).await;
}
