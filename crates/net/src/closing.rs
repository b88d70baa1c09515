//! Lets the last packet of a control connection pass congestion control.
//!
//! quinn holds `CONNECTION_CLOSE` back while stream data waits for the congestion window, and a closed connection reads no more
//! acknowledgements, so the window never opens. The peer would get no reason, and would take the connection for lost.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use quinn::VarInt;
use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

/// Makes the controllers that [`close`] can open.
pub(crate) struct Factory(pub Arc<CubicConfig>);

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Closable { cubic: Cubic::new(Arc::clone(&self.0), now, mtu), is_closing: Arc::default() })
    }
}

/// Closes a connection, and tells its peer why even if the congestion window is full.
pub(crate) fn close(quic: &quinn::Connection, code: VarInt, reason: &[u8]) {
    // quinn hands out only a copy of the controller, which shares the flag.
    if let Ok(controller) = quic.congestion_state().into_any().downcast::<Closable>() {
        controller.is_closing.store(true, Relaxed);
    }
    quic.close(code, reason);
}

/// Cubic, with no limit once the connection closes.
#[derive(Clone)]
struct Closable {
    cubic: Cubic,
    is_closing: Arc<AtomicBool>,
}

impl Controller for Closable {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        // A window above `u32::MAX` also turns pacing off.
        if self.is_closing.load(Relaxed) { u64::MAX } else { self.cubic.window() }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
