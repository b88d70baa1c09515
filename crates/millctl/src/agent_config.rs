//! `millctl agent-config`: the settings file that connects a coding agent to a running server.
//!
//! An agent that does not know the model assumes a very long context, and then does not compact in time. Standard output gets the
//! file, and standard error how to use it. No file holds the API key.

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use millrace_files::escape;
use millrace_telemetry::tell;
use serde_json::{Value, json};

use crate::api_client::{ApiArgs, KEY_VARIABLE, Server};
use crate::exit::Exit;
use crate::output::write_out;

/// Agents reserve their output limit in the context, so it is only this fraction of a short one.
const OUTPUT_DIVISOR: u64 = 4;
/// The output limit that Claude Code and opencode have by default.
const OUTPUT_TOKENS_MAX: u64 = 32_000;
/// An agent's instructions and tools take up to half of this context.
const CONTEXT_TOKENS_MIN: u64 = 32_000;
/// In a shorter context, the fixed reserves below would make an agent compact at almost every turn.
const SHORT_CONTEXT_TOKENS: u64 = 64_000;
/// Claude Code compacts so many tokens before its output would no longer fit.
const CLAUDE_CODE_RESERVE_TOKENS: u64 = 13_000;
/// Qwen Code compacts so many tokens before the end of a context that is longer than this, and else at 85%.
const QWEN_CODE_RESERVE_TOKENS: u64 = 33_000;

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl agent-config\n  millctl agent-config claude-code > millrace.json\n  \
    millctl agent-config codex --url https://llm.example.com --model coder")]
pub struct AgentConfigArgs {
    /// The agent [default: all four, each below a heading]
    agent: Option<Agent>,
    #[command(flatten)]
    api: ApiArgs,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Agent {
    ClaudeCode,
    Codex,
    Opencode,
    QwenCode,
}

/// What the agents must know of a served model.
struct Model {
    /// Ends in `/v1`.
    base_url: String,
    name: String,
    context_tokens: u64,
    output_tokens: u64,
    takes_images: bool,
}

pub async fn run(args: &AgentConfigArgs) -> Result<()> {
    let model = Model::fetch(&Server::of(&args.api)?, args.api.model_name.as_deref()).await?;
    tell(&format!("{} at {} has a context of {} tokens", escape::terminal(&model.name), model.base_url, model.context_tokens));
    if model.context_tokens < CONTEXT_TOKENS_MIN {
        tell(&format!(
            "warning: agents need at least {CONTEXT_TOKENS_MIN} tokens; --max-model-len and the KV pool both limit the context"
        ));
    }
    if let Some(agent) = args.agent {
        tell(agent.instructions());
        return write_out(&agent.settings(&model)).map(drop);
    }
    let section = |agent: &Agent| format!("# {}\n{}", agent.instructions(), agent.settings(&model));
    write_out(&Agent::value_variants().iter().map(section).collect::<Vec<_>>().join("\n")).map(drop)
}

impl Model {
    const fn is_short(&self) -> bool {
        self.context_tokens < SHORT_CONTEXT_TOKENS
    }

    async fn fetch(server: &Server, name: Option<&str>) -> Result<Self> {
        let models = server.models().await?;
        let Some(model) = models.iter().find(|model| name.is_none_or(|name| model["id"] == name)) else {
            let name = name.context("the server lists no model")?;
            let names: Vec<&str> = models.iter().filter_map(|model| model["id"].as_str()).collect();
            return Err(Exit::NotFound.error(format!("the server has no model `{name}`; it serves `{}`", names.join("`, `"))));
        };
        let context_tokens = model["max_model_len"].as_u64().context("the server's list of models has no `max_model_len`")?;
        let tenant_tokens_max = model["max_tokens"].as_u64().unwrap_or(u64::MAX);
        Ok(Self {
            base_url: server.base.clone(),
            name: model["id"].as_str().context("the server's list of models has no `id`")?.into(),
            context_tokens,
            output_tokens: (context_tokens / OUTPUT_DIVISOR).min(OUTPUT_TOKENS_MAX).min(tenant_tokens_max),
            takes_images: model["input_modalities"].as_array().is_some_and(|kinds| kinds.iter().any(|kind| kind == "image")),
        })
    }
}

impl Agent {
    const fn instructions(self) -> &'static str {
        match self {
            Self::ClaudeCode => {
                "Claude Code: save as millrace.json, and run `ANTHROPIC_AUTH_TOKEN=KEY claude --settings millrace.json`"
            }
            Self::Codex => "Codex: save as DIR/config.toml, and run `CODEX_HOME=DIR MILLRACE_API_KEY=KEY codex`",
            Self::Opencode => {
                "opencode: save as millrace.json, and run `OPENCODE_CONFIG=millrace.json MILLRACE_API_KEY=KEY opencode`"
            }
            Self::QwenCode => "Qwen Code: save as DIR/settings.json, and run `QWEN_HOME=DIR MILLRACE_API_KEY=KEY qwen`",
        }
    }

