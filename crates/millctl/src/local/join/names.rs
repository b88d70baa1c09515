//! Which key owns which node name. A name is granted once, and afterwards only to the key that got it.

use std::collections::BTreeMap;

use millrace_net::pki::NAME_MAX;
use millrace_types::limits::NODES_MAX;
use serde::{Deserialize, Serialize};

pub const VERSION: u32 = 1;
/// Leaves space for the role and a number.
const HOST_CHARS_MAX: usize = 40;

#[derive(Debug, Serialize, Deserialize)]
pub struct Names {
    version: u32,
    nodes: BTreeMap<String, Owner>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub role: String,
    /// The digest of its public key.
    pub key: String,
}

impl Names {
    pub fn new() -> Self {
        Self { version: VERSION, nodes: BTreeMap::new() }
    }

    /// The name that `owner` already has: `wanted`, or any if none is wanted.
    pub fn owned(&self, owner: &Owner, wanted: Option<&str>) -> Option<String> {
        let mut owned = self.nodes.iter().filter(|(_, has)| *has == owner).map(|(name, _)| name);
        owned.find(|name| wanted.is_none_or(|wanted| wanted == *name)).cloned()
    }

    /// The one of `names` that was granted to this key, in any role.
    pub(crate) fn granted_to<'a>(&self, key: &str, names: &'a [String]) -> Option<&'a String> {
        names.iter().find(|name| self.nodes.get(*name).is_some_and(|owner| owner.key == key))
    }

    /// Grants `wanted`, or a name made of `host`. `others` are the names that exist without having been granted here.
    pub fn grant(&mut self, owner: Owner, (wanted, host): (Option<&str>, &str), others: &[String]) -> Result<String, String> {
        if self.nodes.len() >= NODES_MAX {
            return Err(format!("conflict: {NODES_MAX} nodes have joined already"));
        }
        let is_free =
            |name: &str| !is_reserved(name) && !self.nodes.keys().chain(others).any(|taken| taken.eq_ignore_ascii_case(name));
        let name = match wanted {
            Some(name) if !is_valid(name) => {
                return Err(format!(
                    "usage: --name takes up to {NAME_MAX} letters, digits, '.', '_' and '-', a letter or digit first"
                ));
            }
            Some(name) if !is_free(name) => {
                return Err(format!("conflict: the name {name} is taken or reserved; give another --name"));
            }
            Some(name) => name.into(),
            None => candidates(&owner.role, host).find(|name| is_free(name)).ok_or("conflict: no name is free")?,
        };
        self.nodes.insert(name.clone(), owner);
        Ok(name)
    }
}

fn candidates(role: &str, host: &str) -> impl Iterator<Item = String> {
    let host: String = host.trim().chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '-').take(HOST_CHARS_MAX).collect();
    let stem = format!("{role}-{}", if host.is_empty() { "node" } else { &host });
    [stem.clone()].into_iter().chain((2..=4 * NODES_MAX).map(move |number| format!("{stem}-{number}")))
}

fn is_valid(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    is_plain && name.len() <= NAME_MAX && name.starts_with(|c: char| c.is_ascii_alphanumeric())
}

/// The names of the first machine's own processes, in this start or a later one.
fn is_reserved(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_numbered = |(role, number): (&str, &str)| {
        ["coordinator", "prefill", "decode"].contains(&role) && number.bytes().all(|byte| byte.is_ascii_digit())
    };
    ["admin", "millctl", "join"].contains(&name.as_str()) || name.split_once('-').is_some_and(is_numbered)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(key: &str) -> Owner {
        Owner { role: "decode".into(), key: key.into() }
    }

    #[test]
    fn machines_with_one_hostname_get_different_names() {
        let mut names = Names::new();
        let mut grant = |key, host| names.grant(owner(key), (None, host), &["decode-gpu-2".into()]).unwrap();
        assert_eq!([grant("a", "gpu.example.com\n"), grant("b", "gpu")], ["decode-gpu", "decode-gpu-3"]);
        assert_eq!([grant("c", "7"), grant("d", "../")], ["decode-7-2", "decode-node"]);
        assert_eq!(names.owned(&owner("b"), None).as_deref(), Some("decode-gpu-3"));
        assert_eq!(names.owned(&owner("b"), Some("decode-gpu")), None);
        assert_eq!(names.owned(&Owner { role: "prefill".into(), ..owner("b") }, None), None);
    }

    #[test]
    fn taken_reserved_and_malformed_names_are_refused() {
        let mut names = Names::new();
        names.grant(owner("a"), (Some("gpu"), ""), &[]).unwrap();
        for name in ["gpu", "GPU", "manual", "decode-9", "Coordinator-1", "admin", "", "*", "..", "a/b", &"x".repeat(65)] {
            assert!(names.grant(owner("b"), (Some(name), ""), &["manual".into()]).is_err(), "{name}");
        }
    }
}
