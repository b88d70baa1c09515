//! Coordinators that stall, whose disks are slow, or that keep electing leaders.

use millrace_admin::members::Member;

use super::checks::{Check, Verdict};

/// So many slow syncs or elections in a minute are a finding. A rolling restart causes fewer.
const SLOW_SYNCS_MIN: usize = 5;
const ELECTIONS_MIN: usize = 8;

pub(super) fn checks(members: &[Member]) -> Vec<Check> {
    let mut checks = Vec::new();
    let mut add = |name: &str, verdict, detail, cure: &str| {
        checks.push(Check { name: name.into(), verdict, detail, cure: Some(cure.into()) });
    };

    for Member { name, health, .. } in members {
        let log = health.log_delays;
        if let Some(stalls) = health.frequent_stalls {
            let detail = format!("{name} is short of CPU time: it stalled {stalls} times in 30 s, which also closes its links");
            add("stalls", Verdict::Warn, detail, "raise its CPU limit, or look for swapping and for other load on its host");
        }
        let cure = "give its --dir a local disk that nothing else keeps busy";
        if log.is_sync_hung {
            add("log disk", Verdict::Bad, format!("a sync of the log of {name} hangs"), cure);
        } else if log.slow_syncs >= SLOW_SYNCS_MIN {
            let detail = format!("{name} had {} slow syncs in a minute, of up to {} ms", log.slow_syncs, log.longest_sync_ms);
            add("log disk", Verdict::Warn, detail, cure);
        }
    }

    let elections = members.iter().map(|member| member.health.log_delays.elections).max().unwrap_or(0);
    if elections >= ELECTIONS_MIN {
        let cure = "mend any stalls, slow syncs or lossy links of the coordinators, or raise their --election-timeout";
        add("elections", Verdict::Warn, format!("{elections} Raft elections in a minute"), cure);
    }
    checks
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_repeated_delays_and_a_hung_sync_are_findings() {
        let member = |name: &str, stalls: Option<u8>, slow_syncs: u8, is_sync_hung: bool, elections: u8| {
            let log =
                json!({"slow_syncs": slow_syncs, "longest_sync_ms": 900, "is_sync_hung": is_sync_hung, "elections": elections});
            from_value::<Member>(json!({"name": name, "frequent_stalls": stalls, "log_delays": log})).unwrap()
        };
        assert_eq!(checks(&[member("c-1", None, 4, false, 7), Member::default()]), []);

        let found = checks(&[member("c-1", Some(9), 5, false, 8), member("c-2", None, 0, true, 0)]);
        let found = Vec::from_iter(found.iter().map(|check| (check.name.as_str(), check.verdict)));
        let warn = Verdict::Warn;
        assert_eq!(found, [("stalls", warn), ("log disk", warn), ("log disk", Verdict::Bad), ("elections", warn)]);
    }
}
