//! The formats of stored responses: their ids, their items as OpenAI lists them, and the body that a request has once its ids have
//! become items. Does no I/O; the gateway reads and writes the store.
//!
//! A stored item is one line of JSON that begins with its id, so a history is put together without being parsed.

mod legacy;

use std::fmt;
use std::ops::Range;

use axum::http::StatusCode;
use bytes::Bytes;
use millrace_checkpoint::MESSAGES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::adapters::{Api, Event, compaction};
use crate::error::ApiError;
use crate::fields::{Fields, Object};

/// `item_reference`s of one request. Each is a read from the store.
const REFERENCES_MAX: usize = 4096;
/// Input items are numbered from here, and output items from 0.
const FIRST_INPUT: usize = 1 << 31;
/// A response's `tools` or `instructions` of this size are stored once for all responses that repeat them.
const SHARED_BYTES_MIN: usize = 2 << 10;
const PAGE_DEFAULT: usize = 20;
const PAGE_MAX: usize = 100;

/// The id of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ResponseId(pub u128);

impl ResponseId {
    /// `None` for an id that this server cannot have given.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(u128::from_str_radix(text.strip_prefix("resp_")?, 16).ok()?);
        (id.to_string() == text).then_some(id)
    }

    /// The response that named an item.
    #[must_use]
    pub fn of_item(item: &str) -> Option<Self> {
        let digits = item.split_once('_').map(|(_, digits)| digits).filter(|digits| digits.len() == 40)?;
        u128::from_str_radix(digits.get(..32)?, 16).ok().map(Self)
    }

    /// An item's id holds its response's, so the store needs no index of items.
    pub(super) fn item(self, prefix: &str, number: usize) -> String {
        format!("{prefix}_{:032x}{number:08x}", self.0)
    }
}

impl fmt::Display for ResponseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Api::Responses.response_id(self.0))
    }
}

impl From<ResponseId> for String {
    fn from(id: ResponseId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for ResponseId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("not the id of a response")
    }
}

/// An input item of a request.
#[derive(Clone, Debug)]
pub struct Item {
    /// A line without its line feed; empty while it is a reference.
    pub json: Bytes,
    /// The id of the stored item that it stands for.
    pub reference: Option<String>,
    /// If it has no id yet: how its id will begin.
    prefix: Option<&'static str>,
}

impl Item {
    pub(super) fn read(item: Fields) -> Result<Self, ApiError> {
        let kind = super::item_type(item)?;
        if kind == "item_reference" {
            return Ok(Self { json: Bytes::new(), reference: Some(item.required("id", Fields::string)?.into()), prefix: None });
        }
        let id = item.get("id").filter(|id| id.as_str().is_some_and(|id| !id.is_empty()));
        let mut listed: Object = id.map(|id| ("id".to_owned(), id.clone())).into_iter().collect();
        let given = item.all().iter().filter(|(name, value)| *name != "id" && !value.is_null());
        listed.extend(given.map(|(name, value)| (name.clone(), value.clone())));
        let prefix = complete(kind, &mut listed);
        Ok(Self { json: Value::Object(listed).to_string().into(), reference: None, prefix: id.is_none().then_some(prefix) })
    }

    /// Appends its line as input `index` of a response.
    pub fn write(&self, response: ResponseId, index: usize, out: &mut Vec<u8>) {
        match self.prefix {
            Some(prefix) => {
                out.extend_from_slice(line_start(&response.item(prefix, FIRST_INPUT + index)).as_bytes());
                out.extend_from_slice(&self.json[1..]);
            }
            None => out.extend_from_slice(&self.json),
        }
        out.push(b'\n');
    }
}

/// What the line of the item with this id begins with.
#[must_use]
pub fn line_start(id: &str) -> String {
    format!("{{\"id\":{},", json!(id))
}