    fn settings(self, model: &Model) -> String {
        let text = match self {
            Self::ClaudeCode => format!("{:#}\n", claude_code(model)),
            Self::Codex => codex(model),
            Self::Opencode => format!("{:#}\n", opencode(model)),
            Self::QwenCode => format!("{:#}\n", qwen_code(model)),
        };
        escape::json(&text)
    }
}

/// Side requests and sub-agents ask for a model by its class. The permission mode `auto` needs a classifier at Anthropic.
fn claude_code(model: &Model) -> Value {
    let mut env = json!({"ANTHROPIC_BASE_URL": model.base_url.strip_suffix("/v1"), "ANTHROPIC_MODEL": model.name});
    for class in ["HAIKU", "SONNET", "OPUS", "FABLE"] {
        env[format!("ANTHROPIC_DEFAULT_{class}_MODEL")] = model.name.as_str().into();
    }
    let reserve_tokens = if model.is_short() { CLAUDE_CODE_RESERVE_TOKENS } else { 0 };
    env["CLAUDE_CODE_MAX_CONTEXT_TOKENS"] = (model.context_tokens + reserve_tokens).to_string().into();
    env["CLAUDE_CODE_MAX_OUTPUT_TOKENS"] = model.output_tokens.to_string().into();
    json!({"env": env, "permissions": {"defaultMode": "default"}})
}

/// A JSON string is a valid TOML string.
fn codex(model: &Model) -> String {
    // A tool's result and the summary must still fit when Codex compacts.
    let compact_tokens = model.context_tokens - (model.context_tokens / OUTPUT_DIVISOR).min(OUTPUT_TOKENS_MAX);
    let lines = [
        format!("model = {}", json!(model.name)),
        "model_provider = \"millrace\"".into(),
        format!("model_context_window = {}", model.context_tokens),
        format!("model_auto_compact_token_limit = {compact_tokens}"),
        "\n[model_providers.millrace]".into(),
        "name = \"Millrace\"".into(),
        format!("base_url = {}", json!(model.base_url)),
        format!("env_key = \"{KEY_VARIABLE}\"\n"),
    ];
    lines.join("\n")
}

fn opencode(model: &Model) -> Value {
    let mut entry = json!({"limit": {"context": model.context_tokens, "output": model.output_tokens}});
    if model.takes_images {
        entry["modalities"] = json!({"input": ["text", "image"], "output": ["text"]});
    }
    let options = json!({"baseURL": model.base_url, "apiKey": format!("{{env:{KEY_VARIABLE}}}")});
    let provider = json!({"npm": "@ai-sdk/openai-compatible", "options": options, "models": {&model.name: entry}});
    json!({"model": format!("millrace/{}", model.name), "provider": {"millrace": provider}})
}

/// Qwen Code would guess the modalities from the model's name. It would also end an answer after 15 minutes, queueing included.
fn qwen_code(model: &Model) -> Value {
    let mut selected = json!({"name": model.name});
    let mut context_tokens = model.context_tokens;
    if model.is_short() {
        context_tokens = context_tokens.min(QWEN_CODE_RESERVE_TOKENS);
        // The files that it reads again after a compaction would fill the context at once.
        selected["chatCompression"] = json!({"maxRecentFilesToRetain": 0});
    }
    let generation = json!({
        "contextWindowSize": context_tokens,
        "modalities": {"image": model.takes_images},
        "samplingParams": {"max_tokens": model.output_tokens},
    });
    let provider = json!({"id": model.name, "baseUrl": model.base_url, "envKey": KEY_VARIABLE, "generationConfig": generation});
    json!({
        "env": {"QWEN_STREAM_MAX_LIFETIME_MS": "0"},
        "model": selected,
        "modelProviders": {"openai": [provider]},
        "security": {"auth": {"selectedType": "openai"}},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_models_name_stays_one_string_without_control_characters() {
        let name = "m\"\n\x1b[2J\u{9b}2J\x7f";
        let base_url = "http://localhost/v1".into();
        let model = Model { base_url, name: name.into(), context_tokens: 4096, output_tokens: 1024, takes_images: false };
        for agent in Agent::value_variants() {
            let settings = agent.settings(&model);
            assert!(settings.contains(r#""m\"\n\u001b[2J\u009b2J\u007f""#), "{settings}");
            assert_eq!(settings, escape::terminal_lines(&settings));
        }
    }
}
