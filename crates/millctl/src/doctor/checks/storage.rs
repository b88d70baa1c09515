//! Checks the nodes' disks and shared storage.

use millrace_admin::cache::StorageFault;

use super::{Check, Findings, Topic};

/// A damaged file is a finding for this long after its node noticed it.
const DAMAGE_AGE_MAX_S: u64 = 24 * 60 * 60;
/// How file systems refuse an operation that they lack: `EPERM`, `EXDEV`, `EINVAL`, `ENOSYS` and `EOPNOTSUPP`.
const LACKING: [&str; 5] = ["(os error 1)", "(os error 18)", "(os error 22)", "(os error 38)", "(os error 95)"];

/// A cluster without storage tiers has no such check.
pub(super) fn storage(findings: &Findings) -> Vec<Check> {
    let nodes = findings.cache.iter().flat_map(|cache| &cache.nodes);
    let tiers = Vec::from_iter(nodes.clone().flat_map(|node| node.tiers().map(|(name, store, _)| (&node.name, name, store))));
    if tiers.is_empty() {
        return Vec::new();
    }
    let mut topic = Topic::new("storage");
    for (node, tier, store) in tiers.iter().filter(|(.., store)| !store.up) {
        match &store.error {
            Some(error) => topic.bad(format_args!("the {tier} tier of {node} is down: {error}"), cure(tier, error)),
            None => topic.warn(format_args!("the {tier} tier of {node} is still opening"), "wait; if this stays, check its mount"),
        }
    }
    for node in nodes {
        for fault in &node.storage_faults {
            add_fault(&mut topic, &node.name, fault);
        }
    }
    topic.or_ok(format_args!("{0} of {0} tiers are up", tiers.len()))
}

/// What to do about a tier that is down with this error.
fn cure(tier: &str, error: &str) -> String {
    let lacks_operation = error.contains(": cannot ") && LACKING.iter().any(|reason| error.contains(reason));
    if lacks_operation {
        format!("put --kv-{tier} on a file system that has this operation; the manual lists them under Caching, File systems")
    } else if error.contains("nothing is mounted at") {
        "mount it; the node serves without it, and within 20 s uses it again and repeats the deletions that it has missed".into()
    } else {
        format!(
            "check that --kv-{tier} is mounted, responds and is writable; the node serves without it and retries within 5 minutes"
        )
    }
}

fn add_fault(topic: &mut Topic, node: &str, fault: &StorageFault) {
    let path = &fault.path;
    let error = fault.error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
    let loss = match fault.blocks {
        0 => String::new(),
        1 => ", which cost at least 1 block".into(),
        blocks => format!(", which cost at least {blocks} blocks"),
    };
    let kind = fault.kind.as_str();
    if kind == "lost_drive" {
        topic.bad(
            format_args!("{node} has lost the drive {path}{error}{loss}"),
            "mount or replace the drive and make it writable; the node uses it again without a restart",
        );
        return;
    }
    let tier = &fault.tier;
    if kind == "full" {
        topic.warn(
            format_args!("the file system of the {tier} tier of {node} is full, so the tier holds {} blocks fewer", fault.blocks),
            format_args!("free space there, or lower --kv-{tier}-size; the tier grows again without a restart"),
        );
        return;
    }

    let age_s = u64::from(fault.age_s);
    if age_s > DAMAGE_AGE_MAX_S {
        return;
    }
    let (state, advice) = match kind {
        "cut" => ("cut short", "unless the machine lost power, look for a program that changes these files"),
        "missing" => ("missing", "look for a program that deletes these files, such as a cleaner of temporary files"),
        "unreadable" => ("unreadable", "check the file's permissions, and the kernel's log for errors of its drive"),
        "corrupt" => ("corrupt", "unless the machine lost power, check the health of the drive"),
        _ => ("damaged", "see the node's log"),
    };
    topic.warn(
        format_args!("{node} found the file {path} of its {tier} tier {state}{error} {} min ago{loss}", age_s / 60),
        format_args!("{advice}; the node computes and stores the blocks again when they are needed"),
    );
}
