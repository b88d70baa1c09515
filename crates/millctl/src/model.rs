//! `millctl model`: what a model on this machine is made of, and what its KV takes. Asks no cluster; reads headers only.
//! The other subcommands are in `cached`, `pull`, `served`, `smoke` and `switch`.

mod cached;
mod kv_bytes;
mod layouts;
mod pull;
pub(crate) mod served;
mod smoke;
mod sparse;
mod switch;

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use millrace_checkpoint::hub::{Files, Hub, ModelId};
use millrace_checkpoint::{AttentionKind, Checkpoint, Experts, HfOverrides, ModelConfig, Positions, WeightFiles};
use millrace_options::FromNode;
use millrace_types::layout::KvDtype;
use serde_json::{Value, json};

use super::download;
use super::output::{Change, Shape};
use super::table::{Column, Page, cell, column, list, text, wide};

#[derive(Subcommand, Debug)]
pub enum Model {
    /// Show a model's description, and the bytes of its KV for a token, a block and a context
    ///
    /// The table compares the model's attention with the other kinds at the same number of heads: MHA (each head has keys and values of its
    /// own), MQA (all share one), GQA (groups share one), MLA (all are made of one latent).
    #[command(
        after_help = "Examples:\n  millctl model show model.gguf --context 4096\n  millctl model show Qwen/Qwen3-32B --device L4"
    )]
    Show(ShowArgs),
    /// Download a model from the Hugging Face Hub
    ///
    /// Run it again to resume. A --dir stays at the commit of its first pull.
    #[command(after_help = "Examples:\n  millctl model pull HuggingFaceTB/SmolLM2-135M-Instruct --dir smollm2\n  \
                      millctl model pull Qwen/Qwen3-8B-GGUF:Q4_K_M")]
    Pull(pull::PullArgs),
    /// List the models that this machine has downloaded
    ///
    /// The Hugging Face cache also holds what transformers and vLLM have downloaded.
    #[command(after_help = "Example:\n  millctl model list -o wide")]
    List(cached::CacheArgs),
    /// Serve one more model, without a restart
    ///
    /// The coordinators get its config and tokenizer through the Raft log. `millctl serve` starts a node for it; elsewhere, start nodes
    /// with its name and options.
    #[command(after_help = "Example:\n  millctl model add embed=Qwen/Qwen3-Embedding-0.6B,max-model-len=8K")]
    Add(served::AddArgs),
    /// Stop serving a model, or delete a downloaded one from this machine
    ///
    /// A name that the cluster serves is removed from the cluster, and its requests finish. A Hugging Face id is deleted from the cache,
    /// unless --served is given. A running node keeps serving it, and the disk space is free when that node has stopped.
    #[command(after_help = "Examples:\n  millctl model remove embed --dry-run\n  millctl model remove Qwen/Qwen3-8B\n  \
                            millctl model remove Qwen/Qwen3-8B-GGUF:Q4_K_M")]
    Remove(RemoveArgs),
    /// Check that models serve a short completion through the API
    #[command(after_help = "Example:\n  millctl model test smollm2 --url http://127.0.0.1:8080")]
    Test(smoke::TestArgs),
    /// Serve a model with other weights that nodes have loaded
    ///
    /// Running requests finish on their weights. `millctl cluster status` shows which serve and which stand by.
    #[command(after_help = "Example:\n  millctl model switch decode-tuned")]
    Switch(switch::SwitchArgs),
}

#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// A served model's name, or a downloaded model; without a quantization or a revision, all of those are removed
    #[arg(value_name = "NAME|ORG/NAME[:QUANTIZATION][@REVISION]")]
    model: String,
    /// Remove the served model of this name, also if it is a Hugging Face id
    #[arg(long, conflicts_with = "download_dir")]
    served: bool,
    /// The directory that models were downloaded into [default: the Hugging Face cache]
    #[arg(long, value_name = "DIR")]
    download_dir: Option<PathBuf>,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Clone, Debug)]