/// Adds what a request may leave out and a listed item must have. Returns the prefix of such an item's id.
fn complete(kind: &str, item: &mut Object) -> &'static str {
    let is_assistant = item.get("role").is_some_and(|role| role == "assistant");
    if let Some(content) = item.get_mut("content").filter(|content| kind == "message" && content.is_string()) {
        *content = json!([{"type": "text", "text": content.take()}]);
    }
    let lists = item.iter_mut().filter(|(name, _)| kind != "reasoning" && matches!(name.as_str(), "content" | "output"));
    let parts = lists.filter_map(|(_, list)| list.as_array_mut()).flatten();
    parts.filter_map(Value::as_object_mut).for_each(|part| complete_part(part, is_assistant));
    let (prefix, default) = match kind {
        "message" => ("msg", None),
        "reasoning" => ("rs", Some(("summary", json!([])))),
        "function_call" => ("fc", None),
        "function_call_output" => ("fco", None),
        "custom_tool_call" => ("ctc", None),
        "custom_tool_call_output" => ("ctco", None),
        "tool_search_call" => ("tsc", Some(("execution", json!("client")))),
        "tool_search_output" => ("tso", Some(("execution", json!("client")))),
        "additional_tools" => ("at", Some(("role", json!("developer")))),
        _ => ("item", None),
    };
    for (name, value) in [("type", json!(kind)), ("status", json!("completed"))].into_iter().chain(default) {
        item.entry(name).or_insert(value);
    }
    prefix
}

fn complete_part(part: &mut Object, is_assistant: bool) {
    match part.get("type").and_then(Value::as_str) {
        Some("text" | "input_text" | "output_text") if is_assistant => {
            part["type"] = "output_text".into();
            part.entry("annotations").or_insert(json!([]));
        }
        Some("text" | "output_text") => part["type"] = "input_text".into(),
        Some("input_image") => drop(part.entry("detail").or_insert("auto".into())),
        _ => {}
    }
}

/// What a request asks of the store.
pub struct Request {
    /// Its response is to be stored.
    pub store: bool,
    /// The response that it continues.
    pub previous: Option<ResponseId>,
    /// The id of the conversation that it continues, as the client wrote it.
    pub conversation: Option<String>,
    pub is_background: bool,
    /// Its own input.
    pub items: Vec<Item>,
    /// Its other fields, as a JSON object.
    rest: String,
}

impl Request {
    /// `None` for a request that needs no store.
    ///
    /// # Errors
    /// Names the field.
    pub fn read(mut body: Object) -> Result<Option<Self>, ApiError> {
        let fields = Fields::new(&body);
        let previous = fields.string("previous_response_id")?.filter(|id| !id.is_empty());
        let previous = previous.map(|id| ResponseId::parse(id).ok_or_else(|| no_previous(id))).transpose()?;
        let text = fields.get("input").filter(|input| input.is_string()).map(|text| json!({"role": "user", "content": text}));
        let given = text.as_ref().map_or_else(|| fields.list("input"), |message| Ok(std::slice::from_ref(message)))?;
        let given = given.iter().map(|item| Fields::within("input", item)).collect::<Result<Vec<_>, _>>()?;
        let references = given.iter().filter(|item| super::item_type(**item) == Ok("item_reference")).count();
        if references > REFERENCES_MAX {
            return Err(fields.invalid("input", format!("has {references} item references; the limit is {REFERENCES_MAX}")));
        }
        let is_message = |kind: &str| kind == "message" || kind.ends_with("_output");
        let messages = given.iter().filter(|item| super::item_type(**item).is_ok_and(is_message)).count();
        if messages > MESSAGES_MAX {
            return Err(fields.invalid("input", format!("has {messages} messages; the limit is {MESSAGES_MAX}")));
        }
        let store = fields.boolean("store")?.unwrap_or(true);
        let is_background = fields.flag("background")?;
        if is_background && !store {
            return Err(fields.invalid("background", "needs `store: true`"));
        }
        let conversation = conversation_of(fields)?;
        if conversation.is_some() && previous.is_some() {
            return Err(fields.invalid("conversation", "cannot be used with `previous_response_id`"));
        }
        if !store && previous.is_none() && conversation.is_none() && references == 0 {
            return Ok(None);
        }
        let items = given.into_iter().map(Item::read).collect::<Result<_, _>>()?;
        body.retain(|name, _| !["input", "previous_response_id", "conversation", "background"].contains(&name.as_str()));
        Ok(Some(Self { store, previous, conversation, is_background, items, rest: Value::Object(body).to_string() }))
    }

