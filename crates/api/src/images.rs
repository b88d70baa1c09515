//! The images of a request body, in the forms of all three chat APIs.
//!
//! [`take`] moves them out of the body and leaves a text part with a mark for each, so adapters and templates handle only text.
//! The gateway keeps the files and [`describe`]s them in the body, from which the prompt gets their tokens.

mod fetch;

use std::sync::LazyLock;

use data_encoding::{BASE64, Encoding};
use millrace_checkpoint::vision::image_mark;
use millrace_types::message::IMAGE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api_kind::Api;
use crate::error::ApiError;
use crate::fields::{Fields, Object};
pub use fetch::{AllowedHost, Fetcher};

/// Images of one request, unless the operator sets another limit.
pub const IMAGES_MAX: usize = 500;
/// Bytes that images may add to a body, and that a request's fetched images may have.
pub const IMAGES_BYTES_MAX: usize = 120 << 20;
const PATH_BYTES_MAX: usize = 4096;
/// The field that [`describe`] writes. A client's own is dropped.
const FIELD: &str = "millrace_images";

/// An image that was taken out of a body.
#[derive(Debug)]
pub struct Attachment {
    /// Where it was.
    pub place: Place,
    /// The file, or where to get it.
    pub source: Source,
}

/// How a request gives an image.
#[derive(Debug, PartialEq, Eq)]
pub enum Source {
    /// Its bytes.
    File(Vec<u8>),
    /// An HTTP or HTTPS address.
    Url(String),
}

/// Names an image in errors.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Place {
    /// Such as `image 2 (messages[0].content[3])`.
    name: String,
    param: String,
    /// On Anthropic's words for a bad image, Claude Code takes it out of the history instead of sending it with every turn.
    anthropic: bool,
    /// The client wants an error if the image would be scaled down.
    #[serde(default)]
    pub(crate) keeps_size: bool,
    /// The client wants the model to spend few tokens on the image.
    #[serde(default)]
    pub(crate) is_low_detail: bool,
    /// The pixels of the largest image that a node encodes, if that is less than the model's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pixels_max: Option<u64>,
}

/// What the prompt needs to know of an image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Description {
    /// Where it was.
    pub place: Place,
    /// The gateway's name for its file.
    pub file: [u8; 32],
    /// The file's size.
    pub file_bytes: u32,
    /// Width and height, upright.
    pub size: [u32; 2],
}

impl Description {
    /// Of the file with this digest and these bytes.
    #[must_use]
    pub fn new(place: Place, (file, bytes): ([u8; 32], &[u8]), size: [u32; 2]) -> Self {
        Self { place, file, file_bytes: bytes.len() as u32, size }
    }
}

impl Place {
    /// A 400. `problem` continues the sentence that the image's name begins.
    #[must_use]
    pub fn error(&self, problem: impl std::fmt::Display) -> ApiError {
        let lead = if self.anthropic { "Could not process image: " } else { "" };
        let error = ApiError::invalid(None, format!("{lead}{} {problem}", self.name));
        ApiError { code: "invalid_image", param: Some(self.param.clone()), ..error }
    }

    /// A 429: see [`ApiError::no_memory`]. It lacks Anthropic's words for a bad image unless no retry can help.
    #[must_use]
    pub fn no_memory(&self, problem: impl std::fmt::Display, is_final: bool) -> ApiError {
        let ApiError { message, param, .. } = Self { anthropic: self.anthropic && is_final, ..self.clone() }.error(problem);
        ApiError { param, ..ApiError::no_memory(message, is_final) }
    }
}

/// A cheap test that spares most bodies without images a second parsing.
#[must_use]
pub fn may_have_images(body: &[u8]) -> bool {
    let has = |text: &str| ["\"image_url\"", "\"input_image\"", "\"image\""].iter().any(|word| text.contains(word));
    str::from_utf8(body).is_ok_and(has)
}

/// Takes the images out of a body, in order, also those in tool results.
///
/// # Errors
/// There are more than `images_max`, or one is not given in a usable form.
pub fn take(api: Api, body: &mut Object, images_max: usize) -> Result<Vec<Attachment>, ApiError> {
    let param = if api == Api::Responses { "input" } else { "messages" };
    let mut parts = Vec::new();
    for (index, item) in body.get_mut(param).and_then(Value::as_array_mut).into_iter().flatten().enumerate() {
        find(item, format!("{param}[{index}]"), &mut parts);
    }
    let place = |index: usize, path: &str| Place {
        name: format!("image {} ({path})", index + 1),
        param: param.into(),
        anthropic: api == Api::Messages,
        keeps_size: false,
        is_low_detail: false,
        pixels_max: None,
    };
    if let Some((path, _)) = parts.get(images_max) {
        let problem = format!("is over the limit of {images_max} images in a request, which has {}", parts.len());
        return Err(place(images_max, path).error(problem));
    }
    let take = |(index, (path, part)): (usize, (String, &mut Value))| {
        let mut place = place(index, &path);
        place.keeps_size = keeps_size(part).map_err(|problem| place.error(problem))?;
        place.is_low_detail = part["detail"] == "low" || part["image_url"]["detail"] == "low";
        let source = source(part).map_err(|problem| place.error(problem))?;
        let mut text = json!({"type": "text", "text": image_mark(index)});
        for marker in ["cache_control", "prompt_cache_breakpoint"] {
            part.get(marker).into_iter().for_each(|value| text[marker] = value.clone());
        }
        *part = text;
        Ok(Attachment { place, source })
    };
    parts.into_iter().enumerate().map(take).collect()
}