#[command(mut_arg("block_tokens", |arg| arg.value_parser(clap::value_parser!(u16).range(1..))))]
pub struct ShowArgs {
    /// The model: a directory, a GGUF file or a Hugging Face id, of which no weights are downloaded unless it names a GGUF file
    model: PathBuf,
    #[arg(from_node = "block-tokens", help = "Tokens per KV block, as on the nodes")]
    block_tokens: u16,
    /// Tokens of a context; the model's longest if absent
    #[arg(long, alias = "max-model-len", value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(1..))]
    context: Option<u32>,
    #[arg(from_node = "kv-dtype", default_value = "bf16")]
    #[arg(help = "Data type of the KV cache: bf16, int8, fp8 or f32")]
    kv_dtype: KvDtype,
    #[arg(from_node = "hf-overrides", help = "JSON of fields that replace those of the model's config.json")]
    hf_overrides: Option<HfOverrides>,
    #[command(flatten)]
    layouts: layouts::LayoutArgs,
    #[command(flatten)]
    shape: Shape,
}

pub async fn run(command: Model) -> Result<()> {
    match command {
        Model::Show(args) => show(args),
        Model::Pull(args) => pull::run(&args),
        Model::List(args) => cached::list(&args),
        Model::Add(args) => served::add(args).await,
        Model::Remove(args) if args.served || !cached::is_download(&args) => served::remove(args.model, &args.change).await,
        Model::Remove(args) => cached::remove(&args),
        Model::Test(args) => smoke::run(&args).await,
        Model::Switch(args) => switch::run(args).await,
    }
}

fn show(args: ShowArgs) -> Result<()> {
    if !args.block_tokens.is_power_of_two() {
        bail!("--block-tokens {} is not a power of two", args.block_tokens);
    }
    let (checkpoint, weights_from) = open(&args)?;
    let mut answer = describe(&checkpoint, &args);
    answer["device"] = args.layouts.describe(&checkpoint, checkpoint.kv_layout(args.kv_dtype, args.block_tokens), args.context)?;
    if args.layouts.has_device() {
        answer["device"]["weights_from"] = weights_from.into();
    }
    let context_tokens = args.context.map_or(checkpoint.config.max_positions as u64, u64::from);
    args.shape.print(&answer, &layouts::add_to(page(&answer), &answer["device"], context_tokens))
}

/// Also returns what tells the sizes of the weights: `files`, their `headers` on the Hub, or only the `config`.
fn open(args: &ShowArgs) -> Result<(Checkpoint, &'static str)> {
    let found = download::resolve(&args.model, Files::NoWeights).with_context(|| args.model.display().to_string())?;
    let id = ModelId::of_missing_path(&args.model).filter(|_| found.is_dir());
    // A snapshot in the cache may have only some of its shards.
    let weights = if id.is_none() || Hub::has_weights(&found) { WeightFiles::Optional } else { WeightFiles::Skipped };
    let mut checkpoint = Checkpoint::open_with(&found, weights, &args.hf_overrides.clone().unwrap_or_default())?;
    if checkpoint.has_weights() {
        return Ok((checkpoint, "files"));
    }

    if args.layouts.has_device() && checkpoint.needs_headers() {
        let cause = match id.map(|id| download::hub().read_headers(&id, &mut checkpoint, &download::tell)) {
            Some(Ok(())) => return Ok((checkpoint, "headers")),
            Some(Err(error)) => error.to_string(),
            None => "there are no safetensors files".into(),
        };
        download::tell(&format!("the size of the quantised weights is estimated from config.json: {cause}"));
    }
    Ok((checkpoint, "config"))
}

const COLUMNS: &[Column] = &[
    column("KIND", "").by(|kv| cell(text(&kv["kind"]) + if kv["own"] == true { " *" } else { "" })),
    wide("NUMBERS", "numbers"),
    column("TOKEN BYTES", "token_bytes"),
    column("BLOCK BYTES", "block_bytes"),
    column("CONTEXT BYTES", "context_bytes"),
    column("CONTEXT MIB", "context_bytes")
        .by(|bytes| cell(format_args!("{:.1}", bytes.as_f64().unwrap_or(0.0) / f64::from(1 << 20)))),
];

