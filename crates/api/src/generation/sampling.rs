//! The sampling, stopping and output fields that all APIs share, with vLLM's meaning and the model's own defaults.

use millrace_checkpoint::{Checkpoint, Special};
use millrace_control::types::{CACHE_SALT_BYTES_MAX, Extras, PRIORITY_MAX};
use millrace_types::ids::TokenId;
use millrace_types::message::LogitsOptions;
use millrace_types::sampling::Sampling;
use serde_json::Value;

use super::prompt::{Prompts, codec, token_ids};
use super::{CHOICE_BYTES, Context, Decoding, Generation, RESPONSE_SCORES_MAX, caching};
use crate::chat::Constraint;
use crate::error::ApiError;
use crate::fields::{Fields, strings};
use crate::request::{STOP_BYTES_MAX, STOPS_MAX};
use crate::transcript::Finish;

/// Entries of `logit_bias`, `bad_words` or `stop_token_ids`.
const LIST_MAX: usize = 1024;
/// Bytes of all `bad_words`. Each word is tokenized twice.
const BAD_WORDS_BYTES_MAX: usize = 32 << 10;
/// The largest `n`, as in vLLM.
const SAMPLES_MAX: i64 = 16_384;
/// Prompt tokens times two more than the alternatives asked for: the scores travel in one frame.
const PROMPT_SCORES_MAX: usize = 1 << 20;

