//! Resolves a `HOST:PORT` address, at each dial.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use millrace_types::address::HostPort;

/// Leaves time for the system resolver to try a second name server, which it does after 5 seconds.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(12);

/// Looks up the addresses that a socket bound to `local` can dial, IPv4 first. Nothing is cached.
///
/// # Errors
/// The lookup fails or times out, or the name has only IPv6 addresses and `local` is IPv4.
pub async fn resolve(address: &HostPort, local: IpAddr) -> io::Result<Vec<SocketAddr>> {
    let Some(name) = address.name() else { return Ok(Vec::from_iter(address.literal())) };
    let lookup = tokio::net::lookup_host(name);
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await??;
    let mut usable: Vec<_> = found.filter(|addr| addr.is_ipv4() || local.is_ipv6()).collect();
    usable.sort_by_key(SocketAddr::is_ipv6);
    usable.dedup();
    if usable.is_empty() {
        return Err(io::Error::other("it has no IPv4 address, and this process listens on IPv4"));
    }
    Ok(usable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_ipv4_socket_gets_only_ipv4_addresses() {
        let expected = SocketAddr::from(([127, 0, 0, 1], 7));
        assert_eq!(resolve(&"localhost:7".parse().unwrap(), expected.ip()).await.unwrap(), [expected]);
    }
}
