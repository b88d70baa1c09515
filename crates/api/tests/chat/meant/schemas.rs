//! Generated tools go through each format's template, grammar and parser, with a vocabulary of real size.
//!
//! `MILLRACE_SCHEMAS_SEED` chooses other tools.

mod generator;

use std::collections::BTreeSet;
use std::path::PathBuf;

use millrace_api::chat::{Chat, Delta, Overrides, Plan, ToolChoice};
use millrace_checkpoint::{Checkpoint, Special, TextCodec};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::Value;

use self::generator::{Generator, KINDS, Kind, LONG_BYTES};
use super::formats::{FORMATS, Format};
use super::values::serialisers::Serialiser;
use crate::declarations::{AS_JSON, AS_TYPESCRIPT, BY_TYPE};
use crate::{question, tool};

const ROUNDS: usize = 2;
const ARGUMENTS_PER_TOOL: usize = 3;
const HARMONY_MARKERS: [&str; 5] = ["<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"];

/// SmolLM2's tokenizer, with the markers of all formats as further special tokens.
fn model_with_markers() -> Checkpoint {
    let published = PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache/millrace/models/smollm2-135m-instruct");
    assert!(published.is_dir(), "{} is missing; `make setup-test` fetches it", published.display());
    let read = |name: &str| serde_json::from_slice::<Value>(&std::fs::read(published.join(name)).unwrap()).unwrap();
    let mut tokenizer = read("tokenizer.json");
    let mut config = read("config.json");

    let markers: BTreeSet<&str> =
        FORMATS.iter().flat_map(|format| format.special.split_whitespace()).chain(HARMONY_MARKERS).collect();
    let mut vocab_size = tokenizer["model"]["vocab"].as_object().unwrap().len();
    for marker in markers {
        let mut token = tokenizer["added_tokens"][0].clone();
        token["id"] = vocab_size.into();
        token["content"] = marker.into();
        tokenizer["added_tokens"].as_array_mut().unwrap().push(token);
        vocab_size += 1;
    }
    config["vocab_size"] = vocab_size.into();

    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("tokenizer.json"), tokenizer.to_string()).unwrap();
    std::fs::write(directory.path().join("config.json"), config.to_string()).unwrap();
    Checkpoint::open_weights_optional(directory.path()).unwrap()
}

/// One format on the real vocabulary.
struct Served<'a> {
    model: &'a Checkpoint,
    format: &'static Format,
    /// With a template that shows as much of a schema as the format's own does.
    text: TextCodec,
}

impl<'a> Served<'a> {
    fn new(model: &'a Checkpoint, format: &'static Format) -> Self {
        let tools = match format.name {
            "gemma4" => BY_TYPE,
            "openai" => AS_TYPESCRIPT,
            _ => AS_JSON,
        };
        let template = format!("{{# {} #}}{tools}{{% for m in messages %}}{{{{ m.content }}}}{{% endfor %}}", format.signs);
        Self { model, format, text: model.text.as_ref().unwrap().with_chat_template(&template).unwrap() }
    }

    fn check(&self, kinds: &[Kind], is_strict: bool, random: &mut StdRng) {
        let (arguments, names) = Generator::arguments(kinds, random);
        let case = format!("{}, strict {is_strict}, {}", self.format.name, arguments.schema);
        let mut tool = tool("act", arguments.schema);
        tool["function"]["strict"] = is_strict.into();
        let chat = Chat { tools: vec![tool], tool_choice: ToolChoice::Required, ..question() };
        let plan = chat.plan(&self.text, Overrides::default()).unwrap_or_else(|error| panic!("{}: {case}", error.message));

        for name in names {
            assert!(plan.prompt.contains(&name), "`{name}` is not in {}\n{case}", plan.prompt);
        }

        let tokens = self.tokens_under_masks(&plan, &self.call(&arguments.value), &case);

        // Without a grammar the parser has to allow for more slips.
        let free = Chat { tools: vec![crate::tool("act", chat.tools[0]["function"]["parameters"].clone())], ..question() };
        for plan in [plan, free.plan(&self.text, Overrides::default()).unwrap()] {
            let parts = self.streamed_arguments(plan, &tokens, &case);
            assert_eq!(serde_json::from_str::<Value>(&parts.concat()).ok().as_ref(), Some(&arguments.value), "{case}");
            assert!(parts.iter().all(|part| part.len() < LONG_BYTES / 2), "{parts:?}\n{case}");
        }
    }

