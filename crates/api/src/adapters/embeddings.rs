//! OpenAI's `/v1/embeddings`: reads a request, and writes the response from the nodes' pooled states.

mod inputs;
mod pairs;
mod scores;

use millrace_checkpoint::EmbeddingConfig;
use millrace_types::ids::TokenId;
use serde_json::{Value, json};

use super::foreign::{self, Route};
use crate::error::ApiError;
use crate::fields::{Fields, Object};
use crate::generation::Context;
use inputs::Encoder;
pub use scores::{ScoreRequest, ScoreRoute, Scorer};

/// Inputs of one request: OpenAI's limit.
const INPUTS_MAX: usize = 2048;
/// Their tokens together. Only a query that is repeated for each document can have more than the body has bytes.
const TOKENS_MAX: usize = crate::body::BODY_BYTES_MAX;
/// Numbers in one response.
const NUMBERS_MAX: usize = 1 << 23;
/// The smallest length that is divided by, as in `torch.nn.functional.normalize`.
const LENGTH_MIN: f64 = 1e-12;
const TRUNCATION_ADVICE: &str = "split the text, or set `truncate_prompt_tokens` to -1 to use only the part that fits";
const FOREIGN_IDS: &str = "has token ids, which may be those of another tokenizer; send text (in LangChain, set \
    check_embedding_ctx_length=False), or set `model_token_ids` to true if they are this model's";

/// A validated request.
pub struct Embeddings {
    /// None is empty or longer than the context.
    pub inputs: Vec<Vec<TokenId>>,
    /// Narrows the sharing of cached blocks.
    pub cache_salt: Vec<u8>,
    /// Lower values are scheduled earlier.
    pub priority: i32,
    pub is_flex: bool,
    dimensions: usize,
    /// The leading elements that have length 1 together.
    normalized_dimensions: usize,
    normalize: bool,
    base64: bool,
}

impl Embeddings {
    /// Validates and tokenizes a request whose `model` the caller has resolved.
    ///
    /// # Errors
    /// Names the field.
    pub fn read(context: &Context, config: EmbeddingConfig, body: &Object) -> Result<Self, ApiError> {
        let (fields, width) = (Fields::new(body), context.checkpoint().config.hidden_size);
        foreign::refuse(Route::Embeddings, fields)?;
        if fields.get("padding").is_some_and(|padding| padding != false && padding != "do_not_pad") {
            return Err(fields.unsupported("padding", ""));
        }
        let only = |name, allowed: &[&str]| match fields.string(name)? {
            Some(other) if !allowed.contains(&other) => Err(fields.invalid(name, format!("must be {}", allowed.join(" or ")))),
            given => Ok(given),
        };
        only("embed_dtype", &["float32"])?;
        only("endianness", &["native", "little"])?;
        let base64 = only("encoding_format", &["float", "base64"])? == Some("base64");
        let asked = fields.integer_in("dimensions", 1..=width as i64)?.map(|dimensions| dimensions as usize);
        let dimensions = asked.or(config.truncate_dim).unwrap_or(width).min(width);
        let normalize = fields.boolean("use_activation")?.or(fields.boolean("normalize")?);
        let source = if fields.get("messages").is_some() { "messages" } else { "input" };
        if source == "messages" && fields.get("input").is_some() {
            return Err(fields.invalid("messages", "cannot be given together with input"));
        }
        let items = match fields.required(source, Fields::value)? {
            Value::Array(items) if items.iter().any(|item| item.is_string() || item.is_array()) => items,
            one => std::slice::from_ref(one),
        };
        let inputs_max = INPUTS_MAX.min(NUMBERS_MAX / dimensions);
        if items.len() > inputs_max {
            return Err(
                fields.invalid(source, format!("has {} items; the limit is {inputs_max} at {dimensions} dimensions", items.len()))
            );
        }
        let are_own_ids = fields.flag("model_token_ids")?;
        if source == "input" && !are_own_ids && items.iter().any(|item| item[0].is_number()) {
            return Err(fields.invalid("input", FOREIGN_IDS));
        }
        let encoder = Encoder::new(context, config, fields)?;
        let encode = |item: &Value| if source == "messages" { encoder.messages(item.clone()) } else { encoder.input(item) };
        Ok(Self {
            cache_salt: cache_salt(fields)?,
            priority: priority(fields)?,
            is_flex: crate::generation::sampling::is_flex(fields),
            // sentence-transformers cuts to the model's `truncate_dim` after normalising.
            normalized_dimensions: if asked.is_some() || normalize.is_some() { dimensions } else { width },
            normalize: normalize.unwrap_or(config.normalize),
            inputs: tokenize_all(source, encoder.tokens_max, items.iter().map(encode))?,
            dimensions,
            base64,
        })
    }

