//! The names of a node's data-parallel ranks, which all use the node's certificate. No certificate has a colon in its name.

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

#[cfg(test)]
mod tests {
    use millrace_types::message::Role;

    use crate::pki::PeerIdentity;

    #[test]
    fn a_node_may_claim_only_its_own_ranks() {
        let claims =
            |role, own: &str, name: &str| PeerIdentity { cluster: "c".into(), role, name: own.into() }.claimed(name).name == name;
        assert!(claims(Role::Decode, "d", "d:dp1") && claims(Role::Prefill, "*", "p:dp63"));
        for name in ["e:dp1", "d:dp0", "d:dp01", "d:dp+1", "d:dp", "d:dp256", "d:dp1:dp1"] {
            assert!(!claims(Role::Decode, "d", name), "{name}");
        }
        assert!(!claims(Role::Coordinator, "c", "c:dp1") && !claims(Role::Decode, "*", ":dp1"));
    }
}
