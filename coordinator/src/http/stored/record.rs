//! The object of one stored response. It holds only that response's own items, so a chain takes space in proportion to its length.
//!
//! Format 1 is lines of JSON: a header, the output items, the input items, and the response object. Output comes first because
//! references mostly name it, and then need only the object's beginning.
//!
//! The response's large `tools` and `instructions` are objects of their own, named by their hashes. The record has `null` in their
//! place.
//!
//! A thread's turn has the same format. Its output items are the request's messages and the reply, and its last line has the thread's
//! `system` and `tools`. So one sweep serves both.

use axum::http::StatusCode;
use bytes::Bytes;
use millrace_api::adapters::stored::{Finished, Item, ResponseId, line_start};
use serde::{Deserialize, Serialize};

use crate::http::error::ApiError;

const FORMAT: u32 = 1;
const PLACEHOLDER: &[u8] = b"null";
/// Earlier responses that a record names. They are read together, so a chain that is not cached takes few round trips.
const EARLIER_MAX: usize = 32;
/// Responses of one chain.
pub(super) const CHAIN_MAX: usize = 8192;
/// The code of [`unreadable`].
pub(super) const UNREADABLE: &str = "stored_response_unreadable";

/// The API that a record belongs to. Each has its own keys, so neither can read the other's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Response,
    Thread,
    /// Only the cache has these.
    Conversation,
}

/// A response's place in its chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Links {
    /// The chain's first response.
    pub(super) root: ResponseId,
    /// How many responses come before it.
    depth: usize,
    /// The last of those, oldest first. The first of them names those before it.
    pub(super) earlier: Vec<ResponseId>,
}

/// What a response adds to its chain.
#[derive(Clone, Debug)]
pub(super) struct Turn {
    pub(super) links: Links,
    pub(super) input: Vec<Bytes>,
    pub(super) output: Vec<Bytes>,
}

pub(super) struct Record {
    pub(super) turn: Turn,
    /// The response object, without the values in `shared`.
    response: Bytes,
    pub(super) shared: Vec<Shared>,
}

/// A value that a record leaves to an object of its own.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Shared {
    /// Where its placeholder begins in the record's last line.
    at: usize,
    pub(super) hash: String,
}

/// A record and the values that it shares, each with its hash.
pub(super) struct Encoded {
    pub(super) record: Bytes,
    pub(super) shared: Vec<(String, Bytes)>,
}

#[derive(Deserialize)]
struct Versioned {
    format: u32,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    format: u32,
    pub(super) links: Links,
    output_items: usize,
    input_items: usize,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) shared: Vec<Shared>,
}

impl Links {
    pub(super) const fn first(id: ResponseId) -> Self {
        Self { root: id, depth: 0, earlier: Vec::new() }
    }

    /// Of a response that continues this one, whose id is `id`.
    pub(super) fn next(mut self, id: ResponseId) -> Result<Self, ApiError> {
        if self.depth >= CHAIN_MAX - 1 {
            return Err(ApiError::invalid(
                "previous_response_id",
                format!("the chain has {CHAIN_MAX} responses, which is the limit"),
            ));
        }
        if self.earlier.len() >= EARLIER_MAX {
            self.earlier.clear();
        }
        self.earlier.push(id);
        Ok(Self { depth: self.depth + 1, ..self })
    }
}

impl Record {
    /// Its earlier items are then not in its chain.
    pub(super) fn is_in_conversation(&self) -> bool {
        #[derive(Deserialize)]
        struct Response {
            conversation: Option<serde::de::IgnoredAny>,
        }
        serde_json::from_slice(&self.response).is_ok_and(|response: Response| response.conversation.is_some())
    }

    /// The response object as its client got it, given the values of [`Self::shared`].
    pub(super) fn response(&self, values: &[Bytes]) -> Result<Bytes, ApiError> {
        let (mut whole, mut copied, damaged) = (Vec::new(), 0, || unreadable("is damaged"));
        for (shared, value) in self.shared.iter().zip(values) {
            let before = self.response.get(copied..shared.at).filter(|_| hash(value) == shared.hash).ok_or_else(damaged)?;
            whole.extend_from_slice(before);
            whole.extend_from_slice(value);
            copied = shared.at + PLACEHOLDER.len();
        }
        whole.extend_from_slice(self.response.get(copied..).ok_or_else(damaged)?);
        Ok(whole.into())
    }
}