    /// Whether the adapter needs [`Self::body`] in place of the client's.
    #[must_use]
    pub fn needs_history(&self) -> bool {
        self.previous.is_some()
            || self.conversation.is_some()
            || self.is_background
            || self.items.iter().any(|item| item.reference.is_some())
    }

    /// The size of [`Self::body`], about.
    #[must_use]
    pub fn body_bytes(&self, history: &[Bytes]) -> usize {
        self.rest.len() + self.input(history).map(|item| item.len() + 1).sum::<usize>()
    }

    /// Appends the body of a request that gives the same prompt without the store. All references must have their `json`.
    pub fn body(&self, history: &[Bytes], out: &mut Vec<u8>) {
        out.extend_from_slice(b"{\"input\":[");
        for (index, item) in self.input(history).enumerate() {
            out.extend((index > 0).then_some(b','));
            let is_stored = index < history.len() || self.items[index - history.len()].reference.is_some();
            let cleaned = if is_stored { legacy::without_refused_fields(item) } else { None };
            out.extend_from_slice(cleaned.as_deref().unwrap_or(item));
        }
        out.extend_from_slice(if self.rest == "{}" { b"]" } else { b"]," });
        out.extend_from_slice(&self.rest.as_bytes()[1..]);
    }

    fn input<'a>(&'a self, history: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        history.iter().chain(self.items.iter().map(|item| &item.json))
    }
}

fn conversation_of(fields: Fields) -> Result<Option<String>, ApiError> {
    let Some(given) = fields.get("conversation").filter(|given| !crate::fields::is_off(given)) else { return Ok(None) };
    let id = given.as_str().or(given["id"].as_str());
    id.map(|id| Some(id.to_owned())).ok_or_else(|| fields.invalid("conversation", "must be an id, or an object with one"))
}

/// Drops the items that a summary stands for, so that they do not count against the limit of a body.
pub fn drop_compacted(history: &mut Vec<Bytes>) {
    let is_summary = |item: &Bytes| {
        compaction::may_have_compaction(Api::Responses, item)
            && serde_json::from_slice(item).is_ok_and(|item| compaction::is_readable(&item))
    };
    history.drain(..history.iter().rposition(is_summary).unwrap_or(0));
}

/// A finished response, as it is stored.
#[derive(Clone)]
pub struct Finished {
    /// The response object.
    pub json: Bytes,
    /// The lines of its output items, without log probabilities, which no later prompt needs.
    pub items: Vec<String>,
    /// The large values in `json` that clients repeat in every turn, in order.
    pub repeated: Vec<Range<usize>>,
}

impl Finished {
    /// Of a response object.
    #[must_use]
    pub fn new(mut response: Value) -> Self {
        let json = response.to_string();
        let place = |name: &str| {
            let value = response.get(name).map(Value::to_string).filter(|value| value.len() >= SHARED_BYTES_MIN)?;
            let start = json.find(&format!("\"{name}\":{value}"))? + name.len() + 3;
            Some(start..start + value.len())
        };
        let mut repeated: Vec<_> = ["instructions", "tools"].into_iter().filter_map(place).collect();
        repeated.sort_by_key(|range| range.start);
        repeated.dedup_by(|later, earlier| later.start < earlier.end);
        let line = |item: &mut Value| {
            let parts = item.get_mut("content").and_then(Value::as_array_mut).into_iter().flatten();
            parts.filter_map(|part| part.get_mut("logprobs")).for_each(|logprobs| *logprobs = json!([]));
            let mut line = Object::from_iter([("id".to_owned(), Value::Null)]);
            line.extend(item.as_object_mut().map(std::mem::take).unwrap_or_default());
            Value::Object(line).to_string()
        };
        Self { json: json.into(), items: response["output"].as_array_mut().into_iter().flatten().map(line).collect(), repeated }
    }

    /// Of the last event of a stream.
    #[must_use]
    pub fn of_event(event: &Event) -> Self {
        Self::new(event.json()["response"].take())
    }

    /// The response object of one that could not be stored.
    #[must_use]
    pub fn unstored(&self, reason: &ApiError) -> Value {
        let mut response: Value = serde_json::from_slice(&self.json).unwrap_or_default();
        (response["store"], response["millrace_store_error"]) =
            (false.into(), json!({"code": reason.code, "message": reason.message}));
        response
    }

