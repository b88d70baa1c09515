//! Counts this proxy's open requests at each gateway.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct Loads(Mutex<HashMap<SocketAddr, OpenRequest>>);

/// Counts until it is dropped.
#[derive(Clone, Default)]
pub(crate) struct OpenRequest(Arc<()>);

impl Loads {
    pub(crate) fn open(&self, gateway: SocketAddr) -> OpenRequest {
        let mut gateways = self.0.lock();
        gateways.retain(|_, counter| Arc::strong_count(&counter.0) > 1);
        gateways.entry(gateway).or_default().clone()
    }

    pub(crate) fn of(&self, gateway: SocketAddr) -> usize {
        self.0.lock().get(&gateway).map_or(0, |counter| Arc::strong_count(&counter.0) - 1)
    }
}