/// Removes the results of tools from a body, so that [`take`] finds only the images that a user has attached.
pub fn clear_tool_results(api: Api, body: &mut Object) {
    let param = if api == Api::Responses { "input" } else { "messages" };
    for item in body.get_mut(param).and_then(Value::as_array_mut).into_iter().flatten() {
        if item["role"] == "tool" || item["role"] == "function" || item.get("output").is_some() {
            *item = Value::Null;
        }
        let blocks = item.get_mut("content").and_then(Value::as_array_mut).into_iter().flatten();
        for result in blocks.filter(|block| block["type"] == "tool_result") {
            *result = Value::Null;
        }
    }
}

/// Tells the prompt which images the marks in `body` stand for. Call it on every body that a client sends.
pub fn describe(body: &mut Object, images: &[Description]) {
    body.shift_remove(FIELD);
    if !images.is_empty() {
        body.insert(FIELD.into(), json!(images));
    }
}

/// What [`describe`] has written.
pub(crate) fn described(fields: Fields) -> Result<Vec<Description>, ApiError> {
    fields.get(FIELD).map_or(Ok(Vec::new()), |images| Vec::deserialize(images).map_err(|_| ApiError::unsupported(FIELD)))
}

/// Collects the image parts below a message, an input item or a tool result.
fn find<'a>(item: &'a mut Value, path: String, found: &mut Vec<(String, &'a mut Value)>) {
    let lists = item.as_object_mut().into_iter().flatten().filter(|(name, _)| matches!(name.as_str(), "content" | "output"));
    for (name, list) in lists {
        for (index, part) in list.as_array_mut().into_iter().flatten().enumerate() {
            let path = || format!("{path}.{name}[{index}]");
            match part["type"].as_str() {
                Some("image_url" | "input_image" | "image") => found.push((path(), part)),
                None if part.get("image_url").is_some() => found.push((path(), part)),
                Some("tool_result") => find(part, path(), found),
                _ => {}
            }
        }
    }
}

/// Reads Anthropic's `transformations`.
fn keeps_size(part: &Value) -> Result<bool, String> {
    let mut all = match &part["transformations"] {
        Value::Null => return Ok(false),
        Value::Object(all) => all.iter().filter(|(_, value)| !value.is_null()),
        _ => return Err("has transformations that are not an object".into()),
    };
    all.try_fold(false, |_, (name, value)| match (name.as_str(), value.as_str()) {
        ("oversized_image", Some(choice @ ("error" | "downsize"))) => Ok(choice == "error"),
        ("oversized_image", _) => Err("has a transformations.oversized_image other than downsize or error".into()),
        _ => Err(format!("has transformations.{name:.40}, which is not supported")),
    })
}

fn source(part: &Value) -> Result<Source, String> {
    let (source, url) = (&part["source"], &part["image_url"]);
    let Some(text) =
        [&url["url"], url, &source["data"], &source["url"], &part["url"], &part["image"]].iter().find_map(|v| v.as_str())
    else {
        let is_stored = !(part["file_id"].is_null() && source["file_id"].is_null());
        return Err(if is_stored { "has a file_id, but this server stores no files" } else { "has neither a URL nor data" }.into());
    };
    let text = text.trim_start();
    let scheme = text[..text.floor_char_boundary(16)].split_once(':').map(|(scheme, _)| scheme.to_ascii_lowercase());
    match scheme.as_deref() {
        _ if is_path(text, scheme.as_deref()) => Err("is a file's path, and this server reads no files; send a data URL".into()),
        None => base64(text),
        Some("http" | "https") => Ok(Source::Url(text.trim_end().into())),
        Some("data") => match text.split_once(',') {
            Some((head, data)) if head.trim_end().to_ascii_lowercase().ends_with("base64") => base64(data),
            _ => Err("is a data URL without `;base64,`".into()),
        },
        Some(other) => Err(format!("has a {other}: URL; send a data URL, base64, or an HTTP address")),
    }
}

