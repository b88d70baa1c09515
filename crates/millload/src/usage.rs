//! The rules of a usage log, in JSON Lines or CSV: a request counts once, and a row that is skipped gets a warning.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};

use millrace_files::warn;

use crate::trace::{Request, TraceRow};

/// What Anthropic's `input_tokens` leaves out of a prompt.
pub(crate) const CACHED_INPUT: [&str; 2] = ["cache_read_input_tokens", "cache_creation_input_tokens"];
/// Names of the count of prompt tokens that hit the cache.
pub(crate) const CACHED: [&str; 7] = [
    "cache_read_input_tokens",
    "cached_tokens",
    "prompt_tokens_details.cached_tokens",
    "input_tokens_details.cached_tokens",
    "prompt_cache_hit_tokens",
    "cached_input_tokens",
    "input_cached_tokens",
];
/// Names of an [`Id::Message`], of an [`Id::Other`], of a conversation and of a model.
pub(crate) const MESSAGE_ID: &str = "message.id";
pub(crate) const OTHER_ID: [&str; 5] = ["response.id", "response.body.id", "request_id", "requestId", "id"];
pub(crate) const CONVERSATION: [&str; 4] = ["session", "sessionId", "session_id", "conversation_id"];
pub(crate) const MODEL: [&str; 4] = ["model", "message.model", "response.model", "response.body.model"];
/// Names of a sub-agent, which has a history of its own within its conversation.
pub(crate) const SUBAGENT: [&str; 2] = ["agentId", "agent_id"];
/// Names of the time from a request to the end of its response.
pub(crate) const DURATION_MS: [&str; 3] = ["duration_ms", "durationMs", "latency_ms"];
/// How data frames and spreadsheets write a number that they do not have, in lower case.
const NOT_AVAILABLE: [&str; 7] = ["nan", "n/a", "#n/a", "na", "<na>", "-", "undefined"];
/// Rows with one [`Id::Other`] that are further apart are different requests.
const REPEAT_GAP_MAX_MS: f64 = 600_000.0;

/// What a row says about its request, beside its time and lengths.
#[derive(Clone, Debug, Default)]
pub(crate) struct Details {
    pub id: Option<Id>,
    pub cached_tokens: Option<u64>,
    /// The row has something else than a count where its cached tokens belong.
    pub has_unknown_cached_tokens: bool,
    pub conversation: Option<String>,
    pub subagent: Option<String>,
    pub model: Option<String>,
    /// The row has no `delay_ms`.
    pub lacks_pause: bool,
    pub duration_ms: Option<f64>,
    /// The row has something else than milliseconds where its duration belongs.
    pub has_unknown_duration: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Id {
    /// Claude Code logs a message once for each content block, and its usage may grow from line to line.
    Message(String),
    /// Some servers reuse such ids, so only rows with equal prompt lengths and close times are one request.
    Other(String),
}

/// Why a row is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Skip {
    NoJson,
    NoRequest,
    NoUsage,
    ZeroTokens,
    Repeat,
}

/// The rows of a file that have been read so far.
#[derive(Default)]
pub(crate) struct Log {
    pub requests: Vec<Request>,
    skipped: Vec<(Skip, usize, Option<Id>)>,
    /// The files of a folder, each with the lines before it. Line numbers count on from one file to the next.
    files: Vec<(usize, PathBuf)>,
    lines: usize,
}

impl Log {
    /// Adds the rows of a folder's next file.
    pub(crate) fn append(&mut self, mut next: Self, file: PathBuf) {
        let before = self.lines;
        let skipped_lines = next.skipped.iter_mut().map(|(_, line, _)| line);
        for line in next.requests.iter_mut().map(|request| &mut request.line).chain(skipped_lines) {
            *line += before;
            self.lines = self.lines.max(*line);
        }
        self.files.push((before, file));
        self.requests.append(&mut next.requests);
        self.skipped.append(&mut next.skipped);
    }