    /// The call as the format's template writes it, without the token that ends the answer.
    fn call(&self, arguments: &Value) -> String {
        let serialisers = self.format.serialisers();
        let serialiser = if serialisers.contains(&Serialiser::PythonUnicode) { Serialiser::PythonUnicode } else { serialisers[0] };
        self.format.write_as("act", arguments, serialiser).trim_end_matches("<|call|>").to_owned()
    }

    /// The tokens in which the masks let the model write `call` and stop. Those are the tokenizer's own, except in text that the
    /// grammar prescribes: that is tokenized without the text after it.
    fn tokens_under_masks(&self, plan: &Plan, call: &str, case: &str) -> Vec<u32> {
        let compiled = self.model.grammars().unwrap().compile(plan.grammar.as_ref().unwrap());
        let mut matcher = compiled.unwrap_or_else(|error| panic!("{error}: {case}"));
        let mut tokens = self.text.encode_bare(call).unwrap();

        let mut at = 0;
        loop {
            let so_far = || self.text.decode(&tokens[..at], false).unwrap();
            let mask = matcher.allowed().unwrap_or_else(|error| panic!("{error} after {}\n{case}", so_far()));
            let is_allowed = |token: &u32| mask[*token as usize / 32] >> (token % 32) & 1 == 1;
            if at == tokens.len() {
                assert!(is_allowed(&self.model.config.eos[0]), "the answer cannot end after {call}\n{case}");
                return tokens;
            }

            if !is_allowed(&tokens[at]) {
                let allowed: Vec<u32> = (0..self.model.config.vocab_size as u32).filter(is_allowed).collect();
                let rest = self.text.decode(&tokens[at..], false).unwrap();
                let [prescribed] = allowed[..] else { panic!("{rest} is forbidden after {}\n{case}", so_far()) };
                let after = rest.strip_prefix(&self.text.decode(&[prescribed], false).unwrap());
                let after = after.unwrap_or_else(|| panic!("{rest} is forbidden after {}\n{case}", so_far()));

                tokens.truncate(at);
                tokens.push(prescribed);
                tokens.extend(self.text.encode_bare(after).unwrap());
            }
            matcher.advance(tokens[at]).unwrap();
            at += 1;
        }
    }

    /// The parts in which a client gets the arguments of the only call.
    fn streamed_arguments(&self, plan: Plan, tokens: &[u32], case: &str) -> Vec<String> {
        let mut stream = self.text.decode_stream_with(&[], Special::KeepOnly(plan.markers));
        let mut parser = plan.parser;
        let mut deltas: Vec<Delta> = tokens.iter().filter_map(|id| stream.push(*id)).flat_map(|text| parser.push(&text)).collect();
        deltas.extend(parser.finish());

        assert!(!parser.has_broken_call(), "{deltas:?}\n{case}");
        assert_eq!(deltas.remove(0), Delta::ToolCall { index: 0, name: "act".into() }, "{case}");
        let json = |delta| match delta {
            Delta::Arguments { index: 0, json } => json,
            other => panic!("{other:?} is no part of the call: {case}"),
        };
        deltas.into_iter().map(json).collect()
    }
}

mod slow {
    use super::*;

    /// In each round, each format gets every kind of argument in a strict tool, and in one that is not.
    #[test]
    fn a_generated_tool_is_shown_allowed_parsed_and_streamed_in_every_format() {
        let seed = std::env::var("MILLRACE_SCHEMAS_SEED").map_or(0, |seed| seed.parse().unwrap());
        let mut random = StdRng::seed_from_u64(seed);
        let model = model_with_markers();

        for format in &FORMATS {
            let served = Served::new(&model, format);
            for is_strict in [false, true].repeat(ROUNDS) {
                let mut kinds = KINDS;
                kinds.shuffle(&mut random);
                for kinds in kinds.chunks(ARGUMENTS_PER_TOOL) {
                    served.check(kinds, is_strict, &mut random);
                }
            }
        }
    }
}
