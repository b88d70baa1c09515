//! The names of a node's data-parallel ranks, which all use the node's certificate. No certificate has a colon in its name.

use alloc::format;
use alloc::string::String;

const SEPARATOR: &str = ":dp";

/// The name under which a data-parallel rank of the node `name` joins. Rank 0 has the node's own.
#[must_use]
pub fn rank_name(name: &str, rank: usize) -> String {
    if rank == 0 { name.into() } else { format!("{name}{SEPARATOR}{rank}") }
}

/// The name in the certificate of the process `name`, unless that is a role certificate.
#[must_use]
pub fn certified_name(name: &str) -> &str {
    let is_rank = |(node, rank): &(&str, &str)| rank.parse::<u8>().is_ok_and(|rank| rank_name(node, rank.into()) == name);
    name.split_once(SEPARATOR).filter(is_rank).map_or(name, |(node, _)| node)
}