    /// The same for the event that it came from.
    #[must_use]
    pub fn unstored_event(&self, event: &Event, reason: &ApiError) -> Event {
        let mut data = event.json();
        data["response"] = self.unstored(reason);
        Event::typed(&data)
    }
}

/// The query of `GET /v1/responses/{id}/input_items`.
#[derive(Debug, PartialEq, Eq)]
pub struct Page {
    after: Option<String>,
    limit: usize,
    ascending: bool,
}

impl Page {
    /// All items, oldest first.
    pub const ALL: Self = Self { after: None, limit: usize::MAX, ascending: true };

    /// # Errors
    /// Names the parameter.
    pub fn read(query: &str) -> Result<Self, ApiError> {
        let mut page = Self { after: None, limit: PAGE_DEFAULT, ascending: false };
        for (name, value) in parameters(query) {
            match (name.as_str(), value.as_str()) {
                ("after", _) => page.after = Some(value),
                ("order", "asc" | "desc") => page.ascending = value == "asc",
                ("order", _) => return Err(ApiError::invalid("order", "order must be asc or desc")),
                ("limit", _) => {
                    let limit = value.parse().ok().filter(|limit| (1..=PAGE_MAX).contains(limit));
                    page.limit = limit.ok_or_else(|| ApiError::invalid("limit", format!("limit must be from 1 to {PAGE_MAX}")))?;
                }
                ("before", _) => return Err(ApiError::unsupported("before")),
                _ => {}
            }
        }
        Ok(page)
    }

    /// The list's JSON. `items` are in the order of the prompt.
    ///
    /// # Errors
    /// `after` is not among them.
    pub fn of(&self, mut items: Vec<Bytes>) -> Result<Vec<u8>, ApiError> {
        if !self.ascending {
            items.reverse();
        }
        // The last one with the id, so that paging ends even if a client has used an id twice.
        let after = |id: &String| {
            let start = line_start(id);
            items.iter().rposition(|item| item.starts_with(start.as_bytes())).ok_or_else(|| no_item("after", id))
        };
        let rest = &items[self.after.as_ref().map(after).transpose()?.map_or(0, |at| at + 1)..];
        let page = &rest[..rest.len().min(self.limit)];
        let id = |item: Option<&Bytes>| {
            let first_value = item.and_then(|item| item.strip_prefix(b"{\"id\":")).unwrap_or_default();
            json!(String::deserialize(&mut serde_json::Deserializer::from_slice(first_value)).unwrap_or_default())
        };
        let (first, last, has_more) = (id(page.first()), id(page.last()), rest.len() > page.len());
        let head = format!(r#"{{"object":"list","first_id":{first},"last_id":{last},"has_more":{has_more},"data":["#);
        Ok([head.as_bytes(), &page.join(&b','), b"]}"].concat())
    }
}

/// The query of `GET /v1/responses/{id}`. If it asks for a stream, this is the number of the first event that it wants.
///
/// # Errors
/// Names the parameter.
pub fn first_event(query: &str) -> Result<Option<u64>, ApiError> {
    let parameters = parameters(query);
    let value = |wanted| parameters.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
    if value("stream").is_none_or(|stream| stream == "false") {
        return Ok(None);
    }
    let after = value("starting_after").map(str::parse::<u64>).transpose();
    let after = after.map_err(|_| ApiError::invalid("starting_after", "starting_after must be the number of an event"))?;
    Ok(Some(after.map_or(0, |after| after.saturating_add(1))))
}

/// The decoded pairs of a URL's query.
#[must_use]
pub fn parameters(query: &str) -> Vec<(String, String)> {
    let mut url = reqwest::Url::parse("query:").expect("a scheme is a URL");
    url.set_query(Some(query));
    url.query_pairs().into_owned().collect()
}

/// The body of a successful `DELETE`.
#[must_use]
pub fn deleted(id: ResponseId) -> Value {
    json!({"id": id, "object": "response.deleted", "deleted": true})
}

/// For a response in a path.
#[must_use]
pub fn no_response(id: &str) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "response_not_found", format!("Response with id '{id:.80}' not found. {WHY}"))
}