impl Turn {
    /// Memory of its items.
    pub(super) fn bytes(&self) -> usize {
        self.input.iter().chain(&self.output).map(|item| item.len() + size_of::<Bytes>()).sum()
    }

    /// A copy that does not keep its whole record in memory.
    pub(super) fn detached(&self) -> Self {
        let copy = |items: &[Bytes]| items.iter().map(|item| Bytes::copy_from_slice(item)).collect();
        Self { links: self.links.clone(), input: copy(&self.input), output: copy(&self.output) }
    }
}

pub(super) fn encode(id: ResponseId, links: Links, input: &[Item], finished: &Finished) -> Encoded {
    let (mut response, mut copied, mut shared, mut values) = (Vec::new(), 0, Vec::new(), Vec::new());
    for range in &finished.repeated {
        let value = finished.json.slice(range.clone());
        response.extend_from_slice(&finished.json[copied..range.start]);
        shared.push(Shared { at: response.len(), hash: hash(&value) });
        values.push((hash(&value), value));
        response.extend_from_slice(PLACEHOLDER);
        copied = range.end;
    }
    let header = Header { format: FORMAT, links, output_items: finished.items.len(), input_items: input.len(), shared };
    let mut out = serde_json::to_vec(&header).expect("a header can be written");
    out.push(b'\n');
    finished.items.iter().for_each(|item| out.extend(item.bytes().chain(*b"\n")));
    input.iter().enumerate().for_each(|(index, item)| item.write(id, index, &mut out));
    [&response, &finished.json[copied..], b"\n"].into_iter().for_each(|part| out.extend_from_slice(part));
    Encoded { record: out.into(), shared: values }
}

fn hash(value: &[u8]) -> String {
    blake3::hash(value).to_hex()[..32].into()
}

/// About the size of a record.
pub(super) fn size(input: &[Item], finished: &Finished) -> usize {
    input.iter().map(|item| item.json.len()).chain(finished.items.iter().map(String::len)).sum::<usize>() + finished.json.len()
}

pub(super) fn decode(bytes: &Bytes) -> Result<Record, ApiError> {
    let mut lines = lines(bytes);
    let Header { links, output_items, input_items, shared, .. } = header(lines.next())?;
    let (output, input) = (lines.by_ref().take(output_items).collect(), lines.by_ref().take(input_items).collect());
    match (lines.next(), lines.next()) {
        (Some(response), None) => Ok(Record { turn: Turn { links, input, output }, response, shared }),
        _ => Err(unreadable("is damaged")),
    }
}

/// The header in the beginning of a record.
pub(super) fn header_of(beginning: &Bytes) -> Result<Header, ApiError> {
    header(lines(beginning).next())
}

/// Looks for an item in a record, or in its beginning.
pub(super) fn item(beginning: &Bytes, id: &str) -> Result<Option<Bytes>, ApiError> {
    let (mut lines, start) = (lines(beginning), line_start(id));
    let Header { output_items, input_items, .. } = header(lines.next())?;
    Ok(lines.take(output_items.saturating_add(input_items)).find(|line| line.starts_with(start.as_bytes())))
}

/// Only whole lines, without their line feeds.
fn lines(bytes: &Bytes) -> impl Iterator<Item = Bytes> {
    bytes.split_inclusive(|byte| *byte == b'\n').filter_map(|line| line.strip_suffix(b"\n")).map(|line| bytes.slice_ref(line))
}

fn header(line: Option<Bytes>) -> Result<Header, ApiError> {
    let (line, damaged) = (line.unwrap_or_default(), |_| unreadable("is damaged"));
    match serde_json::from_slice::<Versioned>(&line).map_err(damaged)?.format {
        FORMAT => serde_json::from_slice(&line).map_err(damaged),
        other => Err(unreadable(&format!("has format {other}, and this version of the server reads format {FORMAT}"))),
    }
}

pub(super) fn unreadable(problem: &str) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, UNREADABLE, format!("a stored response {problem}"))
}
