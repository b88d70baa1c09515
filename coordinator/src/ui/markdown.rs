//! Parses the Markdown of the chat's answers: CommonMark with tables, strikethrough and task lists.
//!
//! The page gets steps from which it builds elements, and never markup. HTML stays text, images are not loaded, and only http and
//! https URLs become links.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use millrace_api::auth::authenticate;
use millrace_api::body;
use millrace_api::error::ApiError;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::{Ui, typed};

/// A longer answer is shown as plain text.
const TEXT_BYTES_MAX: usize = 256 << 10;
/// Reference links can repeat a URL, so it has a limit too.
const URL_BYTES_MAX: usize = 2048;

/// One text is parsed at a time, so that the page takes at most one core from the requests.
static PARSING: Semaphore = Semaphore::const_new(1);

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Step {
    /// An element begins, and may have one attribute.
    Open(&'static str, Option<(&'static str, String)>),
    Close,
    Text(String),
}

/// Whoever may chat may use it.
pub(super) async fn parse(State(ui): State<Ui>, headers: HeaderMap, text: Body) -> Result<Response, ApiError> {
    authenticate(ui.cluster.read().policy(), ui.api_keys.as_ref(), &headers)?;
    let bytes = axum::body::to_bytes(text, TEXT_BYTES_MAX).await.map_err(|_| body::too_large(TEXT_BYTES_MAX))?;

    let permit = PARSING.acquire().await;
    let parsed = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        typed("application/json", Json(steps(&String::from_utf8_lossy(&bytes))))
    });
    parsed.await.map_err(|_| ApiError::invalid(None, "the text cannot be parsed"))
}

fn steps(text: &str) -> Vec<Step> {
    let options = Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH | Options::ENABLE_TASKLISTS;
    let mut steps = Vec::new();
    let mut is_in_head = false;
    for event in Parser::new_ext(text, options) {
        match event {
            Event::Start(tag) => {
                is_in_head |= tag == Tag::TableHead;
                steps.push(open(&tag, is_in_head));
            }
            Event::End(tag) => {
                is_in_head &= tag != TagEnd::TableHead;
                steps.push(Step::Close);
            }
            Event::Code(code) => steps.extend([Step::Open("code", None), Step::Text(code.into_string()), Step::Close]),
            Event::Rule => steps.extend([Step::Open("hr", None), Step::Close]),
            // A chat keeps the lines of its text.
            Event::SoftBreak | Event::HardBreak => steps.push(Step::Text("\n".into())),
            Event::TaskListMarker(is_done) => steps.push(Step::Text(if is_done { "☑ " } else { "☐ " }.into())),
            Event::Text(text)
            | Event::Html(text)
            | Event::InlineHtml(text)
            | Event::InlineMath(text)
            | Event::DisplayMath(text)
            | Event::FootnoteReference(text) => steps.push(Step::Text(text.into_string())),
        }
    }
    steps
}

fn open(tag: &Tag, is_in_head: bool) -> Step {
    let is_web = |url: &str| url.len() <= URL_BYTES_MAX && (url.starts_with("https://") || url.starts_with("http://"));
    let element = match tag {
        Tag::List(Some(start)) => return Step::Open("ol", Some(("start", start.to_string()))),
        Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. } if is_web(dest_url) => {
            return Step::Open("a", Some(("href", dest_url.to_string())));
        }
        Tag::Paragraph | Tag::HtmlBlock => "p",
        Tag::Heading { .. } => "h4",
        Tag::BlockQuote(_) => "blockquote",
        Tag::CodeBlock(_) => "pre",
        Tag::List(None) => "ul",
        Tag::Item => "li",
        Tag::Table(_) => "table",
        Tag::TableHead | Tag::TableRow => "tr",
        Tag::TableCell if is_in_head => "th",
        Tag::TableCell => "td",
        Tag::Emphasis => "em",
        Tag::Strong => "strong",
        Tag::Strikethrough => "del",
        _ => "span",
    };
    Step::Open(element, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outline(text: &str) -> String {
        let part = |step| match step {
            Step::Open(element, None) => format!("{element}("),
            Step::Open(element, Some((_, value))) => format!("{element}[{value}]("),
            Step::Close => ")".into(),
            Step::Text(text) => text,
        };
        steps(text).into_iter().map(part).collect()
    }

    #[test]
    fn html_stays_text_and_only_web_addresses_become_links() {
        assert_eq!(outline("_a_ ~~b~~ \\*c\\* ``d ` e``"), "p(em(a) del(b) *c* code(d ` e))");
        assert_eq!(outline("a <img src=x> b"), "p(a <img src=x> b)");
        assert_eq!(outline("[a](javascript:alert(1)) ![b](https://example.com/b)"), "p(span(a) a[https://example.com/b](b))");
        assert_eq!(outline("|a|\n|-|\n|1|"), "table(tr(th(a))tr(td(1)))");
    }
}
