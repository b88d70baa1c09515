//! The session id that agents send with each turn. Requests without one are recognised by their prefix.

use axum::http::HeaderMap;
use millrace_types::sampling::mix;

/// The first that is present counts, so a subagent's id comes before its parent's.
pub const HEADERS: [&str; 8] = [
    "x-dynamo-session-id",
    // Claude Code
    "x-claude-code-agent-id",
    "x-claude-code-session-id",
    // Codex; its older releases send the last
    "thread-id",
    "session-id",
    "session_id",
    // opencode and Crush
    "x-session-id",
    "x-session-affinity",
];

/// The session that started a subagent. Outside a subagent, the last two name the session itself.
const PARENT_HEADERS: [&str; 3] = ["x-codex-parent-thread-id", "x-claude-code-session-id", "session-id"];

/// A hash of the id, or 0. Ids only count within a tenant, so a collision costs that tenant a hint.
pub fn id(headers: &HeaderMap) -> u64 {
    first_of(&HEADERS, headers)
}

/// The same of the parent's id.
pub fn parent_id(headers: &HeaderMap) -> u64 {
    first_of(&PARENT_HEADERS, headers)
}

fn first_of(names: &[&str], headers: &HeaderMap) -> u64 {
    let id = names.iter().filter_map(|name| headers.get(*name)).find(|id| !id.is_empty());
    id.map_or(0, |id| of_bytes(id.as_bytes()))
}

/// The hash of an id, which is never 0.
#[must_use]
pub fn of_bytes(id: &[u8]) -> u64 {
    id.iter().fold(1, |hash, byte| mix(hash ^ u64::from(*byte))).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(headers: &[(&'static str, &str)]) -> HeaderMap {
        headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    fn of(headers: &[(&'static str, &str)]) -> u64 {
        id(&map(headers))
    }

    #[test]
    fn a_subagent_names_its_parent() {
        let claude_code = map(&[("x-claude-code-session-id", "a"), ("x-claude-code-agent-id", "b")]);
        assert_eq!(parent_id(&claude_code), of(&[("x-claude-code-session-id", "a")]));
        let codex = map(&[("session-id", "a"), ("thread-id", "c"), ("x-codex-parent-thread-id", "b")]);
        assert_eq!(parent_id(&codex), of(&[("session-id", "a"), ("thread-id", "b")]));
    }

    #[test]
    fn every_agents_header_names_a_session_and_a_subagent_has_its_own() {
        let session = of(&[("x-session-id", "a")]);
        assert!(session != 0 && HEADERS.iter().all(|name| of(&[(name, "a")]) == session));
        assert_eq!([of(&[]), of(&[("x-session-id", "")]), of(&[("x-request-id", "a")])], [0; 3]);
        assert_ne!(of(&[("x-claude-code-session-id", "a"), ("x-claude-code-agent-id", "b")]), session);
        assert_ne!(of(&[("session-id", "a"), ("thread-id", "b")]), session);
    }
}