fn describe(checkpoint: &Checkpoint, args: &ShowArgs) -> Value {
    let config = &checkpoint.config;
    let (attention, dtype) = (&config.attention, args.kv_dtype);
    let layout = checkpoint.kv_layout(dtype, args.block_tokens);
    let context = args.context.map_or(config.max_positions, |tokens| tokens as usize);
    let spec = checkpoint.spec();
    let (sliding, true_bytes) = (spec.kv_windows(layout), kv_bytes::TrueBytes::of(&spec, layout));
    let (blocks, layers) = (layout.blocks(context), usize::from(layout.layers));
    let pages = sliding.as_ref().map_or(blocks * layers, |sliding| sliding.pool_pages(blocks));
    let kv = |kind: Kind| {
        let own = kind.letters == attention.letters();
        let token_bytes = if own { true_bytes.token_bytes() } else { kind.cached(|numbers| dtype.vector_bytes(numbers)) * layers };
        let block_bytes = if own { layout.block_bytes() } else { token_bytes * usize::from(layout.block_tokens) };
        // Other kinds compare only with layers that are alike.
        (own || true_bytes.is_plain).then(|| {
            json!({
                "kind": kind.letters, "own": own, "numbers": kind.cached(|numbers| numbers),
                "token_bytes": token_bytes, "block_bytes": block_bytes, "context_bytes": block_bytes / layers.max(1) * pages,
            })
        })
    };
    let sparse = || (0..config.layers.len()).filter(|&index| config.layers[index].has_experts());
    let experts = |experts: &Experts| {
        let first_layer = sparse().next().unwrap_or(experts.first_layer);
        json!({"experts": experts.count, "chosen": experts.chosen, "first_layer": first_layer, "layers": sparse().count()})
    };
    // Tokens that layers with a window see.
    let windows = config.layers.iter().filter_map(|layer| layer.window);
    json!({
        "name": config.name,
        "architecture": config.architecture.to_string(),
        "parameters": spec.parameters(),
        "layers": config.layers.len(),
        "hidden_size": config.hidden_size,
        "vocab_size": config.vocab_size,
        "context_tokens": config.max_positions,
        "attention": attention.letters(),
        "heads": attention.heads,
        "positions": match config.positions {
            Positions::Learned => "learned",
            Positions::Rotary(_) if !config.has_rope() => "none",
            Positions::Rotary(_) => "rotary",
        },
        "window_tokens": windows.clone().min(),
        "windowed_layers": windows.count(),
        "window_kept_tokens": sliding.as_ref().map(|sliding| sliding.kept_blocks_max() * usize::from(layout.block_tokens)),
        "experts": config.experts.as_ref().map(experts),
        "recurrent": kv_bytes::recurrent(&spec),
        "sparse_attention": sparse::attention(&spec),
        "residual_streams": spec.streams(),
        "ngram_parameters": sparse::ngram_parameters(&spec),
        "long_rope_after_tokens": config.long_rope.as_ref().map(|long| long.short_tokens),
        "dtype": dtype.as_str(),
        "block_tokens": layout.block_tokens,
        "pages": true_bytes.describe(),
        "shown_context_tokens": context,
        "kv": kinds(config).into_iter().filter_map(kv).collect::<Vec<_>>(),
    })
}

fn page(model: &Value) -> Page {
    let of = |field: &str| text(&model[field]);
    let count = model["parameters"].as_f64().unwrap_or(0.0);
    let (count, unit) = if count < 1e9 { (count / 1e6, "million") } else { (count / 1e9, "billion") };
    let (layers, hidden, vocabulary, context) = (of("layers"), of("hidden_size"), of("vocab_size"), of("context_tokens"));
    let mut page = Page::new()
        .line(format_args!("{}: {}, {count:.1} {unit} parameters", of("name"), of("architecture")))
        .line(format_args!("layers {layers}   hidden {hidden}   vocabulary {vocabulary}   context {context}"))
        .line(format_args!("attention {}   heads {}   positions {}", of("attention"), of("heads"), of("positions")));
    if let Some(window) = model["window_tokens"].as_u64() {
        let layers = of("windowed_layers");
        let kept =
            model["window_kept_tokens"].as_u64().map(|kept| format!(", and keep the KV of {kept} at most")).unwrap_or_default();
        page = page.line(format_args!("{layers} layers see the last {window} tokens only{kept}"));
    }
    page = sparse::add_to(page, model);
    let experts = &model["experts"];
    if !experts.is_null() {
        let (chosen, all, first) = (&experts["chosen"], &experts["experts"], &experts["first_layer"]);
        page = page
            .line(format_args!("{chosen} of {all} experts for each token, in {} layers from layer {first} on", experts["layers"]));
    }
    if let Some(recurrent) = model["recurrent"].as_object() {
        let (layers, bytes) = (&recurrent["layers"], &recurrent["state_bytes"]);
        page = page.line(format_args!(
            "{layers} layers are recurrent; in place of KV each keeps a state of {bytes} bytes in every block on the host"
        ));
    }
    if let Some(tokens) = model["long_rope_after_tokens"].as_u64() {
        page = page.line(format_args!("LongRoPE changes after {tokens} tokens; blocks hold the KV of both settings"));
    }
    let page = kv_bytes::add_to(page, &model["pages"]);
    let (dtype, block_tokens, context) = (of("dtype"), of("block_tokens"), of("shown_context_tokens"));
    page.line(format_args!("KV in {dtype}, blocks of {block_tokens} tokens, a context of {context}; * is this model"))
        .table(COLUMNS, list(&model["kv"]))
        .named("model", "name", [model])
}

