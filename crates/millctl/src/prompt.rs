//! A prompt on the command line, in one of three forms, and the question about it.

use anyhow::Result;
use clap::Args;
use millrace_admin::Request;
use millrace_admin::prompt::{self, HttpBody};
use millrace_api::body::BODY_BYTES_MAX;

use super::exit::Exit;
use super::output::Ask;

/// A prompt in one of three forms.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct PromptForm {
    /// Text; @FILE reads it from a file, and @- from standard input
    #[arg(long)]
    pub(super) prompt: Option<String>,
    /// Token ids: 1,2,3
    #[arg(long, value_delimiter = ',')]
    pub(super) tokens: Option<Vec<u32>>,
    /// A chat: a JSON array of messages; @FILE reads it from a file, and @- from standard input
    #[arg(long)]
    pub(super) messages: Option<String>,
}

/// Selects one of the cluster's models.
#[derive(Args, Clone, Debug)]
pub(crate) struct OfModel {
    /// Only this model; needed with a prompt when the cluster serves several
    #[arg(long, value_name = "NAME")]
    pub(super) model: Option<String>,
}

/// A question about a prompt.
#[derive(Args, Clone, Debug)]
pub struct Prompt {
    #[command(flatten)]
    form: PromptForm,
    #[command(flatten)]
    model: OfModel,
    /// The tenant whose cache is meant [default: the default tenant]
    #[arg(long)]
    tenant: Option<String>,
    #[command(flatten)]
    pub(super) ask: Ask,
}

impl Prompt {
    /// The request that `about` makes of this prompt.
    pub(super) fn request(&self, about: fn(prompt::Prompt) -> Request) -> Result<Request> {
        within_limit(about(self.form.read(self.tenant.clone(), self.model.model.clone())?))
    }

    /// The request that `about` makes of an HTTP body, which `--request` gives in place of a prompt.
    pub(super) fn request_of_body(&self, body: &str, api: Option<String>, about: fn(HttpBody) -> Request) -> Result<Request> {
        within_limit(about(HttpBody {
            request: json_or_file(body)?,
            tenant: self.tenant.clone(),
            model: self.model.model.clone(),
            api,
        }))
    }
}

impl PromptForm {
    pub(super) fn read(&self, tenant: Option<String>, model: Option<String>) -> Result<prompt::Prompt> {
        let text = self.prompt.as_deref().map(at_file).transpose()?;
        let chat = self.messages.as_deref().map(json_or_file).transpose()?;
        let messages = chat.as_deref().map(serde_json::from_str).transpose();
        let messages = messages.map_err(|error| Exit::Usage.error(format!("--messages: {error}")))?;
        Ok(prompt::Prompt { tokens: self.tokens.clone(), text, messages, tenant, model, max_new: None })
    }
}

/// Refuses a request that no coordinator would take. One over the size of a frame could not even be sent.
pub(super) fn within_limit(request: Request) -> Result<Request> {
    let bytes = request.encode(false).len();
    if bytes > BODY_BYTES_MAX {
        let limit = format!("a coordinator takes at most {BODY_BYTES_MAX} ({} MiB)", BODY_BYTES_MAX >> 20);
        return Err(Exit::Failed.error(format!("the input is too large: as a query it has {bytes} bytes, and {limit}")));
    }
    Ok(request)
}

fn at_file(text: &str) -> Result<String> {
    text.strip_prefix('@').map_or_else(|| Ok(text.to_owned()), read_file)
}

/// The text of a JSON argument. A file's name needs no `@` here, since it cannot be mistaken for JSON.
fn json_or_file(text: &str) -> Result<String> {
    if text == "-" || std::path::Path::new(text).exists() {
        return read_file(text);
    }
    if !text.trim_start_matches('\u{feff}').trim_start().starts_with(['{', '[', '@']) {
        return Err(Exit::Usage.error(format!("{:?} is neither JSON nor the name of a file", format!("{text:.100}"))));
    }
    at_file(text)
}

fn read_file(path: &str) -> Result<String> {
    if path == "-" {
        return Ok(millrace_files::text::read_stdin()?);
    }
    Ok(millrace_files::text::read_verbatim(path.as_ref())?)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        prompt: Prompt,
    }

    #[test]
    fn a_prompt_file_loses_its_byte_order_mark_and_keeps_its_line_ends() {
        let case = |name: &str| format!("{}/../../tests/data/files/prompt.{name}.txt", env!("CARGO_MANIFEST_DIR"));
        assert_eq!(at_file(&format!("@{}", case("bom"))).unwrap(), std::fs::read_to_string(case("clean")).unwrap());
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"\xff\xfea\0\r\0\n\0\xe9\0").unwrap();
        assert_eq!(at_file(&format!("@{}", file.path().display())).unwrap(), "a\r\né");
    }

    #[test]
    fn a_prompt_may_be_text_tokens_a_chat_or_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p");
        std::fs::write(&path, "from a file").unwrap();
        let query = |flag: &str, value: &str| {
            Line::parse_from(["x", flag, value]).prompt.request(Request::CacheLookup).map(|request| json!(request))
        };
        let file = query("--prompt", &format!("@{}", path.display())).unwrap();
        assert_eq!(file, json!({"q": "cache_lookup", "text": "from a file"}));
        assert_eq!(query("--tokens", "1,2").unwrap()["tokens"], json!([1, 2]));
        assert_eq!(query("--messages", "[{\"role\":\"user\"}]").unwrap()["messages"][0]["role"], "user");
        assert_eq!(Exit::of(&query("--messages", "nonsense").unwrap_err()), Exit::Usage);
        assert!(Line::try_parse_from(["x"]).is_err() && Line::try_parse_from(["x", "--prompt", "a", "--tokens", "1"]).is_err());
    }
}
