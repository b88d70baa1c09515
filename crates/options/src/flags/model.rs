//! vLLM's flags that describe the served model. Nodes, coordinators and `millctl serve` all take them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use millrace_types::limits::NAME_BYTES_MAX;

/// The flags, for `#[command(flatten)]` beside `--model` and `--model-name`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ModelFlags {
    /// Names that clients may use for the model; responses and metrics carry the first
    #[arg(long, value_name = "NAME", num_args = 1.., value_parser = parse_name)]
    pub served_model_name: Vec<String>,
    /// Branch, tag or commit of a Hugging Face model
    #[arg(long)]
    pub revision: Option<String>,
    /// Most tokens of prompt and output together, such as 8192, 8k (8,000) or 8K (8,192); `auto` takes the model's context length, or as
    /// much of it as fits in the KV pool
    #[arg(long, value_name = "TOKENS", allow_negative_numbers = true)]
    pub max_model_len: Option<ModelLen>,
}

impl ModelFlags {
    /// `--max-model-len`, if it is a number.
    #[must_use]
    pub fn tokens_max(&self) -> Option<usize> {
        match self.max_model_len? {
            ModelLen::Auto => None,
            ModelLen::Tokens(tokens) => Some(tokens as usize),
        }
    }

    /// The context length to serve of a model that has `positions`.
    ///
    /// # Errors
    /// `--max-model-len` is larger.
    pub fn context(&self, positions: usize) -> Result<usize, String> {
        match self.tokens_max() {
            Some(tokens) if tokens > positions => {
                Err(format!("--max-model-len {tokens} exceeds the model's context length of {positions} tokens"))
            }
            tokens => Ok(tokens.unwrap_or(positions)),
        }
    }

    /// `model` with `--revision`. As in vLLM, the flag has no effect on a local path.
    ///
    /// # Errors
    /// The id names another revision.
    pub fn at_revision(&self, model: &Path) -> Result<PathBuf, String> {
        let (Some(revision), Some(id)) = (&self.revision, model.to_str().filter(|_| !model.exists())) else {
            return Ok(model.into());
        };
        match id.split_once('@') {
            Some((_, own)) if own != revision => Err(format!("--revision {revision} contradicts {id}")),
            Some(_) => Ok(model.into()),
            None => Ok(format!("{id}@{revision}").into()),
        }
    }
}

/// The value of `--max-model-len`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelLen {
    /// As much as fits.
    Auto,
    /// Exactly so many tokens.
    Tokens(u32),
}

impl FromStr for ModelLen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim() == "-1" || text.trim().eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        let tokens = u32::try_from(parse_count(text)?).ok().filter(|tokens| *tokens >= 2);
        tokens.map(Self::Tokens).ok_or_else(|| format!("expected 2 to {} tokens, or `auto`", u32::MAX))
    }
}

impl fmt::Display for ModelLen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Tokens(tokens) => write!(f, "{tokens}"),
        }
    }
}

/// A number as vLLM's flags take it: `k`, `m`, `g` and `t` are powers of 1,000 and allow a fraction; their capitals are powers of 1,024.
///
/// # Errors
/// It is none.
pub fn parse_count(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let power = text.chars().next_back().and_then(|suffix| "kmgt".find(suffix.to_ascii_lowercase()));
    let count = power.map_or_else(|| text.parse().ok(), |power| scaled(text.split_at(text.len() - 1), power as u32 + 1));
    count.ok_or_else(|| "expected a number such as 8192, 25.6k (25,600) or 8K (8,192)".into())
}

fn scaled((number, suffix): (&str, &str), power: u32) -> Option<u64> {
    if suffix.bytes().all(|byte| byte.is_ascii_uppercase()) {
        return number.parse::<u64>().ok()?.checked_mul(1024_u64.pow(power));
    }
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u64 = format!("{whole}{fraction}").parse().ok()?;
    Some(digits.checked_mul(1000_u64.pow(power))? / 10_u64.checked_pow(fraction.len().try_into().ok()?)?)
}

fn parse_name(name: &str) -> Result<String, String> {
    if (1..=NAME_BYTES_MAX).contains(&name.len()) { Ok(name.into()) } else { Err(format!("expected 1 to {NAME_BYTES_MAX} bytes")) }
}

/// The value of `--chat-template`, which is a file's path or the template itself, as the template's text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChatTemplateSource(pub String);

impl FromStr for ChatTemplateSource {
    type Err = String;

    fn from_str(value: &str) -> Result<Self, String> {
        match millrace_files::text::read_verbatim(Path::new(value)) {
            Ok(text) if text.trim().is_empty() => Err("the file is empty".into()),
            Ok(text) => Ok(Self(text)),
            Err(_) if value.contains(['{', '}', '\n']) => Ok(Self(value.into())),
            Err(error) => Err(format!("it is not a Jinja template, and cannot be read as a file: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_decimal_and_binary_suffixes() {
        for (text, count) in [("8192", 8192), ("8k", 8000), ("8K", 8192), (" 25.6k", 25_600), ("1M", 1 << 20), ("0.5m", 500_000)] {
            assert_eq!(parse_count(text), Ok(count), "{text}");
        }
        for wrong in ["", "k", "1.5K", "1.5", "-8k", "8kb", "8 k", "99999999999T", "8é"] {
            assert!(parse_count(wrong).is_err(), "{wrong}");
        }
        assert!(["0", "-2", "5G"].iter().all(|wrong| wrong.parse::<ModelLen>().is_err()));
    }

    #[test]
    fn a_revision_applies_to_ids_only() {
        let flags = ModelFlags { revision: Some("v2".into()), ..ModelFlags::default() };
        let at = |model: &str| flags.at_revision(Path::new(model));
        assert_eq!((at("org/name"), at("org/name@v2")), (Ok("org/name@v2".into()), Ok("org/name@v2".into())));
        assert_eq!(at("/"), Ok("/".into()));
        assert!(at("org/name@v1").unwrap_err().contains("contradicts"));
    }

    #[test]
    fn a_chat_template_is_a_file_or_text() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}{{ a }}").unwrap();
        assert_eq!(file.path().to_str().unwrap().parse(), Ok(ChatTemplateSource("{{ a }}".into())));
        std::fs::write(&file, "\u{feff}{{ é }}".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
        assert_eq!(file.path().to_str().unwrap().parse(), Ok(ChatTemplateSource("{{ é }}".into())));
        assert_eq!("{{ b }}".parse(), Ok(ChatTemplateSource("{{ b }}".into())));
        assert!("missing.jinja".parse::<ChatTemplateSource>().unwrap_err().contains("cannot be read as a file"));
    }
}
