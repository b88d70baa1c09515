//! vLLM's `/v1/rerank` and `/v1/score`: reads pairs of a query and a document, and writes their scores.
//!
//! An embedding model scores a pair by the cosine of its two embeddings. A decoder reranker reads both texts in one prompt.

use millrace_checkpoint::{EmbeddingConfig, Reranker};
use millrace_types::ids::TokenId;
use serde_json::{Value, json};

use super::inputs::Encoder;
use super::pairs::PairEncoder;
use super::{INPUTS_MAX, LENGTH_MIN, NUMBERS_MAX, cache_salt, priority, tokenize_all};
use crate::adapters::foreign::{self, Route};
use crate::error::ApiError;
use crate::fields::{Fields, Object};
use crate::generation::Context;
use crate::generation::prompt::{Encoding, Truncation};

/// The names that vLLM has had for the two sides of `/v1/score`.
const SIDES: [[&str; 2]; 4] = [["queries", "documents"], ["queries", "items"], ["text_1", "text_2"], ["data_1", "data_2"]];

/// Which route a request came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScoreRoute {
    /// One query; the documents come back sorted.
    Rerank,
    /// One query, or one for each document; the scores come back in order.
    Score,
}

/// How a model scores.
#[derive(Clone, Debug)]
pub enum Scorer {
    /// The inputs are the queries and then the documents. Each gives its pooled state.
    Cosine(EmbeddingConfig),
    /// Each pair is an input, and gives one number: the logit of "yes" minus that of "no".
    Reranker(Reranker),
}

/// A validated request.
pub struct ScoreRequest {
    /// The prompts. None is empty or longer than the context.
    pub inputs: Vec<Vec<TokenId>>,
    /// Narrows the sharing of cached blocks.
    pub cache_salt: Vec<u8>,
    /// Lower values are scheduled earlier.
    pub priority: i32,
    pub is_flex: bool,
    /// What the nodes compute of each input.
    pub scorer: Scorer,
    route: ScoreRoute,
    queries: usize,
    /// Empty unless the response repeats them.
    documents: Vec<String>,
    top_n: usize,
    /// A reranker's score is a probability, not a logit.
    activation: bool,
}

impl ScoreRequest {
    /// Validates and tokenizes a request whose `model` the caller has resolved.
    ///
    /// # Errors
    /// Names the field.
    pub fn read(context: &Context, scorer: Scorer, route: ScoreRoute, body: &Object) -> Result<Self, ApiError> {
        let fields = Fields::new(body);
        foreign::refuse(if route == ScoreRoute::Rerank { Route::Rerank } else { Route::Score }, fields)?;
        let [first, second] = match route {
            ScoreRoute::Rerank => ["query", "documents"],
            ScoreRoute::Score => {
                SIDES.into_iter().find(|sides| sides.iter().all(|side| fields.get(side).is_some())).unwrap_or(SIDES[0])
            }
        };
        let (queries, documents) = (texts(fields, first)?, texts(fields, second)?);
        if queries.len() != 1 && (route == ScoreRoute::Rerank || queries.len() != documents.len()) {
            let or_each = if route == ScoreRoute::Score { format!(", or one for each of {second}") } else { String::new() };
            return Err(fields.invalid(first, format!("must be one text{or_each}")));
        }
        let is_repeated = route == ScoreRoute::Rerank && fields.boolean("return_documents")?.unwrap_or(true);
        let repeated = if is_repeated { documents.clone() } else { Vec::new() };
        let sides =
            [cut(context, fields, "max_tokens_per_query", queries)?, cut(context, fields, "max_tokens_per_doc", documents)?];
        let queries = sides[0].len();
        let inputs = match &scorer {
            Scorer::Cosine(config) => separately(context, (*config, fields), second, sides)?,
            Scorer::Reranker(model) => PairEncoder::new(context, model, fields, second)?.all(&sides[0], &sides[1])?,
        };
        Ok(Self {
            inputs,
            cache_salt: cache_salt(fields)?,
            priority: priority(fields)?,
            is_flex: crate::generation::sampling::is_flex(fields),
            scorer,
            route,
            queries,
            documents: repeated,
            top_n: fields.integer_in("top_n", 0..=i64::MAX)?.filter(|top| *top > 0).map_or(usize::MAX, |top| top as usize),
            activation: fields.boolean("use_activation")?.or(fields.boolean("activation")?).unwrap_or(true),
        })
    }

    /// Of the documents that it keeps for its response.
    #[must_use]
    pub fn repeated_bytes(&self) -> usize {
        self.documents.iter().map(String::len).sum()
    }

