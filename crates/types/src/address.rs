//! `HOST:PORT` addresses. A host name stays a name in flags, messages and the log, and is resolved at each dial.

use alloc::format;
use alloc::string::String;
use core::fmt;
use core::net::SocketAddr;
use core::str::FromStr;

use crate::limits::NAME_BYTES_MAX;

/// Bytes of one DNS label (RFC 1035 2.3.4).
const LABEL_BYTES_MAX: usize = 63;

/// An IP address or a host name, with a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort(Repr);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Repr {
    Ip(SocketAddr),
    Name(String, u16),
}

impl HostPort {
    /// The socket address, if the host is an IP address.
    #[must_use]
    pub fn literal(&self) -> Option<SocketAddr> {
        match self.0 {
            Repr::Ip(addr) => Some(addr),
            Repr::Name(..) => None,
        }
    }

    /// Whether the host is `0.0.0.0` or `::`, which peers cannot dial.
    #[must_use]
    pub fn is_unspecified(&self) -> bool {
        self.literal().is_some_and(|addr| addr.ip().is_unspecified())
    }

    /// Whether the host is a loopback address or a `localhost` name (RFC 6761 6.3).
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        match &self.0 {
            Repr::Ip(addr) => addr.ip().is_loopback(),
            Repr::Name(host, _) => host.trim_end_matches('.').rsplit('.').next() == Some("localhost"),
        }
    }

    /// The same host with another port.
    #[must_use]
    pub fn with_port(mut self, port: u16) -> Self {
        match &mut self.0 {
            Repr::Ip(addr) => addr.set_port(port),
            Repr::Name(_, old) => *old = port,
        }
        self
    }

    /// The host name and the port, unless the host is an IP address.
    #[must_use]
    pub fn name(&self) -> Option<(&str, u16)> {
        match &self.0 {
            Repr::Ip(_) => None,
            Repr::Name(host, port) => Some((host, *port)),
        }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(addr: SocketAddr) -> Self {
        Self(Repr::Ip(addr))
    }
}

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(addr) = text.parse::<SocketAddr>() {
            return Ok(addr.into());
        }
        if text.len() > NAME_BYTES_MAX {
            return Err(format!("an address has at most {NAME_BYTES_MAX} bytes"));
        }
        if text.contains('/') {
            return Err("expected HOST:PORT, without a scheme or path".into());
        }
        let (host, port) = text.rsplit_once(':').ok_or("the port is missing; expected HOST:PORT")?;
        let port = port.parse().ok().filter(|port| *port != 0).ok_or_else(|| format!("port {port:?} is not in 1..=65535"))?;
        if !is_host_name(host) {
            return Err(format!("{host:?} is not a host name, an IPv4 address or an IPv6 address in brackets"));
        }
        Ok(Self(Repr::Name(host.to_ascii_lowercase(), port)))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Repr::Ip(addr) => addr.fmt(f),
            Repr::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

/// Underscores occur in container names. Only digits and dots is a mistyped IPv4 address.
fn is_host_name(host: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    host.strip_suffix('.').unwrap_or(host).split('.').all(is_label) && !host.bytes().all(|b| b.is_ascii_digit() || b == b'.')
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn names_and_addresses_round_trip() {
        for text in ["10.0.0.1:7000", "[::1]:7000", "localhost:1", "c-1.c.default.svc.cluster.local.:7000", "app_c_1:7000"] {
            assert_eq!(text.parse::<HostPort>().unwrap().to_string(), text);
        }
        assert_eq!("LocalHost:1".parse::<HostPort>(), "localhost:1".parse());
    }

    #[test]
    fn errors_name_the_cause() {
        let ports = [("host", "port is missing"), ("host:0", "65535"), ("host:70000", "65535"), ("quic://host:1", "scheme")];
        let hosts = [":1", "a b:1", "a..b:1", "10.0.0.256:1", "10.0.1:1", "::1:7000"].map(|text| (text, "not a host name"));
        for (text, cause) in ports.into_iter().chain(hosts) {
            let error = text.parse::<HostPort>().unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