/// For a response in a request's chain.
#[must_use]
pub fn no_previous(id: &str) -> ApiError {
    let message = format!("Previous response with id '{id:.80}' not found. {WHY} Send the whole history in `input`.");
    ApiError { code: "previous_response_not_found", ..ApiError::invalid("previous_response_id", message) }
}

/// For an item that `param` names.
#[must_use]
pub fn no_item(param: &'static str, id: &str) -> ApiError {
    let message = format!("Item with id '{id:.80}' not found. {WHY}");
    ApiError { status: StatusCode::NOT_FOUND, code: "item_not_found", ..ApiError::invalid(param, message) }
}

const WHY: &str = "It was deleted, has expired, or was never stored.";

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ResponseId = ResponseId(0xabc);

    fn request(body: Value) -> Result<Option<Request>, ApiError> {
        Request::read(body.as_object().unwrap().clone())
    }

    fn lines(input: Value) -> Vec<Bytes> {
        let mut out = Vec::new();
        let items = request(json!({"input": input})).unwrap().unwrap().items;
        items.iter().enumerate().for_each(|(index, item)| item.write(ID, index, &mut out));
        out.trim_ascii_end().split(|byte| *byte == b'\n').map(Bytes::copy_from_slice).collect()
    }

    #[test]
    fn ids_have_one_spelling_and_items_name_their_response() {
        assert_eq!(ResponseId::parse(&ID.to_string()), Some(ID));
        for other in ["resp_abc", "resp_../x", &ID.to_string().replace("abc", "ABC"), &ID.to_string().replace("_0", "_+")] {
            assert_eq!(ResponseId::parse(other), None, "{other}");
        }
        assert_eq!(ResponseId::of_item(&ID.item("fco", FIRST_INPUT + 1)), Some(ID));
        assert_eq!(["msg_1", "", &format!("m_a{}", "€".repeat(13))].map(ResponseId::of_item), [None; 3]);
    }

    #[test]
    fn a_request_with_its_history_is_a_plain_one() {
        assert!(request(json!({"input": "a", "store": false})).unwrap().is_none());
        let history = lines(json!("one\ntwo"));
        for rest in [json!({}), json!({"model": "m"})] {
            let mut body = rest.clone();
            (body["previous_response_id"], body["input"]) = (json!(ID), json!([{"role": "assistant", "content": "b"}]));
            let mut out = Vec::new();
            request(body).unwrap().unwrap().body(&history, &mut out);
            let mut plain: Value = serde_json::from_slice(&out).unwrap();
            let input = plain.as_object_mut().unwrap().shift_remove("input").unwrap();
            assert_eq!((plain, &input[0]["content"]), (rest, &json!([{"type": "input_text", "text": "one\ntwo"}])));
            assert_eq!(input[1]["content"], json!([{"type": "output_text", "text": "b", "annotations": []}]));
        }
        let many = vec![json!({"id": "a"}); REFERENCES_MAX + 1];
        for (body, param) in [(json!({"input": many}), "input"), (json!({"input": [1]}), "input"), (json!({"store": 1}), "store")] {
            assert_eq!(request(body).err().unwrap().param.as_deref(), Some(param));
        }
    }

    #[test]
    fn pages_follow_each_other_in_both_orders() {
        let items = lines(["a", "b c", "d"].map(|id| json!({"role": "user", "content": "x", "id": id})).into());
        let page = |query: &str| {
            let list: Value = serde_json::from_slice(&Page::read(query)?.of(items.clone())?).unwrap();
            Ok(json!([list["first_id"], list["last_id"], list["data"].as_array().unwrap().len(), list["has_more"]]))
        };
        assert_eq!(page(""), Ok(json!(["d", "a", 3, false])));
        assert_eq!(page("order=asc&limit=2"), Ok(json!(["a", "b c", 2, true])));
        assert_eq!(page("after=b%20c&include[]=x"), Ok(json!(["a", "a", 1, false])));
        assert_eq!(page("after=a"), Ok(json!(["", "", 0, false])));
        for (query, param) in [("limit=0", "limit"), ("limit=101", "limit"), ("order=up", "order"), ("after=b", "after")] {
            assert_eq!(page(query).map_err(|error: ApiError| error.param), Err(Some(param.into())));
        }
    }
}
