//! Refuses a process of another protocol, and tells both operators what to do.
//!
//! A protocol is an ALPN name. TLS ends a handshake without a common name with a bare alert, which names neither side's protocol and
//! comes before anybody is authenticated. So an endpoint also offers the names of all earlier protocols. The handshake then settles
//! on the older side's, and the newer side closes the connection with a reason that names both. No stream is read before that.

use std::ffi::OsStr;
use std::time::{Duration, Instant};

use millrace_types::message::PROTOCOL;
use parking_lot::Mutex;
use quinn::crypto::rustls::HandshakeData;

use crate::endpoint::{BindError, CloseCode, ConnectError, Connection};

/// What an operator does about processes of two protocols.
pub const STEP: &str = "stop all processes, then start the new release on the same directories (see `millctl docs upgrades`)";
/// The protocol of the first release.
const FIRST_PROTOCOL: u8 = 2;
/// Releases of earlier protocols document this variable as the way to keep a rollback possible.
const CAP_VARIABLE: &str = "MILLRACE_PROTOCOL_MAX";
/// How long a dialer lets its peer finish the handshake. QUIC drops the reason of a close that comes before that.
const PEER_HANDSHAKE_WAIT: Duration = Duration::from_millis(250);
/// The shortest time between two warnings about callers. Each of them dials again every second, and there may be thousands.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The name of this release's protocol, in the handshake and for operators.
#[must_use]
pub fn name() -> String {
    name_of(PROTOCOL)
}

fn name_of(protocol: u8) -> String {
    format!("millrace/{protocol}")
}

/// The ALPN names of a control connection, in order of preference.
pub(crate) fn offer() -> Vec<Vec<u8>> {
    (FIRST_PROTOCOL..=PROTOCOL).rev().map(|protocol| name_of(protocol).into_bytes()).collect()
}

/// Fails if [`CAP_VARIABLE`] is set. Ignoring it would let an operator believe that a rollback is still possible.
pub(crate) fn check_environment() -> Result<(), BindError> {
    check_cap(&std::env::var_os(CAP_VARIABLE).unwrap_or_default())
}

fn check_cap(value: &OsStr) -> Result<(), BindError> {
    if value.is_empty() { Ok(()) } else { Err(BindError::ProtocolCap(CAP_VARIABLE)) }
}

/// Closes a connection whose handshake settled on another protocol than ours.
pub(crate) async fn check_peer(connection: &Connection, is_dialer: bool) -> Result<(), ConnectError> {
    let ours = name();
    let theirs = settled_name(&connection.quic).unwrap_or_else(|| "none".into());
    if theirs == ours {
        return Ok(());
    }

    if is_dialer {
        let _ = tokio::time::timeout(PEER_HANDSHAKE_WAIT, connection.quic.closed()).await;
    }
    let release = env!("CARGO_PKG_VERSION");
    let told = format!("your protocol is {theirs}, but release {release} speaks only {ours}; {STEP}");
    connection.close(CloseCode::OtherProtocol, &told);

    let reason = format!("its protocol is {theirs}, but release {release} speaks only {ours}; {STEP}");
    Err(ConnectError::OtherProtocol { peer: connection.peer.clone(), reason })
}

/// The error for a connection that a peer of a later protocol has closed, if that is why it ended.
pub(crate) fn refusal_by_peer(connection: &Connection) -> Option<ConnectError> {
    let quinn::ConnectionError::ApplicationClosed(close) = connection.quic.close_reason()? else { return None };
    if close.error_code.into_inner() != CloseCode::OtherProtocol as u64 {
        return None;
    }

    // The peer's words must not begin a line of the log.
    let told = String::from_utf8_lossy(&close.reason).replace(char::is_control, " ");
    Some(ConnectError::OtherProtocol { peer: connection.peer.clone(), reason: format!("it says: {told}") })
}

/// Explains a handshake that found no common ALPN name.
pub(crate) fn no_common_name() -> String {
    format!("the peer speaks another protocol than our {}; if it is a Millrace process, {STEP}", name())
}

/// Logs a caller of another protocol, at most once in [`WARNING_INTERVAL`] for the whole process.
pub(crate) fn warn_of_caller(error: &ConnectError) {
    static WARNED: Mutex<Option<Instant>> = Mutex::new(None);

    let now = Instant::now();
    let mut warned = WARNED.lock();
    if warned.is_none_or(|then| now >= then + WARNING_INTERVAL) {
        *warned = Some(now);
        tracing::warn!(%error, "refused a process of another protocol");
    }
}

fn settled_name(quic: &quinn::Connection) -> Option<String> {
    let handshake = quic.handshake_data()?.downcast::<HandshakeData>().ok()?;
    String::from_utf8(handshake.protocol?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_protocol_is_offered_first() {
        assert_eq!(offer()[0], crate::pki::ALPN);
        assert_eq!(name().as_bytes(), crate::pki::ALPN);
    }

    #[test]
    fn a_cap_on_the_protocol_is_refused_by_name() {
        assert!(check_cap(OsStr::new("")).is_ok());
        let error = check_cap(OsStr::new("6")).unwrap_err().to_string();
        assert!(error.starts_with("MILLRACE_PROTOCOL_MAX is set") && error.contains("unset it"), "{error}");
    }
}