/// A kind of attention, and what it caches of a token in a layer.
struct Kind {
    letters: &'static str,
    /// Heads that cache.
    heads: usize,
    /// Numbers of each vector of such a head.
    vectors: Vec<usize>,
}

impl Kind {
    /// The sum of `of` over the vectors of a token in a layer.
    fn cached(&self, of: impl Fn(usize) -> usize) -> usize {
        self.heads * self.vectors.iter().map(|&numbers| of(numbers)).sum::<usize>()
    }
}

/// Kinds of attention over the same heads.
fn kinds(config: &ModelConfig) -> Vec<Kind> {
    let attention = &config.attention;
    let of = |letters, heads| Kind { letters, heads, vectors: vec![attention.query_dim(), attention.value_dim()] };
    let mut kinds = vec![of("MHA", attention.heads)];
    match &attention.kind {
        AttentionKind::Grouped(grouped) if attention.letters() == "GQA" => kinds.push(of("GQA", grouped.kv_heads)),
        AttentionKind::Grouped(_) => {}
        AttentionKind::Latent(_) => kinds.push(Kind { letters: "MLA", heads: 1, vectors: vec![attention.cached().2] }),
    }
    if attention.heads > 1 {
        kinds.push(of("MQA", 1));
    }
    kinds
}

#[cfg(test)]
mod tests {
    use millrace_types::layout::KvDtype;

    use std::path::Path;

    use super::*;

    fn shown_as(name: &str, kv_dtype: KvDtype) -> Value {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(name);
        let checkpoint = Checkpoint::open(&path).unwrap();
        let args = ShowArgs {
            hf_overrides: None,
            model: path,
            block_tokens: 16,
            context: Some(100),
            kv_dtype,
            layouts: Default::default(),
            shape: Shape::default(),
        };
        let shown = describe(&checkpoint, &args);
        assert_eq!(own(&shown)["block_bytes"], checkpoint.kv_layout(kv_dtype, 16).block_bytes(), "as nodes have it");
        shown
    }

    fn shown(name: &str) -> Value {
        shown_as(name, KvDtype::F32)
    }

    fn own(shown: &Value) -> &Value {
        let [own] = list(&shown["kv"]).iter().filter(|kv| kv["own"] == true).collect::<Vec<_>>()[..] else { panic!("{shown}") };
        own
    }

    #[test]
    fn blocks_may_have_sizes_that_no_node_takes() {
        let command = ShowArgs::augment_args(clap::Command::new("show"));
        let matches = command.try_get_matches_from(["show", "m", "--block-tokens", "1", "--kv-dtype", "f32"]).unwrap();
        let args: ShowArgs = clap::FromArgMatches::from_arg_matches(&matches).unwrap();
        assert_eq!((args.block_tokens, args.kv_dtype), (1, KvDtype::F32));
    }