    /// Tokens of all inputs.
    #[must_use]
    pub fn tokens(&self) -> usize {
        self.inputs.iter().map(Vec::len).sum()
    }

    /// The response's JSON. `pooled` has the model's whole state for each input; it is cut to `dimensions` before it is normalised.
    #[must_use]
    pub fn response(&self, model: &str, pooled: Vec<Vec<f32>>) -> String {
        let item = |(index, pooled)| format!(r#"{{"object":"embedding","index":{index},"embedding":{}}}"#, self.embedding(pooled));
        let data = pooled.into_iter().enumerate().map(item).collect::<Vec<_>>().join(",");
        let usage = json!({"prompt_tokens": self.tokens(), "total_tokens": self.tokens()});
        format!(r#"{{"object":"list","data":[{data}],"model":{},"usage":{usage}}}"#, json!(model))
    }

    /// As text, because a `Value` would widen each number to f64 and take 32 bytes for it.
    fn embedding(&self, mut numbers: Vec<f32>) -> String {
        numbers.truncate(self.normalized_dimensions);
        if self.normalize {
            let length = numbers.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>().sqrt().max(LENGTH_MIN);
            numbers.iter_mut().for_each(|x| *x = (f64::from(*x) / length) as f32);
        }
        numbers.truncate(self.dimensions);
        match self.base64 {
            true => {
                format!("\"{}\"", data_encoding::BASE64.encode(&numbers.iter().flat_map(|x| x.to_le_bytes()).collect::<Vec<_>>()))
            }
            false => serde_json::to_string(&numbers).expect("floats serialise"),
        }
    }
}

fn cache_salt(fields: Fields) -> Result<Vec<u8>, ApiError> {
    Ok(fields.string("cache_salt")?.unwrap_or_default().into())
}

fn priority(fields: Fields) -> Result<i32, ApiError> {
    let priority_max = i64::from(millrace_control::types::PRIORITY_MAX);
    Ok(fields.integer("priority")?.unwrap_or(0).clamp(-priority_max, priority_max) as i32)
}

/// Collects the tokens of the items of the field `source`, and stops at the first that is beyond a limit.
fn tokenize_all(
    source: &'static str,
    context_max: usize,
    items: impl Iterator<Item = Result<Vec<TokenId>, ApiError>>,
) -> Result<Vec<Vec<TokenId>>, ApiError> {
    let (mut inputs, mut tokens) = (Vec::new(), 0);
    for (index, item) in items.enumerate() {
        let blame = |error: ApiError| {
            let advice = if error.code == "context_length_exceeded" { format!("; {TRUNCATION_ADVICE}") } else { String::new() };
            ApiError { param: Some(source.into()), message: format!("input {index}: {}{advice}", error.message), ..error }
        };
        let input = item.map_err(blame)?;
        if input.len() > context_max {
            let length = input.len();
            let message = format!(
                "This model's maximum context length is {context_max} tokens; input {index} has {length}; {TRUNCATION_ADVICE}"
            );
            return Err(ApiError { code: "context_length_exceeded", ..ApiError::invalid(source, message) });
        }
        tokens += input.len();
        if tokens > TOKENS_MAX.max(context_max) {
            let message = format!("{source} has over {} tokens, the limit of one request", TOKENS_MAX.max(context_max));
            return Err(ApiError::invalid(source, message));
        }
        inputs.push(input);
    }
    Ok(inputs)
}
