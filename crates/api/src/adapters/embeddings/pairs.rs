//! The prompt of a decoder reranker for a query and a document. The query comes first, so its documents share a cached prefix.

use std::borrow::Cow;

use millrace_checkpoint::{ChatOptions, Reranker, TextCodec};
use millrace_types::ids::TokenId;
use serde_json::{Value, json};

use super::tokenize_all;
use crate::error::ApiError;
use crate::fields::{Fields, Object};
use crate::generation::Context;
use crate::generation::prompt::{Encoding, Truncation};

/// Text of a request's pairs before truncation. Each pair repeats its query, so the body's size does not bound the work.
const PAIRS_BYTES_MAX: usize = 16 << 20;
/// Qwen3-Reranker was trained with these words.
const QWEN3_INSTRUCTION: &str = "Given a web search query, retrieve relevant passages that answer the query";
const QWEN3_OPENING: &str = "<|im_start|>system\nJudge whether the Document meets the requirements based on the Query and the \
    Instruct provided. Note that the answer can only be \"yes\" or \"no\".<|im_end|>\n<|im_start|>user\n";
const QWEN3_CLOSING: &str = "<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// The chat template, with messages of the roles `query` and `document`.
    Template,
    Qwen3,
    /// Qwen3's prompt as clients of vLLM write it themselves: the query has its opening, and the document its closing.
    Qwen3ByClient,
    /// The query and then the document, as in vLLM without a template.
    Joined,
}

pub(super) struct PairEncoder<'a> {
    model: &'a Reranker,
    codec: TextCodec,
    form: Form,
    encoding: Encoding<'a>,
    truncation: Option<Truncation>,
    instruction: Option<String>,
    kwargs: Object,
    /// The field that errors name.
    param: &'static str,
    /// The context less the token that is scored.
    tokens_max: usize,
}

impl<'a> PairEncoder<'a> {
    pub(super) fn new(
        context: &Context<'a>,
        model: &'a Reranker,
        fields: Fields<'a>,
        param: &'static str,
    ) -> Result<Self, ApiError> {
        let (checkpoint, positions) = (context.checkpoint(), context.checkpoint().config.max_positions);
        let (encoding, tokens_max) = (Encoding::read(checkpoint, fields, param)?, positions - 1);
        let truncation = Truncation::new(fields, tokens_max, false)?.requested(fields, positions)?;
        let mut kwargs = checkpoint.request_defaults.template_kwargs.clone();
        kwargs.extend(fields.object("chat_template_kwargs")?.map(|given| given.all().clone()).unwrap_or_default());
        fields.string("instruction")?.into_iter().for_each(|text| drop(kwargs.insert("instruction".into(), text.into())));
        let codec = encoding.codec()?.for_chats();
        let kwargs = codec.control_tokens().and_then(|controls| controls.escaped_fields(&kwargs)).unwrap_or(kwargs);
        let instruction = kwargs.get("instruction").and_then(Value::as_str).map(str::to_owned).or(model.instruction.clone());
        let truncation = truncation.map(|truncation| Truncation { keep: truncation.keep.min(tokens_max), ..truncation });
        let mut encoder = Self { model, codec, form: Form::Template, encoding, truncation, instruction, kwargs, param, tokens_max };
        let probes = ["probe of the query", "probe of the document"];
        if !encoder.text(probes[0], probes[1]).is_ok_and(|text| probes.iter().all(|probe| text.contains(probe))) {
            encoder.form = if model.is_qwen3 { Form::Qwen3 } else { Form::Joined };
        }
        if encoder.form == Form::Joined && fields.get("instruction").is_some() {
            return Err(fields.unsupported("instruction", "without a chat template for queries and documents"));
        }
        Ok(encoder)
    }