    /// The response's JSON. `results` has what [`Scorer`] says for each input.
    #[must_use]
    pub fn response(&self, model: &str, created: u64, results: &[Vec<f32>], cached_tokens: u64) -> String {
        let scores = self.scores(results);
        let tokens: usize = self.inputs.iter().map(Vec::len).sum();
        let usage =
            json!({"prompt_tokens": tokens, "total_tokens": tokens, "prompt_tokens_details": {"cached_tokens": cached_tokens}});
        let (id, mut scores) = (rand::random::<u128>(), scores.into_iter().enumerate().collect::<Vec<_>>());
        if self.route == ScoreRoute::Score {
            let data: Value =
                scores.iter().map(|(index, score)| json!({"index": index, "object": "score", "score": score})).collect();
            let id = format!("score-{id:032x}");
            return json!({"id": id, "object": "list", "created": created, "model": model, "data": data, "usage": usage})
                .to_string();
        }
        scores.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        let result = |&(index, score): &(usize, f64)| {
            let mut result = json!({"index": index, "relevance_score": score});
            self.documents.get(index).into_iter().for_each(|text| result["document"] = json!({"text": text}));
            result
        };
        let results: Value = scores.iter().take(self.top_n).map(result).collect();
        json!({"id": format!("rerank-{id:032x}"), "model": model, "usage": usage, "results": results}).to_string()
    }

    fn scores(&self, results: &[Vec<f32>]) -> Vec<f64> {
        match &self.scorer {
            Scorer::Cosine(config) => {
                let dimensions = config.truncate_dim.unwrap_or(usize::MAX);
                self.pairs(results).map(|(query, document)| cosine(query, document, dimensions)).collect()
            }
            Scorer::Reranker(_) => {
                let logits = results.iter().map(|logit| f64::from(logit[0]));
                logits.map(|logit| if self.activation { 1.0 / (1.0 + (-logit).exp()) } else { logit }).collect()
            }
        }
    }

    fn pairs<'a, T>(&self, of_inputs: &'a [T]) -> impl Iterator<Item = (&'a T, &'a T)> {
        let (queries, documents) = of_inputs.split_at(self.queries);
        queries.iter().cycle().zip(documents)
    }
}

fn cosine(a: &[f32], b: &[f32], dimensions: usize) -> f64 {
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).take(dimensions).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum::<f64>();
    dot(a, b) / (dot(a, a).sqrt().max(LENGTH_MIN) * dot(b, b).sqrt().max(LENGTH_MIN))
}

/// A text or a list of them. Cohere's and Jina's clients may write a text as `{"text": ...}`.
fn texts(fields: Fields, name: &'static str) -> Result<Vec<String>, ApiError> {
    let given = fields.required(name, Fields::value)?;
    let items = given.as_array().map_or(std::slice::from_ref(given), Vec::as_slice);
    if items.is_empty() || items.len() > INPUTS_MAX {
        return Err(fields.invalid(name, format!("has {} items, and must have 1 to {INPUTS_MAX}", items.len())));
    }
    let text = |item: &Value| item.as_str().or(item["text"].as_str()).map(str::to_owned);
    items.iter().map(text).collect::<Option<_>>().ok_or_else(|| fields.invalid(name, "must be a text or a list of texts"))
}

/// Keeps as many leading tokens of each text as the field `limit` says.
fn cut(context: &Context, fields: Fields, limit: &'static str, texts: Vec<String>) -> Result<Vec<String>, ApiError> {
    let Some(keep) = fields.integer_in(limit, 0..=i64::from(u32::MAX))?.filter(|keep| *keep > 0) else { return Ok(texts) };
    let (keep, none) = (keep as usize, Object::new());
    let encoding = Encoding::read(context.checkpoint(), Fields::new(&none), limit)?;
    let (codec, encoding) = (encoding.codec()?, encoding.with_truncation(Some(Truncation { keep: keep + 1, last: false })));
    let one = |text: String| match encoding.text(&text)? {
        tokens if tokens.len() > keep => Ok(codec.decode(&tokens[..keep], false)?),
        _ => Ok(text),
    };
    texts.into_iter().map(one).collect()
}

/// Each text as `/v1/embeddings` would take it.
fn separately(
    context: &Context,
    (config, fields): (EmbeddingConfig, Fields),
    param: &'static str,
    sides: [Vec<String>; 2],
) -> Result<Vec<Vec<TokenId>>, ApiError> {
    if fields.get("instruction").is_some() {
        return Err(fields.unsupported("instruction", "with an embedding model"));
    }
    let texts: Vec<Value> = sides.into_iter().flatten().map(Value::String).collect();
    let width = context.checkpoint().config.hidden_size;
    if texts.len() > NUMBERS_MAX / width {
        let problem =
            format!("and the queries are {} texts; the limit is {} at {width} dimensions", texts.len(), NUMBERS_MAX / width);
        return Err(fields.invalid(param, problem));
    }
    // A chat template would take `documents` for its own variable.
    let own = fields.all().iter().filter(|(_, value)| !value.is_array()).filter(|(name, _)| *name != "documents");
    let own: Object = own.map(|(name, value)| (name.clone(), value.clone())).collect();
    let encoder = Encoder::new(context, config, Fields::new(&own))?;
    tokenize_all(param, encoder.tokens_max, texts.iter().map(|text| encoder.input(text)))
}