    #[test]
    fn bytes_of_grouped_queries() {
        let shown = shown("tiny-llama-gqa-tied");
        // 3 layers, 2 KV heads of 16, K and V, 4 bytes; 100 tokens are 7 blocks.
        let token = 3 * 2 * 16 * 2 * 4;
        let want = json!({"kind": "GQA", "own": true, "numbers": 64, "token_bytes": token, "block_bytes": 16 * token,
            "context_bytes": 112 * token});
        assert_eq!(own(&shown), &want);
        assert_eq!(list(&shown["kv"]).iter().map(|kv| &kv["numbers"]).collect::<Vec<_>>(), [128, 64, 32]);
        let text = page(&shown).render(false, false);
        assert!(text.contains("GQA *") && text.contains("1536") && text.contains("attention GQA   heads 4"), "{text}");
    }

    #[test]
    fn bytes_of_eight_bits_and_their_scales() {
        let shown = shown_as("tiny-llama-gqa-tied", KvDtype::Int8);
        // 3 layers, 2 KV heads, K and V, 16 bytes and one scale.
        assert_eq!(own(&shown)["token_bytes"], 3 * 2 * 2 * (16 + 2));
        assert!(page(&shown).render(false, false).contains("KV in int8"));
        let latent = shown_as("tiny-deepseek-v3", KvDtype::Int8);
        assert_eq!(own(&latent)["token_bytes"], 3 * (40 + 2 * 2), "two groups");
    }

    #[test]
    fn bytes_of_recurrent_states_and_of_long_rope() {
        let hybrid = shown_as("tiny-qwen3-5", KvDtype::Bf16);
        // 4 heads of 16 by 24, 3 inputs of 160 channels and a count, in f32; a token has 256 bytes in a layer.
        assert_eq!(hybrid["recurrent"], json!({"layers": 2, "state_bytes": (4 * 16 * 24 + 3 * 160 + 1) * 4}));
        assert_eq!((&hybrid["block_tokens"], &own(&hybrid)["context_bytes"]), (&json!(32), &json!(128 * 3 * 256)));
        assert!(page(&hybrid).render(false, false).contains("2 layers are recurrent"));
        let long = shown("tiny-phi3-longrope");
        assert_eq!((&long["long_rope_after_tokens"], &own(&long)["token_bytes"]), (&json!(44), &json!(2 * 3 * 2 * 16 * 4)));
    }

    #[test]
    fn sparse_attention_streams_and_ngram_embeddings_are_described() {
        let qwen = shown("tiny-qwen4-moe-multimodal");
        assert_eq!(qwen["sparse_attention"], json!({"layers": 1, "chosen_tokens": 48, "group_tokens": 4}));
        assert_eq!((&qwen["residual_streams"], &qwen["ngram_parameters"]), (&json!(3), &json!(240 * 6)));
        // 2 KV heads with a key and a value of 16, an index key of 8 for the token, and one for its group of 4, in f32.
        assert_eq!(qwen["pages"]["full_token_bytes"], (2 * 2 * 16 + 8 + 8 / 4) * 4);
        let text = page(&shown("tiny-glm5-next")).render(false, false);
        for line in
            ["positions none", "2 layers have sparse attention over 48 chosen tokens, in groups of 4", "2 layers are recurrent"]
        {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn windowed_layers_count_with_their_window() {
        // 100 tokens are 7 blocks. A window of 24 tokens keeps 3 of them, and one of 32 keeps 4.
        for (name, blocks_by_layer) in [("tiny-qwen2-windows", [7, 3, 3]), ("tiny-mistral", [4, 4, 4])] {
            let shown = shown(name);
            let page_bytes = own(&shown)["block_bytes"].as_u64().unwrap() / 3;
            assert_eq!(own(&shown)["context_bytes"], page_bytes * blocks_by_layer.iter().sum::<u64>(), "{name}");
        }
        assert!(page(&shown("tiny-mistral")).render(false, false).contains("last 32 tokens only, and keep the KV of 64 at most"));
    }

    #[test]
    fn bytes_of_every_kind() {
        let kinds = [
            ("tiny-llama-mha", "MHA", 128),
            ("tiny-llama-mqa", "MQA", 32),
            ("tiny-deepseek-v3", "MLA", 40),
            ("tiny-gpt2", "MHA", 128),
        ];
        for (name, kind, numbers) in kinds {
            let shown = shown(name);
            let own = own(&shown);
            assert_eq!(
                (&own["kind"], &own["numbers"], &own["token_bytes"]),
                (&json!(kind), &json!(numbers), &json!(numbers * 3 * 4))
            );
        }
    }
}
