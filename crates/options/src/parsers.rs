//! Parsers for the command-line values that nodes and coordinators share.

use millrace_types::address::HostPort;
use millrace_types::limits::LANES_MAX;

/// A replica's number and address, `ID=HOST:PORT`.
///
/// # Errors
/// What is wrong with the text.
pub fn parse_replica_host(text: &str) -> Result<(u64, HostPort), String> {
    let (id, addr) = text.split_once('=').ok_or("expected ID=HOST:PORT")?;
    let id: u64 = id.trim().parse().map_err(|e| format!("replica number {id:?}: {e}"))?;
    let addr = addr.trim().parse().map_err(|e| format!("address {addr:?}: {e}"))?;
    if id == 0 { Err("replica numbers start at 1; in a StatefulSet, set `ordinals.start: 1`".into()) } else { Ok((id, addr)) }
}

/// `ID=HOST:PORT`, or `HOST:PORT` with the id 0, which [`number_coordinators`] replaces.
///
/// # Errors
/// What is wrong with the text.
pub(crate) fn parse_coordinator(text: &str) -> Result<(u64, HostPort), String> {
    if text.contains('=') {
        return parse_replica_host(text);
    }
    text.trim().parse().map(|address| (0, address)).map_err(|error| format!("expected HOST:PORT or ID=HOST:PORT: {error}"))
}

/// Gives the replicas without an id the lowest unused ones. A wrong guess costs a reconnection: the first replica that a node reaches
/// tells it the ids and addresses of all.
pub fn number_coordinators(replicas: &[(u64, HostPort)]) -> impl Iterator<Item = (u64, HostPort)> {
    let mut unused = (1..=u64::MAX).filter(|id| replicas.iter().all(|(given, _)| given != id));
    replicas.iter().map(move |(id, address)| (if *id == 0 { unused.next().unwrap_or_default() } else { *id }, address.clone()))
}

/// How many tokens a block may have.
///
/// # Errors
/// Another number, or none.
pub fn parse_block_tokens(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(tokens @ (16 | 32 | 64 | 128 | 256)) => Ok(tokens),
        _ => Err("expected 16, 32, 64, 128 or 256".into()),
    }
}

/// The number of data connections to each peer.
///
/// # Errors
/// It is not a number from 1 to [`LANES_MAX`].
pub(crate) fn parse_data_connections(text: &str) -> Result<usize, String> {
    match text.trim().parse() {
        Ok(count @ 1..=LANES_MAX) => Ok(count),
        _ => Err(format!("expected 1 to {LANES_MAX} data connections")),
    }
}

/// The token budget of a step, such as `2048` or `8K`.
///
/// # Errors
/// It is not a number from 1 to 65,536.
pub(crate) fn parse_step_tokens(text: &str) -> Result<u32, String> {
    match crate::flags::parse_count(text)? {
        tokens @ 1..=65_536 => Ok(tokens as u32),
        _ => Err("expected 1 to 65536 tokens".into()),
    }
}

/// A rate in gigabits a second, as bytes a second.
///
/// # Errors
/// It is not a number from 0 to 10 million.
pub fn parse_gbps(text: &str) -> Result<u64, String> {
    let gbps = text.trim().parse::<f64>().ok().filter(|gbps| (0.0..=1e7).contains(gbps));
    gbps.map(|gbps| (gbps * 1e9 / 8.0).ceil() as u64).ok_or_else(|| "expected gigabits a second, such as 10 or 0.5".into())
}

/// The name of a rollout.
///
/// # Errors
/// It is empty or too long, or has other characters than letters, digits, `-`, `_` and `.`.
pub fn parse_rollout(text: &str) -> Result<String, String> {
    const BYTES_MAX: usize = 63;
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_plain || !(1..=BYTES_MAX).contains(&text.len()) {
        return Err(format!("expected 1 to {BYTES_MAX} letters, digits, '-', '_' or '.'"));
    }
    Ok(text.into())
}
