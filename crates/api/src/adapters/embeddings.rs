//! OpenAI's `/v1/embeddings`: reads a request, and writes the response from the nodes' pooled states.

use millrace_checkpoint::EmbeddingConfig;
use millrace_core::ids::TokenId;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::fields::{Fields, Object};
use crate::generation::Context;
use crate::generation::prompt::{Encoding, Prompts};

/// Inputs of one request, and their tokens together: OpenAI's limits.
const INPUTS_MAX: usize = 2048;
const TOKENS_MAX: usize = 300_000;
/// Numbers in one response.
const NUMBERS_MAX: usize = 1 << 22;
/// The smallest length that is divided by, as in `torch.nn.functional.normalize`.
const LENGTH_MIN: f64 = 1e-12;

/// A validated request.
#[non_exhaustive]
pub struct Embeddings {
    /// None is empty or longer than the context.
    pub inputs: Vec<Vec<TokenId>>,
    /// Narrows the sharing of cached blocks.
    pub cache_salt: Vec<u8>,
    /// Lower values are scheduled earlier.
    pub priority: i32,
    dimensions: usize,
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
        fields.refuse(&["messages", "stream"])?;
        let only = |name, allowed: &[&str]| match fields.string(name)? {
            Some(other) if !allowed.contains(&other) => Err(fields.invalid(name, format!("must be {}", allowed.join(" or ")))),
            given => Ok(given),
        };
        only("embed_dtype", &["float32"])?;
        only("endianness", &["native", "little"])?;
        let base64 = only("encoding_format", &["float", "base64"])? == Some("base64");
        let dimensions = fields.integer_in("dimensions", 1..=width as i64)?.map_or(width, |dimensions| dimensions as usize);
        let items = match fields.required("input", Fields::value)? {
            Value::Array(items) if items.iter().any(|item| item.is_string() || item.is_array()) => items,
            one => std::slice::from_ref(one),
        };
        let inputs_max = INPUTS_MAX.min(NUMBERS_MAX / dimensions);
        if items.len() > inputs_max {
            return Err(
                fields.invalid("input", format!("has {} items; the limit is {inputs_max} at {dimensions} dimensions", items.len()))
            );
        }
        let priority_max = i64::from(millrace_control::types::PRIORITY_MAX);
        Ok(Self {
            cache_salt: fields.string("cache_salt")?.unwrap_or_default().into(),
            priority: fields.integer("priority")?.unwrap_or(0).clamp(-priority_max, priority_max) as i32,
            normalize: fields.boolean("use_activation")?.or(fields.boolean("normalize")?).unwrap_or(config.normalize),
            inputs: inputs(context, fields, items)?,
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
        numbers.truncate(self.dimensions);
        if self.normalize {
            let length = numbers.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>().sqrt().max(LENGTH_MIN);
            numbers.iter_mut().for_each(|x| *x = (f64::from(*x) / length) as f32);
        }
        match self.base64 {
            true => {
                format!("\"{}\"", data_encoding::BASE64.encode(&numbers.iter().flat_map(|x| x.to_le_bytes()).collect::<Vec<_>>()))
            }
            false => serde_json::to_string(&numbers).expect("floats serialise"),
        }
    }
}

fn inputs(context: &Context, fields: Fields, items: &[Value]) -> Result<Vec<Vec<TokenId>>, ApiError> {
    // An input is tokenized as a completion's prompt is, with the tokenizer's special tokens.
    let (encoding, context_max) =
        (Encoding::read(context.checkpoint(), fields, "prompt")?, context.checkpoint().config.max_positions);
    let (mut inputs, mut tokens) = (Vec::with_capacity(items.len()), 0);
    for (index, item) in items.iter().enumerate() {
        let blame = |error: ApiError| ApiError {
            param: Some("input".into()),
            message: format!("input {index}: {}", error.message),
            ..error
        };
        let input = Prompts::raw(encoding, std::slice::from_ref(item), None).map_err(blame)?.tokens.concat();
        if input.len() > context_max {
            let message = format!("This model's maximum context length is {context_max} tokens; input {index} has {}", input.len());
            return Err(ApiError { code: "context_length_exceeded", ..ApiError::invalid("input", message) });
        }
        tokens += input.len();
        if tokens > TOKENS_MAX.max(context_max) {
            return Err(
                fields.invalid("input", format!("has over {} tokens, the limit of one request", TOKENS_MAX.max(context_max)))
            );
        }
        inputs.push(input);
    }
    Ok(inputs)
}