/// What differs between the APIs.
#[derive(Clone, Copy, Default)]
pub(crate) struct Dialect {
    /// The output limit that the client set, and its field.
    pub max_tokens: Option<(i64, &'static str)>,
    /// The limit if neither the client nor the model sets one; `None` is the remaining context.
    pub max_tokens_default: Option<u32>,
    /// Lower a limit that exceeds the tenant's instead of refusing it.
    pub max_tokens_clamped: bool,
    /// Refuse a limit that exceeds the whole context instead of lowering it. Agents send one large limit to every model, but only in chats.
    pub max_tokens_within_context: bool,
    /// The field with the stop strings, if it is not `stop`.
    pub stop_field: Option<&'static str>,
    /// Whether the response has room for several choices.
    pub has_choices: bool,
    /// The prompt is not rendered by the chat template.
    pub is_raw: bool,
    pub logprobs: Option<u8>,
    pub prompt_logprobs: Option<u8>,
}

impl Generation {
    /// Reads the shared fields of a request whose prompts are known.
    pub(crate) fn read(context: &Context, fields: Fields, prompts: Prompts, dialect: Dialect) -> Result<Self, ApiError> {
        let (checkpoint, longest) = (context.checkpoint(), prompts.tokens.iter().map(Vec::len).max().unwrap_or(0));
        let max_new = max_new(context, (longest, prompts.field), dialect)?;
        let mut sampling = sampling(context, fields, max_new)?;
        // A grammar may end with any of these.
        if !dialect.is_raw || prompts.grammar.is_some() {
            sampling.eos = checkpoint.chat_end_tokens();
        }
        let stops = stops(fields, dialect.stop_field)?;
        let stop_tokens = stop_tokens(checkpoint, fields, &stops)?;
        if sampling.ignore_eos && !stop_tokens.is_empty() {
            (sampling.ignore_eos, sampling.eos) = (false, Vec::new());
        }
        sampling.eos.extend(stop_tokens.iter().map(|(token, _)| token));
        let mut extras = Extras {
            priority: fields.integer_in("priority", (-PRIORITY_MAX).into()..=PRIORITY_MAX.into())?.unwrap_or(0) as i32,
            outline: prompts.outline,
            is_flex: is_flex(fields),
            ..Extras::default()
        };
        (extras.options.retain, extras.options.images) = (prompts.retain, prompts.images);
        extras.options.breakpoints = prompts.breakpoints;
        caching::read(fields, longest, &mut extras.options)?;
        let logits = &mut extras.options.logits;
        penalties(context, fields, logits)?;
        token_rules(checkpoint, fields, logits)?;
        logits.min_tokens = fields.integer_in("min_tokens", 0..=max_new.into())?.unwrap_or(0) as u32;
        (logits.logprobs, logits.prompt_logprobs) = (dialect.logprobs, prompt_logprobs(dialect.prompt_logprobs, longest)?);
        logits.processed_logprobs = logits.logprobs.is_some() && checkpoint.request_defaults.processed_logprobs;
        logits.grammar = prompts.grammar;
        logits.thinking = super::thinking::budget(checkpoint, fields, &prompts.parser, max_new)?;
        let special = if fields.boolean("skip_special_tokens")? == Some(false) { Special::Keep } else { prompts.special };
        let (continues_prompt, include_stop) = (prompts.continues_prompt, fields.flag("include_stop_str_in_output")?);
        let answer_check = prompts.parser.answer_check()?;
        let generation = Self {
            n: samples(fields, prompts.tokens.len(), dialect.has_choices)?,
            prompts: prompts.tokens,
            sampling,
            seeded: fields.get("seed").is_some(),
            cache_salt: cache_salt(fields)?,
            extras,
            decoding: Decoding {
                continues_prompt,
                stops,
                stop_tokens,
                include_stop,
                special,
                parser: prompts.parser,
                answer_check,
                is_prewarm: false,
            },
            stream: fields.flag("stream")?,
            timings: fields.flag("millrace_timings")?,
        };
        check_prompt_scores(&generation)?;
        Ok(generation)
    }
}

/// Every other `service_tier` is served as the default one.
pub(crate) fn is_flex(fields: Fields) -> bool {
    fields.get("service_tier").is_some_and(|tier| tier == "flex")
}

fn sampling(context: &Context, fields: Fields, max_new: u32) -> Result<Sampling, ApiError> {
    let (checkpoint, defaults) = (context.checkpoint(), context.defaults());
    let temperature = fields.number_in("temperature", 0.0..=2.0)?.or(defaults.temperature).unwrap_or(1.0) as f32;
    let top_p = fields.number_in("top_p", 0.0..=1.0)?.or(defaults.top_p).unwrap_or(1.0) as f32;
    // Both -1 and 0 keep all tokens.
    let top_k = fields.integer_in("top_k", -1..=1_000_000)?.or(defaults.top_k).unwrap_or(0).clamp(0, 1_000_000) as u32;
    let seed = fields.integer("seed")?.map_or_else(crate::seeds::next, |seed| seed as u64);
    Ok(Sampling { temperature, top_p, top_k, seed, max_new, eos: checkpoint.end_tokens(), ignore_eos: fields.flag("ignore_eos")? })
}

fn penalties(context: &Context, fields: Fields, logits: &mut LogitsOptions) -> Result<(), ApiError> {
    let defaults = context.defaults();
    logits.min_p = fields.number_in("min_p", 0.0..=1.0)?.or(defaults.min_p).unwrap_or(0.0) as f32;
    logits.presence_penalty = fields.number_in("presence_penalty", -2.0..=2.0)?.or(defaults.presence_penalty).unwrap_or(0.0) as f32;
    logits.frequency_penalty =
        fields.number_in("frequency_penalty", -2.0..=2.0)?.or(defaults.frequency_penalty).unwrap_or(0.0) as f32;
    let repetition = fields.number_in("repetition_penalty", 0.001..=1000.0)?.or(defaults.repetition_penalty);
    logits.repetition_penalty = repetition.filter(|penalty| *penalty != 1.0).map(|penalty| penalty as f32);
    Ok(())
}

fn token_rules(checkpoint: &Checkpoint, fields: Fields, logits: &mut LogitsOptions) -> Result<(), ApiError> {
    let bias = fields.object("logit_bias")?.map(Fields::all);
    bounded(fields, "logit_bias", bias.map_or(0, serde_json::Map::len))?;
    for (key, bias) in bias.into_iter().flatten() {
        let id = key.trim().parse::<i64>().map_or_else(|_| key.as_str().into(), Value::from);
        let bias = bias.as_f64().ok_or_else(|| fields.invalid("logit_bias", "must map token ids to numbers"))?;
        logits.logit_bias.push((token_ids(checkpoint, "logit_bias", &[id])?[0], bias.clamp(-100.0, 100.0) as f32));
    }
    logits.allowed_tokens = token_ids(checkpoint, "allowed_token_ids", fields.list("allowed_token_ids")?)?;
    if fields.get("allowed_token_ids").is_some() && logits.allowed_tokens.is_empty() {
        return Err(fields.invalid("allowed_token_ids", "must not be empty"));
    }
    logits.allowed_tokens.sort_unstable();
    logits.allowed_tokens.dedup();
    let words = fields.strings("bad_words")?.unwrap_or_default();
    bounded(fields, "bad_words", words.len())?;
    let bytes = words.iter().map(String::len).sum::<usize>();
    if bytes > BAD_WORDS_BYTES_MAX {
        return Err(fields.invalid("bad_words", format!("has {bytes} bytes in all, the limit is {BAD_WORDS_BYTES_MAX}")));
    }
    for word in words.iter().map(|word| word.trim_start()) {
        if word.is_empty() || word.len() > STOP_BYTES_MAX {
            return Err(fields.invalid("bad_words", format!("takes strings of 1 to {STOP_BYTES_MAX} bytes")));
        }
        // A word has other tokens after a space.
        let codec = codec(checkpoint, "bad_words")?;
        logits.bad_words.extend([codec.encode_bare(word)?, codec.encode_bare(&format!(" {word}"))?]);
    }
    Ok(())
}

fn bounded(fields: Fields, name: &'static str, count: usize) -> Result<(), ApiError> {
    if count > LIST_MAX { Err(fields.invalid(name, format!("has {count} entries, the limit is {LIST_MAX}"))) } else { Ok(()) }
}

fn stops(fields: Fields, field: Option<&'static str>) -> Result<Vec<String>, ApiError> {
    let name = field.unwrap_or("stop");
    let read = |value: &Value| value.as_str().map(|one| vec![one.to_owned()]).or_else(|| strings(value));
    let stops = fields.typed(name, "a string or a list of strings", read)?.unwrap_or_default();
    if stops.len() > STOPS_MAX || stops.iter().any(|stop| stop.is_empty() || stop.len() > STOP_BYTES_MAX) {
        return Err(fields.invalid(name, format!("takes up to {STOPS_MAX} strings of 1 to {STOP_BYTES_MAX} bytes")));
    }
    Ok(stops)
}

/// `stop_token_ids`, and the stop strings that are special tokens and so never appear in the text.
fn stop_tokens(checkpoint: &Checkpoint, fields: Fields, stops: &[String]) -> Result<Vec<(TokenId, Finish)>, ApiError> {
    let ids = fields.list("stop_token_ids")?;
    bounded(fields, "stop_token_ids", ids.len())?;
    let special = |stop: &String| Some((checkpoint.text.as_ref()?.special_id(stop)?, Finish::StopString(stop.clone())));
    let ids = token_ids(checkpoint, "stop_token_ids", ids)?.into_iter().map(|token| (token, Finish::StopToken(token)));
    Ok(ids.chain(stops.iter().filter_map(special)).collect())
}

fn samples(fields: Fields, prompts: usize, has_choices: bool) -> Result<usize, ApiError> {
    let n = fields.integer_in("n", 1..=SAMPLES_MAX)?.unwrap_or(1);
    if n > 1 && !has_choices {
        return Err(fields.unsupported("n", "above 1 in this API"));
    }
    if fields.integer("best_of")?.is_some_and(|best_of| best_of != 1 && best_of != n) {
        return Err(ApiError::unsupported("best_of"));
    }
    millrace_host::check(n as u64 * (prompts * CHOICE_BYTES) as u64)?;
    Ok(n as usize)
}

fn prompt_logprobs(top: Option<u8>, prompt_tokens: usize) -> Result<Option<u8>, ApiError> {
    match top.map(|top| PROMPT_SCORES_MAX / (usize::from(top) + 2)) {
        Some(tokens_max) if prompt_tokens > tokens_max => {
            let message =
                format!("so many prompt logprobs are available for up to {tokens_max} tokens; the prompt has {prompt_tokens}");
            Err(ApiError::invalid("prompt_logprobs", message))
        }
        _ => Ok(top),
    }
}

fn cache_salt(fields: Fields) -> Result<Vec<u8>, ApiError> {
    match fields.string("cache_salt")?.unwrap_or_default() {
        salt if salt.len() > CACHE_SALT_BYTES_MAX => {
            Err(fields.invalid("cache_salt", format!("is over {CACHE_SALT_BYTES_MAX} bytes")))
        }
        salt => Ok(salt.into()),
    }
}

/// Bounds the log probabilities of the prompts, which each sample repeats.
fn check_prompt_scores(generation: &Generation) -> Result<(), ApiError> {
    let Some(top) = generation.extras.options.logits.prompt_logprobs else { return Ok(()) };
    let tokens = generation.n * generation.prompts.iter().map(Vec::len).sum::<usize>();
    let tokens_max = RESPONSE_SCORES_MAX / (usize::from(top) + 2);
    if tokens > tokens_max {
        let message =
            format!("so many prompt logprobs are available for up to {tokens_max} tokens in all choices; they have {tokens}");
        return Err(ApiError::invalid("prompt_logprobs", message));
    }
    Ok(())
}

/// Tokens to generate: what was asked, never past the context or the caller's limit.
fn max_new(request: &Context, (prompt, field): (usize, &'static str), dialect: Dialect) -> Result<u32, ApiError> {
    let rules = &request.rules;
    let context = rules.checkpoint.config.max_positions;
    let own_max = if rules.answer_max == 0 { u32::MAX } else { rules.answer_max };
    let too_long = |param, problem: String| {
        let message = format!("This model's maximum context length is {context} tokens; {problem}");
        Err(ApiError { code: "context_length_exceeded", ..ApiError::invalid(param, message) })
    };
    if prompt >= context {
        return too_long(field, format!("the prompt has {prompt} tokens"));
    }
    let room = context - prompt;
    let fitting = room.min(rules.tokens_max.saturating_sub(prompt).max(1)).min(own_max as usize) as u32;
    let fitting = fitting.min(rules.checkpoint.request_defaults.new_tokens_max.unwrap_or(u32::MAX));
    let model_default = request.defaults().max_new_tokens.filter(|tokens| *tokens > 0);
    match dialect.max_tokens {
        None => Ok(dialect.max_tokens_default.or(model_default).unwrap_or(u32::MAX).min(fitting)),
        Some((n, param)) if n < 1 => Err(ApiError::invalid(param, format!("{param} must be at least 1, got {n}"))),
        Some((n, _)) if dialect.max_tokens_clamped => Ok(n.min(fitting.into()) as u32),
        Some((n, param)) if rules.answer_max > 0 && n > own_max.into() => {
            Err(ApiError::invalid(param, format!("{n} tokens were asked for, the limit of this API key's tenant is {own_max}")))
        }
        Some((n, param)) if dialect.max_tokens_within_context && n as u64 > context as u64 => {
            too_long(param, format!("{n} were asked for beside {prompt} of the prompt"))
        }
        Some((n, _)) => Ok(n.min(fitting.into()) as u32),
    }
}

/// The structured output that a request asks for, through `format` (its API's own field) or vLLM's fields, and the field to blame.
pub(crate) fn constraint(
    fields: Fields,
    format: Option<(Fields, &'static str)>,
) -> Result<Option<(Constraint, &'static str)>, ApiError> {
    let mut found = Vec::new();
    if let Some((format, param)) = format {
        found.extend(output_format(format)?.map(|constraint| (constraint, param)));
    }
    if let Some(outputs) = fields.object("structured_outputs")? {
        outputs.refuse(&["structural_tag", "whitespace_pattern", "disable_any_whitespace", "disable_additional_properties"])?;
        let named =
            named_constraints(outputs, ["json", "regex", "choice", "grammar"])?.into_iter().map(|(constraint, _)| constraint);
        let all = named.chain(outputs.flag("json_object")?.then_some(Constraint::JsonObject));
        found.extend(all.map(|constraint| (constraint, "structured_outputs")));
    }
    found.extend(named_constraints(fields, ["guided_json", "guided_regex", "guided_choice", "guided_grammar"])?);
    match found.get(1) {
        Some((_, param)) => Err(ApiError::invalid(*param, format!("{param}: only one kind of structured output may be set"))),
        None => Ok(found.pop()),
    }
}

fn output_format(format: Fields) -> Result<Option<Constraint>, ApiError> {
    match format.required("type", Fields::string)? {
        "text" => Ok(None),
        // llama.cpp takes a schema here too.
        "json_object" => Ok(Some(format.get("schema").cloned().map_or(Constraint::JsonObject, Constraint::LenientJsonSchema))),
        // Only chat and completions nest the schema.
        "json_schema" => {
            let format = format.object("json_schema")?.unwrap_or(format);
            let schema = format.required("schema", Fields::value)?.clone();
            // OpenAI's formats have a name, and are not strict by default. Anthropic's has neither field.
            let is_strict = format.get("strict").map_or(format.get("name").is_none(), |strict| strict != false);
            Ok(Some(if is_strict { Constraint::JsonSchema(schema) } else { Constraint::LenientJsonSchema(schema) }))
        }
        other => Err(format.unsupported("type", format!("{other:.40}"))),
    }
}

fn named_constraints(
    fields: Fields,
    [json, regex, choice, grammar]: [&'static str; 4],
) -> Result<Vec<(Constraint, &'static str)>, ApiError> {
    let schema = |value: &Value| {
        value.as_str().map_or_else(|| Some(value.clone()), |text| crate::fields::parse(text.as_bytes(), 0).ok().map(Value::Object))
    };
    let all = [
        (fields.typed(json, "a JSON schema", schema)?.map(Constraint::JsonSchema), json),
        (fields.string(regex)?.map(|text| Constraint::Regex(text.into())), regex),
        (fields.strings(choice)?.map(Constraint::Choice), choice),
        (fields.string(grammar)?.map(|text| Constraint::Grammar(text.into())), grammar),
    ];
    Ok(all.into_iter().filter_map(|(constraint, name)| Some((constraint?, name))).collect())
}
