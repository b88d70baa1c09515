"""Makes the tiny models with random weights in this folder, and what transformers answers for each, greedily, in f32.

usage: make_tiny.py [NAME...]        (needs transformers and torch; the tests do not)

They are for what the other golden models do not have: YaRN, routing by groups of experts, windows that differ by layer, LongRoPE,
multimodal checkpoints, and options that are off by default. A model whose greedy answer hangs on a near tie is made again
from the next seed, and so is one that rounding to bf16 sends to other experts.
"""

import copy
import json
import pathlib
import sys

import torch
import transformers
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

VOCAB, LAYERS, ANSWER = 300, 3, 24
LENGTHS = [1, 5, 16, 33, 100, 200]
# The last prompt of a model with a longer context.
LONG = {"tiny-llama-heads-128": 280}
# Twice what the tests take for a tie.
MARGIN_MIN = 0.004
# How far weights rounded to bf16 may move the logits, relative to their size.
ROUNDED_MAX = 0.02
# The least gap between a chosen expert's logit and another's. Mistral 4's weights add up to one, so a near tie moves much.
ROUTER_GAP_MIN = 0.15
SCALE = 0.18
YARN = {"rope_type": "yarn", "rope_theta": 10000.0, "factor": 4.0, "original_max_position_embeddings": 64}
COMMON = {
    "vocab_size": VOCAB, "hidden_size": 48, "intermediate_size": 96, "num_hidden_layers": LAYERS, "num_attention_heads": 4,
    "max_position_embeddings": 256, "rms_norm_eps": 1e-5, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0,
    "tie_word_embeddings": False,
}
LATENT = {
    "num_key_value_heads": 4, "q_lora_rank": 24, "kv_lora_rank": 16, "qk_nope_head_dim": 16, "qk_rope_head_dim": 8, "v_head_dim": 12,
    "n_routed_experts": 8, "n_shared_experts": 1, "num_experts_per_tok": 2, "moe_intermediate_size": 24, "first_k_dense_replace": 1,
    "routed_scaling_factor": 1.5,
}
GRANITE = {
    "num_key_value_heads": 2, "embedding_multiplier": 3.0, "residual_multiplier": 0.4, "attention_multiplier": 0.2,
    "logits_scaling": 1.7, "rms_norm_eps": 0.01, "shared_intermediate_size": 40, "intermediate_size": 24, "mamba_n_heads": 6,
}
LFM2 = {"num_key_value_heads": 2, "norm_eps": 0.01, "layer_types": ["conv", "full_attention", "conv"]}
# With few heads, an indexer's scores would often tie at zero.
QWEN4 = {
    "hidden_size": 32, "intermediate_size": 48, "num_key_value_heads": 2, "head_dim": 16, "linear_num_key_heads": 2,
    "linear_num_value_heads": 4, "linear_key_head_dim": 8, "linear_value_head_dim": 6, "hc_count": 3, "hc_lowrank": 8,
    "indexer_n_heads": 16, "indexer_head_dim": 8, "indexer_budget": 48,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1]},
}
MODELS = {
    "tiny-llama-yarn": ("llama", {"num_key_value_heads": 2, "head_dim": 16, "rope_parameters": YARN}),
    "tiny-deepseek-v2-groups": ("deepseek_v2", LATENT | {
        "topk_method": "group_limited_greedy", "n_group": 4, "topk_group": 2,
        "rope_parameters": YARN | {"mscale": 0.7, "mscale_all_dim": 0.7},
    }),
    "tiny-deepseek-v3-yarn": ("deepseek_v3", LATENT | {
        "n_group": 2, "topk_group": 1, "norm_topk_prob": True, "rope_parameters": YARN | {"mscale": 1.0, "mscale_all_dim": 1.0},
    }),
    "tiny-qwen2-windows": ("qwen2", {
        "num_key_value_heads": 2, "use_sliding_window": True, "sliding_window": 24,
        "layer_types": ["full_attention", "sliding_attention", "sliding_attention"],
    }),
    # Kimi K2's YaRN.
    "tiny-deepseek-v3-equal-betas": ("deepseek_v3", LATENT | {
        "n_group": 1, "topk_group": 1, "norm_topk_prob": True,
        "rope_parameters": YARN | {"beta_fast": 1.0, "beta_slow": 1.0, "mscale": 1.0, "mscale_all_dim": 1.0},
    }),
    # The answer to the prompt of 33 tokens crosses from the short factors to the long ones.
    "tiny-phi3-longrope": ("phi3", {
        "num_attention_heads": 3, "num_key_value_heads": 1, "tie_word_embeddings": True, "original_max_position_embeddings": 44,
        "rope_parameters": {
            "rope_type": "longrope", "rope_theta": 10000.0, "partial_rotary_factor": 0.75,
            "short_factor": [1.0, 1.05, 1.1, 1.3, 1.6, 2.0], "long_factor": [1.1, 1.8, 3.0, 6.0, 12.0, 20.0],
        },
    }),
    "tiny-gemma3-softcap": ("gemma3_text", {
        "num_key_value_heads": 1, "head_dim": 16, "query_pre_attn_scalar": 16, "sliding_window": 8, "sliding_window_pattern": 3,
        "final_logit_softcapping": 4.0, "attention_bias": True,
    }),
    "tiny-gemma3-multimodal": ("gemma3", {
        "num_key_value_heads": 2, "head_dim": 16, "sliding_window": 20, "sliding_window_pattern": 2, "tie_word_embeddings": True,
        "rope_scaling": {"rope_type": "linear", "factor": 8.0},
    }),
    "tiny-mistral-multimodal": ("mistral3", {"model_type": "mistral", "num_key_value_heads": 2, "head_dim": 16, "sliding_window": None}),
    # The heads of most large models, four for each KV head, and a context that the CUDA attention kernel splits into parts.
    "tiny-llama-heads-128": ("llama", {
        "num_hidden_layers": 2, "hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 8, "num_key_value_heads": 2,
        "head_dim": 128, "max_position_embeddings": 1024,
    }),
    # Its state needs blocks of 48 tokens in f32.
    "tiny-qwen3-5-moe-multimodal": ("qwen3_5_moe", {
        "num_key_value_heads": 1, "head_dim": 16, "full_attention_interval": 3, "linear_num_key_heads": 2, "linear_num_value_heads": 6,
        "linear_key_head_dim": 16, "linear_value_head_dim": 10, "linear_conv_kernel_dim": 3, "num_experts": 5, "num_experts_per_tok": 2,
        "moe_intermediate_size": 24, "shared_expert_intermediate_size": 40,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1]},
    }),
    "tiny-glm4-moe-lite": ("glm4_moe_lite", LATENT | {"mlp_layer_types": ["dense", "sparse", "dense"]}),
    "tiny-deepseek-v32": ("deepseek_v32", LATENT | {
        "n_group": 2, "topk_group": 1, "first_k_dense_replace": 2, "index_topk": 40, "index_n_heads": 16, "index_head_dim": 16,
        "rope_parameters": YARN | {"mscale": 1.0, "mscale_all_dim": 1.0},
    }),
    # The second of two pipeline stages begins with a layer that shares an indexer.
    "tiny-glm-moe-dsa": ("glm_moe_dsa", LATENT | {
        "num_hidden_layers": 4, "first_k_dense_replace": 3, "indexer_types": ["full", "shared", "shared", "full"], "index_topk": 48,
        "index_n_heads": 16, "index_head_dim": 16, "max_position_embeddings": 512,
    }),
    "tiny-qwen3-next": ("qwen3_next", {
        "num_key_value_heads": 2, "head_dim": 16, "full_attention_interval": 3, "linear_num_key_heads": 2, "linear_num_value_heads": 4,
        "linear_key_head_dim": 16, "linear_value_head_dim": 12, "num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 24,
        "shared_expert_intermediate_size": 40, "mlp_only_layers": [1], "norm_topk_prob": False,
    }),
    # What tiny-nemotron-h lacks: biases, experts without a latent, and an MLP first, two mixers in a row and one last.
    "tiny-nemotron-h-biases": ("nemotron_h", {
        "hybrid_override_pattern": "-M*EM", "num_key_value_heads": 2, "head_dim": 16, "mamba_num_heads": 4, "mamba_head_dim": 20,
        "n_groups": 2, "ssm_state_size": 8, "conv_kernel": 3, "chunk_size": 32, "use_conv_bias": False, "use_bias": True, "mlp_bias": True,
        "n_routed_experts": 4, "moe_intermediate_size": 24, "moe_shared_expert_intermediate_size": 40, "time_step_min": 1e-9,
    }),
    "tiny-qwen4": ("qwen4_text", QWEN4 | {"num_hidden_layers": 2, "full_attention_interval": 2, "attention_bias": True}),
    "tiny-qwen4-moe-multimodal": ("qwen4_moe", QWEN4 | {
        "layer_types": ["linear_attention", "linear_attention", "indexed_attention"], "output_gate_type": "sigmoid",
        "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "shared_expert_intermediate_size": 16,
        "ple_layer_ids": [2], "ple_embed_dim": 24, "heads_per_ngram": 2, "ngram_vocab_size_base": 50,
        "make_ngram_vocab_size_divisible_by": 16, "split_ngram_parts": 3,
    }),
    # The second of two pipeline stages begins with a layer that shares an indexer.
    "tiny-glm5-next": ("glm5_next", LATENT | {
        "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 4, "qk_rope_head_dim": 0, "n_routed_experts": 4,
        "layer_types": ["linear_attention", "indexed_attention", "indexed_attention", "linear_attention"],
        "indexer_types": ["full", "full", "shared", "full"], "mlp_layer_types": ["dense", "dense", "dense", "sparse"],
        "index_topk": 48, "index_kpool": 4, "index_n_heads": 16, "index_head_dim": 8, "linear_num_heads": 4, "linear_head_dim": 8,
        "hc_mult": 3, "swiglu_limit": 1.5,
    }),
    "tiny-smollm3": ("smollm3", {"num_key_value_heads": 2, "no_rope_layer_interval": 2, "tie_word_embeddings": True}),
    "tiny-granite": ("granite", {
        "num_key_value_heads": 2, "embedding_multiplier": 3.0, "residual_multiplier": 0.22, "attention_multiplier": 0.2,
        "logits_scaling": 1.7, "rms_norm_eps": 0.01,
    }),
    "tiny-granite4": ("granitemoehybrid", GRANITE | {
        "layer_types": ["attention"] * LAYERS, "position_embedding_type": "rope", "num_local_experts": 0, "num_experts_per_tok": 0,
        "tie_word_embeddings": True,
    }),
    "tiny-granite4-hybrid": ("granitemoehybrid", GRANITE | {
        "layer_types": ["mamba", "attention", "mamba"], "position_embedding_type": "nope", "num_local_experts": 4,
        "mamba_n_groups": 2, "mamba_d_state": 8, "mamba_chunk_size": 32,
    }),
    # Its MLP has 64 channels.
    "tiny-lfm2": ("lfm2", LFM2 | {"block_multiple_of": 16, "block_ffn_dim_multiplier": 0.8, "tie_word_embeddings": True}),
    "tiny-lfm2-moe": ("lfm2_moe", LFM2 | {
        "conv_bias": True, "conv_L_cache": 4, "num_dense_layers": 1, "num_experts": 4, "num_experts_per_tok": 2,
        "moe_intermediate_size": 24, "routed_scaling_factor": 1.5,
    }),
    "tiny-mistral4": ("mistral3", LATENT | {
        "model_type": "mistral4", "n_routed_experts": 4,
        "rope_parameters": YARN | {"mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.3},
    }),
    "tiny-olmo2": ("olmo2", {"num_key_value_heads": 2}),
    "tiny-olmo3": ("olmo3", {
        "num_key_value_heads": 2, "sliding_window": 20, "layer_types": ["sliding_attention", "full_attention", "sliding_attention"],
        "rope_scaling": {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 64, "attention_factor": 1.2},
    }),
    "tiny-gemma2": ("gemma2", {
        "num_key_value_heads": 2, "head_dim": 16, "query_pre_attn_scalar": 12, "sliding_window": 20, "attn_logit_softcapping": 2.0,
        "final_logit_softcapping": 6.0, "tie_word_embeddings": True,
    }),
    # Its heads are saved in `per_layer_config`.
    "tiny-gemma4-moe-multimodal": ("gemma4", {
        "num_key_value_heads": 2, "head_dim": 16, "num_global_key_value_heads": 1, "global_head_dim": 48, "attention_k_eq_v": True,
        "sliding_window": 20, "layer_types": ["full_attention", "sliding_attention", "full_attention"],
        "enable_moe_block": True, "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 24, "intermediate_size": 40,
        "hidden_size_per_layer_input": 0, "use_bidirectional_attention": "vision", "final_logit_softcapping": 30.0,
    }),
    "tiny-qwen3-vl-moe": ("qwen3_vl_moe", {
        "num_key_value_heads": 2, "head_dim": 16, "num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 32,
        "rope_parameters": {"rope_type": "default", "rope_theta": 5e6, "mrope_section": [4, 2, 2], "mrope_interleaved": True},
    }),
    "tiny-qwen2-5-vl": ("qwen2_5_vl", {
        "num_key_value_heads": 2, "rope_parameters": {"rope_type": "default", "rope_theta": 1e6, "mrope_section": [2, 2, 2]},
    }),
}
# The multimodal families, each with the smallest vision model that it takes.
TOWER = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "image_size": 8, "patch_size": 2}
VISION = {
    "gemma3": TOWER,
    "gemma4": {},  # It needs none.
    "mistral3": TOWER | {"model_type": "pixtral", "head_dim": 8},
    "qwen3_5_moe": {
        "depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1, "patch_size": 2, "out_hidden_size": 48,
        "num_position_embeddings": 4,
    },
    "qwen3_vl_moe": {
        "depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1, "patch_size": 2, "out_hidden_size": 48,
        "num_position_embeddings": 4, "deepstack_visual_indexes": [],
    },
    "qwen4_moe": {
        "depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1, "patch_size": 2, "out_hidden_size": 32,
        "num_position_embeddings": 4,
    },
    "glm5_next": {
        "depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1, "patch_size": 2, "out_hidden_size": 32,
        "projection_intermediate_size": 8,
    },
    "qwen2_5_vl": {"depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1, "patch_size": 2, "out_hidden_size": 48},
}


def build(kind, settings):
    """A model of this family, with its initial weights."""
    if kind not in VISION:
        return AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **settings), attn_implementation="eager")
    tied = settings["tie_word_embeddings"]
    config = AutoConfig.for_model(kind, text_config=settings, vision_config=dict(VISION[kind]) or None, tie_word_embeddings=tied)
    return AutoModelForImageTextToText.from_config(config, attn_implementation="eager")


