//! What the commands that run nodes add to their flags' help: which flags `-h` shows, and which to use where several size one thing.
//! Commands that only estimate a node take few of these flags, so the advice is not part of the declarations.

use clap::Arg;

/// Pairs of a flag's long name, or a positional argument's id, and a text.
type Texts = &'static [(&'static str, &'static str)];

/// The node flags that most people need, with their line in `-h`.
const COMMON: Texts = &[
    ("max-model-len", "Most tokens of prompt and output together, such as 32K"),
    ("device", "`cpu` or `cuda:N`"),
    ("tensor-parallel-size", "Split each layer over this many devices"),
    ("gpu-memory-utilization", "Share of a GPU's memory to use; the KV pool gets what is left"),
    ("kv-cache-size", "Fixed size of a node's KV pool, such as 4GB, or `auto`"),
    ("max-num-seqs", "Most running sequences of a node; more on a GPU"),
    ("step-tokens", "Token budget of a step; larger on a GPU"),
    ("speculative-config", "Speculative decoding, such as '{\"method\": \"mtp\"}'"),
];

/// What `--help` adds to a flag's own text.
const ADVICE: Texts = &[
    ("gpu-memory-utilization", "Use this to size the KV pool on a GPU, and --kv-cache-size on a CPU"),
    ("kv-cache-size", "Use this to size the KV pool on a CPU; on a GPU, prefer --gpu-memory-utilization"),
    ("kv-blocks", "Prefer --kv-cache-size, unless you need an exact number of blocks"),
    ("kv-cache-memory-bytes", "This is vLLM's flag; prefer --kv-cache-size, which is for the whole node"),
    ("step-tokens", "Use this to size a step: less lowers inter-token latency, more speeds up prefill"),
    ("prompt-step-ms", "Prefer --step-tokens; change this only if requests wait too long behind one long prompt"),
    ("max-num-batched-tokens", "This is vLLM's flag; prefer --step-tokens, unless no step may exceed the budget"),
    ("speculative-config", "Use this to choose the method; num_speculative_tokens fixes the number of draft tokens"),
    ("draft-model", "Prefer --speculative-config; this sets its method to draft_model, and its model"),
    ("speculative-tokens", "Prefer --speculative-config, whose num_speculative_tokens replaces any value but 0"),
];

/// For `#[command(mut_args = ...)]`: `-h` shows only the common node flags and the command's `own`, each with the text given here.
/// `--help` keeps every flag's full text.
pub fn with_summary(own: Texts) -> impl Fn(Arg) -> Arg {
    move |arg| {
        let name = arg.get_long().unwrap_or(arg.get_id().as_str());
        let text_in = |texts: Texts| texts.iter().find(|(flag, _)| *flag == name).map(|(_, text)| *text);
        let (summary, advice) = (text_in(own).or(text_in(COMMON)), text_in(ADVICE));
        let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
        let arg = arg.long_help(advice.map(|advice| format!("{help}. {advice}")).unwrap_or(help));
        match summary {
            Some(summary) => arg.help(summary),
            None => arg.hide_short_help(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tables_name_node_flags() {
        for (name, _) in [COMMON, ADVICE].concat() {
            assert!(crate::declarations().any(|arg| arg.get_long() == Some(name)), "a node has no --{name}");
        }
    }
}
