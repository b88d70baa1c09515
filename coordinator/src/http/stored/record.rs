//! The object of one stored response. It holds only that response's own items, so a chain takes space in proportion to its length.
//!
//! Format 1 is lines of JSON: a header, the output items, the input items, and the response object. Output comes first because
//! references mostly name it, and then need only the object's beginning.

use axum::http::StatusCode;
use bytes::Bytes;
use millrace_api::adapters::stored::{Finished, Item, ResponseId, line_start};
use serde::{Deserialize, Serialize};

use crate::http::error::ApiError;

const FORMAT: u32 = 1;
/// Earlier responses that a record names. They are read together, so a chain that is not cached takes few round trips.
const EARLIER_MAX: usize = 32;
/// Responses of one chain.
pub(super) const CHAIN_MAX: usize = 8192;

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
    /// The response object, as its client got it.
    pub(super) response: Bytes,
}

#[derive(Deserialize)]
struct Versioned {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    links: Links,
    output_items: usize,
    input_items: usize,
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

/// The record up to its last line, which is the response object.
pub(super) fn encode(id: ResponseId, links: Links, input: &[Item], output: &[String]) -> Vec<u8> {
    let header = Header { format: FORMAT, links, output_items: output.len(), input_items: input.len() };
    let mut out = serde_json::to_vec(&header).expect("a header can be written");
    out.push(b'\n');
    output.iter().for_each(|item| out.extend(item.bytes().chain([b'\n'])));
    input.iter().enumerate().for_each(|(index, item)| item.write(id, index, &mut out));
    out
}

/// About the size of a record.
pub(super) fn size(input: &[Item], finished: &Finished) -> usize {
    input.iter().map(|item| item.json.len()).chain(finished.items.iter().map(String::len)).sum::<usize>() + finished.json.len()
}

pub(super) fn decode(bytes: &Bytes) -> Result<Record, ApiError> {
    let mut lines = lines(bytes);
    let Header { links, output_items, input_items, .. } = header(lines.next())?;
    let (output, input) = (lines.by_ref().take(output_items).collect(), lines.by_ref().take(input_items).collect());
    match (lines.next(), lines.next()) {
        (Some(response), None) => Ok(Record { turn: Turn { links, input, output }, response }),
        _ => Err(unreadable("is damaged")),
    }
}

/// The links in the beginning of a record.
pub(super) fn links(beginning: &Bytes) -> Result<Links, ApiError> {
    Ok(header(lines(beginning).next())?.links)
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
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "stored_response_unreadable", format!("a stored response {problem}"))
}