def as_published(name, folder):
    """Rewrites what today's transformers saves differently from the published checkpoints."""
    kind, settings = MODELS[name]
    path = folder / "config.json"
    config = json.loads(path.read_text())
    if kind == "gemma3":
        # Only what differs from the defaults, with the older names of the RoPE fields.
        config["text_config"] = COMMON | settings | {"model_type": "gemma3_text"}
        del config["text_config"]["tie_word_embeddings"], config["tie_word_embeddings"]
    if kind == "lfm2":
        config["block_ff_dim"] = config.pop("intermediate_size")
        config["full_attn_idxs"] = [index for index, layer in enumerate(config.pop("layer_types")) if layer != "conv"]
    if kind == "phi3":
        rope = config.pop("rope_parameters")
        config |= {field: rope[field] for field in ["rope_theta", "partial_rotary_factor"]}
        config["rope_scaling"] = {"type": "longrope", "short_factor": rope["short_factor"], "long_factor": rope["long_factor"]}
    if kind == "qwen2_5_vl":
        text = config.pop("text_config")
        rope = text.pop("rope_parameters")
        config = text | config | {"rope_theta": rope["rope_theta"], "rope_scaling": {"type": "mrope", "mrope_section": rope["mrope_section"]}}
    path.write_text(json.dumps(config, indent=2, sort_keys=True) + "\n")


