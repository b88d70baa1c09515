//! Published agent sessions: one JSON file for each, with the requests of its sub-agents nested in its own.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use millrace_files::json::{self, Lenient};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::sharing::Block;
use super::{Recorded, Request, TraceRow, folder};
use crate::plan::PROMPT_TOKENS_MAX;
use crate::rng::{mix, prf};

#[derive(Deserialize)]
#[serde(expecting = "an agent session with block_size and requests")]
struct Session {
    block_size: Lenient<u32>,
    /// Unless it is `global`, sessions share no blocks.
    hash_id_scope: Option<String>,
    requests: Vec<Entry>,
}

/// A request, or a sub-agent whose requests count their times from its own. Times are seconds.
#[derive(Deserialize)]
struct Entry {
    t: Lenient<f64>,
    requests: Option<Vec<Entry>>,
    #[serde(rename = "in")]
    input: Option<Lenient<u64>>,
    out: Option<Lenient<u64>>,
    /// Of whole blocks only.
    hash_ids: Option<Vec<Lenient<u64>>>,
    api_time: Option<Lenient<f64>>,
}

/// The session files that `path` is or holds; `None` for any other trace.
pub(super) fn files(path: &Path) -> Result<Option<Vec<PathBuf>>> {
    if !path.is_dir() {
        return Ok(is_session(path)?.then(|| vec![path.into()]));
    }
    let files = folder::files(path, "json", 0)?;
    let has_session = files.iter().any(|file| is_session(file).unwrap_or(false));
    if !has_session && !folder::logs(path)?.is_empty() {
        return Ok(None);
    }
    ensure!(!files.is_empty(), "{}: no .json files of agent sessions and no .jsonl logs in this folder", path.display());
    Ok(Some(files))
}

/// Whether a file begins with an object that has `block_size` and `requests`, in any order and on any number of lines.
fn is_session(path: &Path) -> Result<bool> {
    #[derive(Deserialize)]
    struct Keys {
        block_size: Option<IgnoredAny>,
        requests: Option<Vec<IgnoredAny>>,
    }
    let mut lines = json::lines(path)?.map_while(Result::ok).map(|line| line.text).peekable();
    let Some(first) = lines.peek().filter(|first| first.trim_start().starts_with('{')) else { return Ok(false) };
    if let Ok(keys) = serde_json::from_str::<Keys>(first) {
        return Ok(keys.block_size.is_some() && keys.requests.is_some());
    }
    Ok(lines.any(|line| line.contains("\"requests\"")))
}

/// Each session begins at time 0. Its sub-agents' requests are turns of it too, in the order in which they began.
pub(super) fn read(files: &[PathBuf], rows_max: usize, joins_blocks: bool) -> Result<Recorded> {
    let mut recorded = Recorded::default();
    for (number, path) in (0..).zip(files) {
        if recorded.requests.len() >= rows_max {
            break;
        }
        let session: Session = json::read(path)?;
        let Lenient(block_size) = session.block_size;
        let block = *recorded.block.get_or_insert(block_size);
        ensure!(block_size > 0, "{}: block_size is 0", path.display());
        ensure!(block == block_size, "{}: block_size {block_size} differs from {block} before", path.display());
        let rows = rows(&session, number).with_context(|| path.display().to_string())?;
        let room = rows_max - recorded.requests.len();
        let mut requests: Vec<_> = rows.into_iter().take(room).map(|row| Request::new(1, row)).collect();
        if joins_blocks && session.hash_id_scope.as_deref() != Some("global") {
            join_blocks(&mut requests, block_size);
        }
        recorded.requests.append(&mut requests);
    }
    Ok(recorded)
}

/// Replaces a session's hash ids by blocks that end only where its prompts part. That keeps the sharing in far less memory.
fn join_blocks(requests: &mut [Request], block_tokens: u32) {
    let mut seen = HashSet::new();
    // The position and the id of each block after which two prompts part.
    let mut forks = BTreeSet::new();
    for request in requests.iter_mut() {
        let ids = &mut request.row.hash_ids;
        let mut before = 0;
        for id in ids.iter_mut() {
            *id = mix(before ^ *id);
            before = *id;
        }
        let shared = ids.partition_point(|id| seen.contains(id));
        forks.extend(shared.checked_sub(1).map(|at| (at, ids[at])));
        seen.extend(ids[shared..].iter().copied());
    }
    for request in requests {
        let tokens = request.row.input_length;
        let ids = std::mem::take(&mut request.row.hash_ids);
        let last = ids.len() - 1;
        let ends = forks.range(..(last, 0)).filter(|(at, id)| ids[*at] == *id).map(|(at, _)| *at).chain([last]);
        request.blocks = ends.map(|at| Block { id: ids[at], end: tokens.min((at as u64 + 1) * u64::from(block_tokens)) }).collect();
        request.has_joined_blocks = true;
    }
}

fn rows(session: &Session, number: u32) -> Result<Vec<TraceRow>> {
    let mut requests = Vec::new();
    flatten(&session.requests, 0.0, &mut requests);
    requests.sort_by(|a, b| a.0.total_cmp(&b.0));
    let scope = if session.hash_id_scope.as_deref() == Some("global") { 0 } else { u64::from(number) + 1 };
    let (mut rows, mut ended_s) = (Vec::new(), 0.0f64);
    for (at_s, entry) in requests {
        let lengths = entry.input.zip(entry.out).with_context(|| format!("the request at {at_s} s lacks `in` or `out`"));
        let (Lenient(input_length), Lenient(output_length)) = lengths?;
        ensure!(input_length <= PROMPT_TOKENS_MAX, "the request at {at_s} s has {input_length} tokens, over {PROMPT_TOKENS_MAX}");
        if input_length == 0 {
            continue;
        }
        let whole = entry.hash_ids.iter().flatten().take((input_length / u64::from(session.block_size.0)) as usize);
        let own = (0..).map(|block| prf(!u64::from(number), rows.len() as u64, block));
        let hash_ids =
            whole.map(|id| prf(scope, id.0, 0)).chain(own).take(input_length.div_ceil(session.block_size.0.into()) as usize);
        let (timestamp, delay_ms, hash_ids) = (at_s * 1e3, (at_s - ended_s).max(0.0) * 1e3, hash_ids.collect());
        rows.push(TraceRow { timestamp, input_length, output_length, hash_ids, session: Some(number), delay_ms, cls: None });
        ended_s = ended_s.max(at_s + entry.api_time.map_or(0.0, |time| time.0));
    }
    Ok(rows)
}

fn flatten<'a>(entries: &'a [Entry], start_s: f64, requests: &mut Vec<(f64, &'a Entry)>) {
    for entry in entries {
        match &entry.requests {
            Some(nested) => flatten(nested, start_s + entry.t.0, requests),
            None => requests.push((start_s + entry.t.0, entry)),
        }
    }
}
