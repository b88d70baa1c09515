//! Protocol version negotiation. Each peer lists its range as ALPN names, and the TLS handshake picks the newest common one.

use millrace_types::version::Version;
use quinn::crypto::rustls::HandshakeData;

/// Caps the versions that this process offers. On a coordinator it also holds back the cluster version, which keeps a rollback possible.
pub const VERSION_MAX_VARIABLE: &str = "MILLRACE_PROTOCOL_MAX";

/// The newest version that this process offers.
///
/// # Errors
/// [`VERSION_MAX_VARIABLE`] is set to something other than a supported version.
pub fn version_max() -> Result<Version, String> {
    let text = std::env::var_os(VERSION_MAX_VARIABLE).unwrap_or_default();
    match text.to_string_lossy().trim() {
        "" => Ok(Version::MAX),
        text => text.parse().ok().and_then(Version::new).ok_or_else(|| {
            format!("{VERSION_MAX_VARIABLE}={text:?}: this release supports protocol versions {} to {}", Version::MIN, Version::MAX)
        }),
    }
}

/// The ALPN name of a version.
#[must_use]
pub fn alpn(version: Version) -> String {
    format!("millrace/{version}")
}

/// The ALPN names up to `max`, in order of preference.
pub(crate) fn offer(max: Version) -> Vec<Vec<u8>> {
    max.and_older().map(|version| alpn(version).into_bytes()).collect()
}

/// The version that a completed handshake chose.
pub(crate) fn chosen(quic: &quinn::Connection) -> Option<Version> {
    let name = quic.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol?;
    Version::MAX.and_older().find(|version| alpn(*version).as_bytes() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_version_is_offered_first() {
        assert_eq!(offer(Version::V3), [b"millrace/3", b"millrace/2"]);
        assert_eq!(offer(Version::MAX)[0], crate::pki::ALPN);
    }
}