def make(name, seed):
    """A model, and its rows; `None` where a near tie decides."""
    kind, config = MODELS[name]
    torch.manual_seed(seed)
    model = build(kind, copy.deepcopy(COMMON | config)).to(torch.float32).eval()
    for module in model.modules():
        # As Mistral serves it, and unlike transformers 5.27, YaRN leaves the scale of the scores alone.
        if type(module).__name__ == "Mistral4Attention":
            module.scaling = module.qk_head_dim**-0.5
    with torch.no_grad():
        for key, weights in sorted(model.state_dict().items()):
            if not weights.is_floating_point():
                continue
            if weights.dim() > 1:
                # Recurrent layers normalise small outputs, which amplifies rounding; a wide head keeps ties rare.
                recurrent = ("qwen3_5", "qwen3_next", "qwen4", "glm5_next", "nemotron", "lfm2_moe")
                factor = 1 if not kind.startswith(recurrent) else 4 if "lm_head" in key else 0.5
                weights.normal_(0, SCALE * factor)
            elif kind == "glm5_next" and key.endswith(("A_log", "dt_bias")):
                weights.uniform_(*(-0.5, 0.5) if key.endswith("A_log") else (-8, 0))  # Decays from slow to fast.
            elif key.endswith("bias") or (kind.startswith(("gemma2", "gemma3", "qwen3_5", "qwen3_next", "qwen4")) and zero_centred(key)):
                weights.normal_(0, 0.1)
            elif kind == "gemma4" and key.endswith("q_norm.weight"):
                weights.uniform_(0.7, 1.3).mul_(len(weights) ** -0.5)  # Nothing else scales its attention scores.
            elif key.endswith("A_log"):
                weights.uniform_(-5, 0)  # Slow decay, so that old tokens still count.
            else:
                weights.uniform_(0.7, 1.3)
    lengths = [*LENGTHS[:-1], LONG.get(name, LENGTHS[-1])]
    if not all((row := answer(model, length, seed, 1)) and sturdy(model, row) for length in reversed(lengths)):
        return None
    rows = [answer(model, length, seed) for length in lengths]
    return (model, rows) if all(rows) else None


