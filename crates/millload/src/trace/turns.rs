//! Joins the requests of a file into sessions, and finds the pauses that it does not state.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use millrace_files::warn;

use super::Request;

/// The speed that is assumed for a response whose duration the file lacks.
const OUTPUT_TOKENS_PER_S: f64 = 50.0;

/// Gives a session number to each request that names its conversation, or that a recording shows to continue another.
pub(super) fn number_sessions(requests: &mut [Request]) {
    let taken: HashSet<u32> = requests.iter().filter_map(|request| request.row.session).collect();
    let mut free = (0..).filter(|number| !taken.contains(number));
    let mut numbers = HashMap::new();
    for request in requests.iter_mut().filter(|request| request.row.session.is_none()) {
        if let Some(name) = &request.details.conversation {
            request.row.session = *numbers.entry(name.clone()).or_insert_with(|| free.next());
        }
    }
    for (earlier, later) in continuations(requests) {
        let session = requests[earlier].row.session.or_else(|| free.next());
        requests[earlier].row.session = session;
        requests[later].row.session = session;
    }
}

/// The pairs of recorded requests without a session in which the later prompt extends the earlier, in the order of time.
fn continuations(requests: &[Request]) -> Vec<(usize, usize)> {
    let is_unnamed = |at: &usize| requests[*at].row.session.is_none() && requests[*at].fine_block_size.is_some();
    let mut unnamed: Vec<usize> = (0..requests.len()).filter(is_unnamed).collect();
    unnamed.sort_by(|a, b| requests[*a].row.timestamp.total_cmp(&requests[*b].row.timestamp));
    // The last turn of each history, by its last block but one. The last block is partial, so no later prompt has it.
    let mut last_turns: HashMap<u64, usize> = HashMap::new();
    let mut pairs = Vec::new();
    for at in unnamed {
        let request = &requests[at];
        let [.., end, _] = request.blocks[..] else { continue };
        let found = request.blocks.iter().rev().find_map(|block| last_turns.remove(&block.id));
        let earlier = found.filter(|earlier| requests[*earlier].row.input_length < request.row.input_length);
        pairs.extend(earlier.map(|earlier| (earlier, at)));
        // A block that a first turn found cached belongs to a common prefix, and not to one history.
        if earlier.is_some() || end.end > request.details.cached_tokens.unwrap_or(0) {
            last_turns.insert(end.id, at);
        }
    }
    pairs
}

/// Gives each turn without a pause the time since its session's last response ended. The requests are in the order of time.
pub(super) fn infer_pauses(path: &Path, requests: &mut [Request]) {
    // For each session: when its last response ended, and whether that is an estimate.
    let mut ends: HashMap<u32, (f64, bool)> = HashMap::new();
    let mut estimated_ms = Vec::new();
    for Request { row, details, .. } in requests {
        let Some(session) = row.session else { continue };
        let (end_ms, is_estimate) = ends.entry(session).or_insert((row.timestamp, false));
        if details.lacks_pause {
            row.delay_ms = (row.timestamp - *end_ms).max(0.0);
            estimated_ms.extend(is_estimate.then_some(row.delay_ms));
        }
        let duration_ms = details.duration_ms.unwrap_or(row.output_length as f64 * 1e3 / OUTPUT_TOKENS_PER_S);
        *end_ms = end_ms.max(row.timestamp + duration_ms);
        *is_estimate = details.duration_ms.is_none();
    }
    if !estimated_ms.is_empty() {
        let median_s = crate::figures::median(&estimated_ms) / 1e3;
        let rule = format!("the time since the turn before, less its output at {OUTPUT_TOKENS_PER_S} tokens a second");
        warn(path, format_args!("without `delay_ms`, a pause is {rule} ({} in total, median {median_s:.1} s)", estimated_ms.len()));
    }
}