    /// Warns of `count` rows, by the file and line of the first.
    fn warn(&self, path: &Path, line: usize, what: &str, count: usize) {
        let file = self.files.iter().rfind(|(before, _)| *before < line);
        let (before, path) = file.map_or((0, path), |(before, file)| (*before, file));
        warn(path, format_args!("line {}: {what} ({count} in total)", line - before));
    }

    pub(crate) fn skip(&mut self, cause: Skip, line: usize, id: Option<Id>) {
        self.skipped.push((cause, line, id));
    }

    /// Merges the rows of each request, and warns of all that was left out. Times must be in milliseconds by now.
    pub(crate) fn finish(mut self, path: &Path) -> Vec<Request> {
        self.warn_of_unknown(path, "a count of cached tokens is not a whole number", |row| row.has_unknown_cached_tokens);
        self.warn_of_unknown(path, "a duration is not a number of milliseconds", |row| row.has_unknown_duration);
        let mut requests: Vec<Request> = Vec::with_capacity(self.requests.len());
        let mut known: HashMap<(Id, Option<u64>), usize> = HashMap::new();
        for request in std::mem::take(&mut self.requests) {
            if let Some(id) = &request.details.id {
                let is_message = matches!(id, Id::Message(_));
                let key = (id.clone(), (!is_message).then_some(request.row.input_length));
                if let Some(first) = known.get(&key).map(|index| &mut requests[*index])
                    && (is_message || (first.row.timestamp - request.row.timestamp).abs() <= REPEAT_GAP_MAX_MS)
                {
                    self.skip(Skip::Repeat, request.line, None);
                    merge(first, &request);
                    continue;
                }
                known.insert(key, requests.len());
            }
            requests.push(request);
        }
        self.warn_of_skipped(path, &requests);
        requests
    }

    fn warn_of_unknown(&self, path: &Path, cause: &str, is_unknown: fn(&Details) -> bool) {
        let unknown = self.requests.iter().filter(|request| is_unknown(&request.details));
        if let Some(line) = unknown.clone().map(|request| request.line).min() {
            self.warn(path, line, &format!("{cause}, so it is taken as unknown"), unknown.count());
        }
    }

    fn warn_of_skipped(&self, path: &Path, requests: &[Request]) {
        let counted: HashSet<&Id> = requests.iter().filter_map(|request| request.details.id.as_ref()).collect();
        let mut lines: BTreeMap<Skip, Vec<usize>> = BTreeMap::new();
        for (cause, line, id) in &self.skipped {
            // The first lines of a streamed message may have no usage yet.
            let is_repeat = matches!(id, Some(id @ Id::Message(_)) if counted.contains(id));
            lines.entry(if is_repeat { Skip::Repeat } else { *cause }).or_default().push(*line);
        }
        for (cause, lines) in lines {
            let what = match cause {
                Skip::NoJson => "skipped a line that is not valid JSON, as after an interrupted write",
                Skip::NoRequest => "skipped a line that is not a request",
                Skip::NoUsage => "skipped a row without prompt or output tokens, as of a failed request",
                Skip::ZeroTokens => "skipped a row with 0 prompt or output tokens",
                Skip::Repeat => "merged a row into another with the same id, so that the request counts once",
            };
            self.warn(path, lines[0], what, lines.len());
        }
    }
}

pub(crate) fn is_not_available(text: &str) -> bool {
    NOT_AVAILABLE.iter().any(|mark| text.trim().eq_ignore_ascii_case(mark))
}

/// A request has the earliest time of its rows, and the largest of their counts.
fn merge(request: &mut Request, repeat: &Request) {
    let TraceRow { timestamp, input_length, output_length, .. } = repeat.row;
    request.row.timestamp = request.row.timestamp.min(timestamp);
    request.row.input_length = request.row.input_length.max(input_length);
    request.row.output_length = request.row.output_length.max(output_length);
    request.at_ns = request.at_ns.min(repeat.at_ns);
    request.details.cached_tokens = request.details.cached_tokens.max(repeat.details.cached_tokens);
}