def zero_centred(key):
    """Whether Gemma 3, Qwen3.5 and Qwen4 add one to this weight."""
    return ".ple.norm_" in key or (key.endswith("norm.weight") and "linear_attn" not in key)


def sturdy(model, row):
    """Whether the model rounded to bf16, hidden states in f32, gives nearly the same."""
    rounded, gaps = copy.deepcopy(model), []
    for module in rounded.modules():
        if type(module).__name__ == "Mistral4TopkRouter":
            module.register_forward_hook(lambda router, _, out: gaps.append(-out[0][-1].topk(router.top_k + 1).values.diff()[-1]))
    with torch.no_grad():
        for weights in filter(torch.is_floating_point, rounded.state_dict().values()):
            weights.copy_(weights.to(torch.bfloat16).to(torch.float32))
        logits = rounded(torch.tensor([row["prompt_ids"]]), use_cache=False).logits[0, -1]
    right = torch.tensor(row["logits_first"])
    return float((logits - right).norm() / right.norm()) < ROUNDED_MAX and all(gap > ROUTER_GAP_MIN for gap in gaps)


def answer(model, length, seed, tokens=ANSWER):
    """The row of one prompt, every position computed anew without a cache."""
    generator = torch.Generator().manual_seed(1000 * seed + length)
    prompt = torch.randint(3, VOCAB, (length,), generator=generator).tolist()
    if getattr(model.config.get_text_config(), "ple_layer_ids", None) and length > 2:
        prompt[-2] = COMMON["eos_token_id"]  # It ends an n-gram.
    ids, top5, first = list(prompt), [], None
    for _ in range(tokens):
        with torch.no_grad():
            logits = model(torch.tensor([ids]), use_cache=False).logits[0, -1]
        first = logits if first is None else first
        best = torch.log_softmax(logits, -1).topk(5)
        top5.append([[int(i), round(float(p), 4)] for p, i in zip(best.values, best.indices)])
        if best.values[0] - best.values[1] < MARGIN_MIN:
            return None
        ids.append(int(best.indices[0]))
    return {"prompt_ids": prompt, "output_ids": ids[length:], "logits_first": [round(float(x), 5) for x in first], "top5": top5}


def main():
    print("transformers", transformers.__version__, "torch", torch.__version__)
    for name in sys.argv[1:] or MODELS:
        made = next(filter(None, (make(name, seed) for seed in range(1, 1000))))
        folder = pathlib.Path(__file__).parent / name
        # The published Qwen3.5 has all experts of a layer in one tensor.
        made[0].save_pretrained(folder, save_original_format=MODELS[name][0] != "qwen3_5_moe")
        as_published(name, folder)
        (folder / "generation_config.json").unlink(missing_ok=True)
        (folder / "golden.jsonl").write_text("".join(json.dumps(row) + "\n" for row in made[1]))
        print(name, sum(weights.numel() for weights in made[0].parameters()), "weights")


if __name__ == "__main__":
    main()
