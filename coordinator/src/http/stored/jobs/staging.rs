//! Checks the lines of a new batch, and copies them into its job. The job then needs nothing else, so its input file may be deleted.
//!
//! The blob `lines` has them in the order of the input, and the object `plan` has their places in the order in which they run. Both
//! are in postcard's format.

use std::cell::RefCell;
use std::fmt;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::rc::Rc;

use bytes::{Buf, Bytes};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use millrace_api::batch::{Checker, Request, Row};
use millrace_api::fields::Object;
use millrace_files::json;
use millrace_files::text::Lines;
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::runtime::Handle;

use crate::http::Gateway;
use crate::http::error::ApiError;
use crate::http::stored::blob::{Blob, BlobWriter};
use crate::http::stored::items::{Charge, ItemId, Shelf};
use crate::http::stored::objects;

pub(super) const LINES: &str = "lines";
pub(super) const PLAN: &str = "plan";
/// Anthropic's limits for a batch and for a request. OpenAI's are lower.
const LINES_MAX: usize = 100_000;
const LINE_BYTES_MAX: usize = 32 << 20;
const MODEL_BYTES_MAX: usize = 256;

/// Where a line begins and ends in `lines`.
pub(super) type Place = (u64, u64);

#[derive(Serialize, Deserialize)]
pub(super) struct Line {
    pub id: String,
    /// As JSON.
    pub custom_id: String,
    pub number: usize,
    /// The request's body, or why the line has none.
    pub body: Result<String, String>,
}

/// What is known of a batch once its lines are copied.
pub(super) struct Staged {
    pub lines: u32,
    /// That of its first request.
    pub model: Option<String>,
}

#[derive(Clone, Copy)]
pub(super) enum Syntax {
    /// OpenAI's JSON Lines, for this route.
    Lines(&'static str),
    /// The body of Anthropic's request.
    Requests,
}

/// Copies the first `bytes` of `source` into the job `id`. It takes a thread for seconds, so a tenant's batches take turns.
pub(super) async fn stage(
    gateway: &Gateway,
    shelf: &Shelf,
    id: ItemId,
    source: (Blob, u64),
    syntax: Syntax,
) -> Result<Staged, ApiError> {
    let (blob, bytes) = source;
    shelf.check_capacity(bytes)?;
    let lanes = gateway.jobs.lanes(shelf.space.tenant);
    let turn = lanes.staging.clone().acquire_owned().await.map_err(|_| objects::unavailable())?;

    let target = Blob::new(shelf, id, LINES);
    let memory = (blob.hold()?, target.hold()?);
    let endpoint = if let Syntax::Lines(route) = syntax { route } else { "messages" };
    let mut stager = Stager {
        gateway: gateway.clone(),
        runtime: Handle::current(),
        checker: Checker::for_endpoint(endpoint),
        writer: target.writer(Charge::Checked),
        places: Vec::new(),
        model: None,
    };
    let copy = move || {
        let (_held, state) = ((lanes, turn, memory), Rc::new(RefCell::new(Reading::default())));
        let reader = Reader {
            runtime: stager.runtime.clone(),
            pieces: blob.pieces(0..bytes).boxed(),
            piece: Bytes::new(),
            state: state.clone(),
        };
        let copied = match syntax {
            Syntax::Lines(_) => stager.copy_lines(reader, &state),
            Syntax::Requests => stager.copy_requests(reader, &state),
        };
        state.take().failure.map_or(copied, Err).map(|()| stager)
    };
    let Stager { writer, mut places, model, .. } =
        tokio::task::spawn_blocking(copy).await.map_err(|_| objects::unavailable())??;

    if places.is_empty() {
        return Err(ApiError::invalid(None, "the batch has no requests"));
    }
    writer.finish().await?;
    places.sort();
    let plan = Vec::from_iter(places.into_iter().map(|(_, place)| place));
    shelf.put(id, PLAN, postcard::to_vec(&plan).expect("a plan has only numbers").into(), Charge::Checked).await?;
    Ok(Staged { lines: plan.len() as u32, model })
}

#[derive(Default)]
struct Reading {
    /// Since the last line has ended.
    line_bytes: usize,
    /// The parsers would report it as an error of their own.
    failure: Option<ApiError>,
}

/// A blob for a parser that blocks.
struct Reader {
    runtime: Handle,
    pieces: BoxStream<'static, Result<Bytes, ApiError>>,
    piece: Bytes,
    state: Rc<RefCell<Reading>>,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.state.borrow_mut();
        if state.line_bytes > LINE_BYTES_MAX {
            state.failure = Some(ApiError::invalid(
                None,
                format!("a request of the batch has over {LINE_BYTES_MAX} bytes, which is the limit"),
            ));
        } else if self.piece.is_empty() {
            match self.runtime.block_on(self.pieces.next()) {
                Some(Ok(piece)) => self.piece = piece,
                Some(Err(error)) => state.failure = Some(error),
                None => self.pieces = futures_util::stream::empty().boxed(),
            }
        }
        if state.failure.is_some() {
            return Err(io::ErrorKind::Other.into());
        }

        let count = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..count]);
        state.line_bytes += count;
        Ok(count)
    }
}

struct Stager {
    gateway: Gateway,
    runtime: Handle,
    checker: Checker,
    writer: BlobWriter,
    /// Each with its request's prefix.
    places: Vec<(Vec<u16>, Place)>,
    model: Option<String>,
}