    /// A prompt for each document. There is one query, or one for each.
    pub(super) fn all(mut self, queries: &[String], documents: &[String]) -> Result<Vec<Vec<TokenId>>, ApiError> {
        if self.form == Form::Qwen3 && queries.iter().all(|query| query.starts_with(QWEN3_OPENING)) {
            self.form = Form::Qwen3ByClient;
        }
        // Without a format, the two texts are a raw prompt. A client that opens it with a control token writes the model's format itself.
        if self.form == Form::Joined && queries.iter().all(|query| self.opens_with_control_token(query)) {
            self.codec = self.encoding.codec()?.clone();
        }
        let pairs = queries.iter().cycle().zip(documents);
        let shared_bytes = json!(self.kwargs).to_string().len();
        if pairs.clone().map(|(query, document)| shared_bytes + query.len() + document.len()).sum::<usize>() > PAIRS_BYTES_MAX {
            let message =
                format!("the pairs of a query and a document have over {PAIRS_BYTES_MAX} bytes, the limit of one request");
            return Err(ApiError::invalid(self.param, message));
        }
        self.encoding = self.encoding.adding_special_tokens(matches!(self.form, Form::Joined | Form::Qwen3ByClient))?;
        let closing = if self.truncation.is_some_and(|truncation| !truncation.last) { self.closing()? } else { Vec::new() };
        tokenize_all(self.param, self.tokens_max, pairs.map(|(query, document)| self.one(query, document, &closing)))
    }

    /// A prompt that is cut at its end still ends with `closing`, after which the model answers.
    fn one(&self, query: &str, document: &str, closing: &[TokenId]) -> Result<Vec<TokenId>, ApiError> {
        let mut tokens = self.encoding.with_truncation(self.truncation).encode(&self.codec, &self.text(query, document)?)?;
        if self.truncation.is_some_and(|truncation| tokens.len() == truncation.keep) {
            tokens.iter_mut().rev().zip(closing.iter().rev()).for_each(|(token, own)| *token = *own);
        }
        if tokens.is_empty() { Err(ApiError::invalid(self.param, "the prompt is empty")) } else { Ok(tokens) }
    }

    /// The tokens after the document: the common end of two prompts with different ones.
    fn closing(&self) -> Result<Vec<TokenId>, ApiError> {
        let with = |document| self.encoding.with_truncation(None).for_counting().encode(&self.codec, &self.text("", document)?);
        let (mut first, second) = (with("0")?, with("1 2 3 4")?);
        let common = first.iter().rev().zip(second.iter().rev()).take_while(|(a, b)| a == b).count();
        Ok(first.split_off(first.len() - common))
    }

    fn text(&self, query: &str, document: &str) -> Result<String, ApiError> {
        match self.form {
            Form::Joined => Ok([self.escaped(query), self.escaped(document)].concat()),
            Form::Qwen3ByClient => {
                let (opening, query) = query.strip_prefix(QWEN3_OPENING).map_or(("", query), |rest| (QWEN3_OPENING, rest));
                let closing = [QWEN3_CLOSING, QWEN3_CLOSING.trim_end()].into_iter().find(|closing| document.ends_with(closing));
                let (document, closing) = document.split_at(document.len() - closing.map_or(0, str::len));
                Ok([opening, &self.escaped(query), &self.escaped(document), closing].concat())
            }
            Form::Qwen3 => {
                let instruction = self.instruction.as_deref().unwrap_or(QWEN3_INSTRUCTION);
                let [query, document] = [query, document].map(|text| self.escaped(text));
                Ok(format!("{QWEN3_OPENING}<Instruct>: {instruction}\n<Query>: {query}\n<Document>: {document}{QWEN3_CLOSING}"))
            }
            Form::Template => {
                let system = self.instruction.as_deref().map(|text| ("system", Cow::from(text)));
                let messages = system.into_iter().chain([("query", self.escaped(query)), ("document", self.escaped(document))]);
                let options = ChatOptions {
                    add_generation_prompt: self.model.add_generation_prompt,
                    kwargs: Some(&self.kwargs),
                    ..ChatOptions::default()
                };
                let messages = messages.map(|(role, content)| json!({"role": role, "content": content}));
                Ok(self.codec.render_verbatim(messages.collect(), &options)?)
            }
        }
    }

    fn opens_with_control_token(&self, text: &str) -> bool {
        self.codec.control_tokens().is_some_and(|controls| controls.opens(text))
    }

    fn escaped<'t>(&self, text: &'t str) -> Cow<'t, str> {
        self.codec.control_tokens().map_or(text.into(), |controls| controls.escaped_text(text))
    }
}
