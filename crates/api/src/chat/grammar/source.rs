//! What a chat's grammar is made of, so that it can be made again if it does not compile.
//!
//! Writing a grammar finds most faults of a schema, but only the compiler finds that one is too large or too expensive. An agent may
//! have a hundred tools that other people wrote, so a tool that is not strict then loses its schema, and the request goes on.
//! For the faults that only a mask finds, the grammar tells the node where it may be given up ([`GrammarSubject`]).

use std::sync::Arc;

use millrace_checkpoint::{GRAMMAR_BYTES_MAX, GrammarError, GrammarSubject};
use serde_json::json;

use super::super::constraint::Constraint;
use super::super::format::{Dialect, Thinking};
use super::super::tools::{Tool, Tools};
use super::Builder;
use crate::error::ApiError;

#[derive(Debug)]
pub(crate) struct GrammarSource {
    pub(in crate::chat) dialect: Dialect,
    /// The pieces that are special tokens.
    pub(in crate::chat) markers: Vec<(&'static str, u32)>,
    pub(in crate::chat) tools: Arc<Tools>,
    pub(in crate::chat) thinking: Thinking,
    /// With the request field that its errors name.
    pub(in crate::chat) answer: Option<(Constraint, &'static str)>,
    pub(in crate::chat) forces_a_call: bool,
    pub(in crate::chat) allows_several_calls: bool,
}

/// Why no grammar of a source compiles.
pub(crate) enum Culprit {
    Answer(GrammarError),
    /// A strict tool, by its name.
    Tool(String, GrammarError),
    /// Only all strict tools together.
    Tools(GrammarError),
}

impl GrammarSource {
    /// The grammar of the whole answer. `None` if that is free.
    pub(in crate::chat) fn grammar(&self) -> Result<Option<String>, ApiError> {
        self.write(&self.tools.callable, self.answer.as_ref())
    }

    /// Another grammar after [`Self::grammar`] has failed to `compile` with `error`. It gives up as few schemas as it can.
    pub(crate) fn fallback(
        &self,
        mut error: GrammarError,
        compile: impl Fn(&str) -> Result<(), GrammarError>,
    ) -> Result<String, Culprit> {
        let tools = &self.tools.callable;
        if tools.is_empty() {
            return Err(Culprit::Answer(error));
        }
        if let Some(lark) = self.answer.as_ref().and_then(|(constraint, param)| constraint.lark(param).ok()) {
            compile(&lark).map_err(Culprit::Answer)?;
        }

        let mut fails_alone = Vec::new();
        for tool in tools {
            let alone = self.write(std::slice::from_ref(tool), None).ok().flatten();
            match alone.map_or(Ok(()), |lark| compile(&lark)) {
                Err(error) if tool.strict => return Err(Culprit::Tool(tool.name.clone(), error)),
                compiled => fails_alone.push(compiled.is_err()),
            }
        }

        let all_lenient: Vec<bool> = tools.iter().map(|tool| !tool.strict).collect();
        for given_up in [fails_alone, all_lenient].iter().filter(|given_up| given_up.contains(&true)) {
            let relax = |(tool, is_given_up): (&Tool, &bool)| Tool {
                name: tool.name.clone(),
                parameters: if *is_given_up { json!({"type": "object"}) } else { tool.parameters.clone() },
                strict: tool.strict,
            };
            let relaxed: Vec<Tool> = tools.iter().zip(given_up).map(relax).collect();
            let Ok(Some(lark)) = self.write(&relaxed, self.answer.as_ref()) else { continue };
            match compile(&lark) {
                Ok(()) => return Ok(lark),
                Err(later) => error = later,
            }
        }
        Err(Culprit::Tools(error))
    }

    fn write(&self, tools: &[Tool], answer: Option<&(Constraint, &'static str)>) -> Result<Option<String>, ApiError> {
        let mut builder = Builder::new(self, false);
        let grammar = builder.build(tools, answer)?;
        if builder.has_free_strings && grammar.as_ref().is_some_and(|grammar| grammar.len() > GRAMMAR_BYTES_MAX) {
            return Builder::new(self, true).build(tools, answer);
        }
        Ok(grammar)
    }

    /// What the grammar enforces before the first call.
    pub(super) fn subject(&self) -> GrammarSubject {
        if self.answer.is_some() {
            GrammarSubject::Answer
        } else if self.tools.callable.iter().any(|tool| tool.strict) {
            GrammarSubject::Calls
        } else {
            GrammarSubject::Optional
        }
    }

    /// Whether calls are constrained also where the model chooses whether to make one. The prompt shows barred tools too, so only a
    /// grammar keeps the model from them.
    pub(super) fn constrains_calls(&self) -> bool {
        let has_barred = !self.tools.barred.is_empty();
        self.answer.is_some() || self.tools.callable.iter().any(|tool| tool.strict || has_barred)
    }
}