/// Base64 has no dot, backslash or tilde, and of the formats only a JPEG's begins with a slash.
fn is_path(text: &str, scheme: Option<&str>) -> bool {
    let is_short = text.len() <= PATH_BYTES_MAX;
    match scheme {
        Some(scheme) => scheme == "file" || scheme.len() == 1,
        None => is_short && (text.contains(['.', '\\', '~']) || text.starts_with('/') && !text.starts_with("/9j/")),
    }
}

/// Also with line breaks, without padding, in the URL-safe alphabet, or percent-encoded.
fn base64(text: &str) -> Result<Source, String> {
    static LENIENT: LazyLock<Encoding> = LazyLock::new(|| {
        let mut form = BASE64.specification();
        (form.padding, form.check_trailing_bits, form.ignore) = (None, false, " \t\r\n=".into());
        (form.translate.from, form.translate.to) = ("-_".into(), "+/".into());
        form.encoding().expect("the specification is valid")
    });
    let escapes = [("%2B", "+"), ("%2F", "/"), ("%3D", "="), ("%2b", "+"), ("%2f", "/"), ("%3d", "=")];
    if text.len() > 2 * IMAGE_BYTES_MAX {
        return Err(format!("has {} bytes of base64; the limit is {IMAGE_BYTES_MAX} once decoded", text.len()));
    }
    let unescaped = || escapes.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to));
    let file = BASE64.decode(text.as_bytes()).or_else(|_| LENIENT.decode(unescaped().as_bytes()));
    match file.map_err(|error| format!("is not valid base64 ({error})"))? {
        file if file.len() > IMAGE_BYTES_MAX => Err(format!("has {} bytes; the limit is {IMAGE_BYTES_MAX}", file.len())),
        file => Ok(Source::File(file)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(api: Api, body: Value, images_max: usize) -> Result<(Vec<Attachment>, Value), String> {
        let Value::Object(mut body) = body else { panic!("not an object") };
        let images = take(api, &mut body, images_max).map_err(|error| error.message)?;
        Ok((images, body.into()))
    }

    fn of_url(url: &str) -> Result<Source, String> {
        source(&json!({"type": "image_url", "image_url": {"url": url}}))
    }

    #[test]
    fn base64_is_read_as_clients_write_it() {
        for url in
            ["data:image/png;base64,+/8=", "DATA:;BASE64,+/8", " data:a/b;charset=utf-8;base64,+/\r\n8=\n", "-_8", "%2B%2f8%3D"]
        {
            assert_eq!(of_url(url), Ok(Source::File(vec![0xfb, 0xff])), "{url}");
        }
        assert_eq!(of_url("HTTPS://a.example/b.png"), Ok(Source::Url("HTTPS://a.example/b.png".into())));
        for path in ["file:///a.png", "cat.png", "/home/me/cat", "./猫.jpg", "~/cat", r"C:\Users\cat.png", r"\\host\cat"] {
            assert!(of_url(path).unwrap_err().starts_with("is a file's path"), "{path}");
        }
        assert_eq!(of_url("/9j/"), Ok(Source::File(vec![0xff, 0xd8, 0xff])));
        for (url, words) in [("s3://a/b.png", "has a s3: URL"), ("data:image/png,abc", "without"), ("a!", "not valid base64")] {
            assert!(of_url(url).unwrap_err().contains(words), "{url}");
        }
        assert!(of_url(&"A".repeat(IMAGE_BYTES_MAX / 3 * 4 + 4)).unwrap_err().contains("the limit is 33554432"));
    }

    #[test]
    fn images_in_tool_results_become_marks_that_keep_their_breakpoints() {
        let image = json!({"type": "image", "source": {"type": "base64", "data": "AQ=="}, "cache_control": {"type": "ephemeral"}});
        let body = json!({"messages": [{"content": "hi"}, {"content": [{"type": "tool_result", "content": [image]}, image]}]});
        let (images, left) = taken(Api::Messages, body.clone(), 2).unwrap();
        assert_eq!(images[0].place.name, "image 1 (messages[1].content[0].content[0])");
        let mark = json!({"type": "text", "text": image_mark(1), "cache_control": {"type": "ephemeral"}});
        assert_eq!(left["messages"][1]["content"][1], mark);
        let error = taken(Api::Messages, body, 1).unwrap_err();
        assert!(error.starts_with("Could not process image: image 2 (messages[1].content[1]) is over the limit of 1"), "{error}");
        let output = json!({"input": [{"type": "function_call_output", "output": [{"type": "input_image", "file_id": "f"}]}]});
        assert!(taken(Api::Responses, output, 1).unwrap_err().starts_with("image 1 (input[0].output[0]) has a file_id"));
    }
}