impl Stager {
    fn copy_lines(&mut self, reader: Reader, state: &RefCell<Reading>) -> Result<(), ApiError> {
        let path = Path::new("the input file");
        let no_text = |error: millrace_files::Error| ApiError::invalid("input_file_id", error.to_string());
        for line in Lines::of(path, reader).map_err(no_text)? {
            state.borrow_mut().line_bytes = 0;
            let line = line.map_err(no_text)?;
            if json::is_filler(&line) {
                continue;
            }

            // The reader of files has the better words for a line that is no JSON, but no limit on the values that it builds.
            let cause = |error: ApiError| match (error.code == "invalid_json").then(|| json::record::<Object>(path, &line)) {
                Some(Err(millrace_files::Error::Invalid { message, .. })) => message,
                _ => format!("line {}: {}", line.number, error.message),
            };
            let fields =
                self.gateway.parse(line.text.as_bytes()).map_err(|error| Row::bad_line(line.number, ().into(), cause(error)));
            let checked = fields.and_then(|fields| self.check(line.number, fields));
            self.add(checked)?;
        }
        Ok(())
    }

    fn copy_requests(&mut self, reader: Reader, state: &RefCell<Reading>) -> Result<(), ApiError> {
        let mut parser = serde_json::Deserializer::from_reader(BufReader::new(reader));
        let parsed = Requests { stager: self, state }.deserialize(&mut parser).and_then(|()| parser.end());
        parsed.map_err(|error| ApiError::invalid("requests", format!("the body is not a batch: {error}")))
    }

    /// One of Anthropic's `requests`. As there, a bad `custom_id` refuses the batch, since no result could name its request.
    fn copy_request(&mut self, json: &RawValue) -> Result<(), ApiError> {
        let number = self.places.len() + 1;
        let refuse = |cause: &str| ApiError::invalid("requests", format!("requests.{}: {cause}", number - 1));
        let mut fields = self.gateway.parse(json.get().as_bytes()).map_err(|error| refuse(&error.message))?;
        let params = fields.shift_remove("params").filter(|params| params.is_object());
        fields.insert("body".into(), params.ok_or_else(|| refuse("`params` is required, and must be an object"))?);
        fields.insert("url".into(), "/v1/messages".into());

        if !fields.get("custom_id").is_some_and(|id| id.is_string()) {
            return Err(refuse("`custom_id` is required, and must be a string"));
        }
        match self.check(number, fields) {
            Err(row) if row.custom_id.is_null() => Err(refuse("an earlier request has the same `custom_id`")),
            checked => self.add(checked),
        }
    }

    fn check(&mut self, number: usize, fields: Object) -> Result<Request, Box<Row>> {
        let model = fields.get("body").and_then(|body| body["model"].as_str()).filter(|model| model.len() <= MODEL_BYTES_MAX);
        self.model = self.model.take().or(model.map(str::to_owned));
        self.checker.check(number, fields)
    }

    fn add(&mut self, checked: Result<Request, Box<Row>>) -> Result<(), ApiError> {
        if self.places.len() >= LINES_MAX {
            return Err(ApiError::invalid(None, format!("the batch has over {LINES_MAX} requests, which is the limit")));
        }
        let (prefix, line) = match checked {
            Ok(Request { id, custom_id, line: number, body, prefix, .. }) => {
                let body = Ok(String::from_utf8(body.into()).expect("a request's body is JSON"));
                (prefix, Line { id, custom_id: custom_id.to_string(), number, body })
            }
            Err(row) => {
                let failure = row.error.expect("a bad line has its cause");
                (
                    Vec::new(),
                    Line { id: row.id, custom_id: row.custom_id.to_string(), number: failure.line, body: Err(failure.message) },
                )
            }
        };

        let start = self.writer.bytes();
        self.runtime.block_on(self.writer.write(&postcard::to_vec(&line).expect("a line has only text and numbers")))?;
        self.places.push((prefix, (start, self.writer.bytes())));
        Ok(())
    }
}

/// Reads `{"requests": [...]}`, and holds one request at a time.
struct Requests<'a> {
    stager: &'a mut Stager,
    state: &'a RefCell<Reading>,
}

/// The list within that.
struct List<'a, 'b>(&'a mut Requests<'b>);

impl<'de> DeserializeSeed<'de> for Requests<'_> {
    type Value = ();

    fn deserialize<Parser: Deserializer<'de>>(self, parser: Parser) -> Result<(), Parser::Error> {
        parser.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Requests<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("an object with `requests`")
    }

    fn visit_map<Map: MapAccess<'de>>(mut self, mut map: Map) -> Result<(), Map::Error> {
        while let Some(name) = map.next_key::<String>()? {
            if name != "requests" {
                return Err(de::Error::custom(format!("{name:.40} is not supported")));
            }
            map.next_value_seed(List(&mut self))?;
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for List<'_, '_> {
    type Value = ();

    fn deserialize<Parser: Deserializer<'de>>(self, parser: Parser) -> Result<(), Parser::Error> {
        parser.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for List<'_, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("a list of requests")
    }

    fn visit_seq<Seq: SeqAccess<'de>>(self, mut list: Seq) -> Result<(), Seq::Error> {
        while let Some(json) = list.next_element::<Box<RawValue>>()? {
            self.0.state.borrow_mut().line_bytes = 0;
            if let Err(error) = self.0.stager.copy_request(&json) {
                self.0.state.borrow_mut().failure = Some(error);
                return Err(de::Error::custom("refused"));
            }
        }
        Ok(())
    }
}
