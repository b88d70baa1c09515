"""Makes llama-cpp/: tiny random models that llama.cpp has converted and quantised, with transformers' answers.

usage: make_llama_cpp.py SOURCE QUANTIZE [NAME...]

SOURCE is a checkout of llama.cpp, and QUANTIZE its `llama-quantize`. The script needs transformers and torch.

The models are those of make_tiny.py, smaller, and with settings that GGUF can carry. Their weights are rounded to f16
first, so that the file loses nothing. A quantised model's answers are those of its weights as the `gguf` package
dequantises them.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import importlib
import json
import pathlib
import subprocess
import sys
import tempfile
from typing import Any
from unittest import mock

import make_tiny
import numpy as np
import tokenizers
import torch
import transformers
from safetensors.torch import load_file, save_file

OUT = pathlib.Path(__file__).parent / "llama-cpp"
LENGTHS, ANSWER = [5, 100], 12
SMALL = make_tiny.COMMON | {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_key_value_heads": 2,
}
SMALL |= {"tie_word_embeddings": False}
MOE = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
YARN = make_tiny.YARN
LATENT = make_tiny.LATENT | {"q_lora_rank": 16, "moe_intermediate_size": 8, "rms_norm_eps": 1e-6}
HYBRID = {"head_dim": 16, "full_attention_interval": 2, "linear_num_key_heads": 2, "linear_num_value_heads": 4}
HYBRID |= {"linear_key_head_dim": 8, "linear_value_head_dim": 8, "shared_expert_intermediate_size": 16}
MROPE = {"rope_parameters": {"rope_type": "default", "rope_theta": 1e6, "mrope_section": [2, 1, 1]}}
PARTIAL_MROPE = {"rope_parameters": MROPE["rope_parameters"] | {"partial_rotary_factor": 0.5}}
GRANITE = {"embedding_multiplier": 3.0, "residual_multiplier": 0.4, "attention_multiplier": 0.2, "logits_scaling": 1.7}
GEMMA4: dict[str, Any] = {"head_dim": 8, "global_head_dim": 16, "sliding_window": 20, "final_logit_softcapping": 30.0}
GEMMA4 |= {"hidden_size_per_layer_input": 0, "layer_types": ["sliding_attention", "full_attention"]}
GEMMA4_WIDE = GEMMA4 | {"attention_k_eq_v": True, "num_global_key_value_heads": 1}
PHI3: Any = make_tiny.MODELS["tiny-phi3-longrope"][1]
LFM2 = {"layer_types": ["conv", "full_attention"], "norm_eps": 1e-5, "block_auto_adjust_ff_dim": False}
# K and IQ types need rows that are multiples of 256.
WIDE = {"hidden_size": 256, "intermediate_size": 256, "num_key_value_heads": 2, "head_dim": 64}

# Each model's `model_type`, its settings, and the name of its pre-tokenizer.
MODELS: dict[str, tuple[str, dict[str, Any], str]] = {
    "llama": ("llama", {"rope_parameters": YARN | {"truncate": False}}, "llama-bpe"),
    "mistral": ("mistral", {"sliding_window": None}, "tekken"),
    "mixtral": ("mixtral", {"num_local_experts": 4, "intermediate_size": 16}, "tekken"),
    "gpt2": ("gpt2", {"n_embd": 32, "n_layer": 2, "n_head": 4, "n_positions": 256, "n_ctx": 256}, "gpt-2"),
    "qwen2": ("qwen2", {}, "qwen2"),
    "qwen2vl": ("qwen2_5_vl", MROPE, "qwen2"),
    "qwen3": ("qwen3", {"head_dim": 8}, "qwen2"),
    "qwen3vl": ("qwen3_vl", MROPE | {"head_dim": 8}, "qwen2"),
    "qwen3moe": ("qwen3_moe", MOE | {"norm_topk_prob": True}, "qwen2"),
    "qwen3vlmoe": ("qwen3_vl_moe", MOE | MROPE | {"head_dim": 8, "moe_intermediate_size": 24}, "qwen2"),
    "qwen3next": ("qwen3_next", MOE | HYBRID, "qwen2"),
    "qwen35": ("qwen3_5_text", HYBRID | PARTIAL_MROPE, "qwen35"),
    "qwen35moe": ("qwen3_5_moe_text", MOE | HYBRID | PARTIAL_MROPE, "qwen35"),
    "glm4moe": (
        "glm4_moe",
        {"head_dim": 8, "n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16},
        "glm4",
    ),
    "gemma3": (
        "gemma3_text",
        {
            "head_dim": 8,
            "query_pre_attn_scalar": 8,
            "sliding_window": 20,
            "num_hidden_layers": 6,
            "intermediate_size": 8,
        },
        "gpt-2",
    ),
    "gemma4-edge": (
        "gemma4_text",
        GEMMA4
        | {"num_hidden_layers": 4, "layer_types": GEMMA4["layer_types"] * 2, "num_kv_shared_layers": 2}
        | {"use_double_wide_mlp": True, "intermediate_size": 16}
        | {"hidden_size_per_layer_input": 4, "vocab_size_per_layer_input": make_tiny.VOCAB},
        "gemma4",
    ),
    "gemma4-moe": (
        "gemma4_text",
        GEMMA4_WIDE | {"enable_moe_block": True, "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 16},
        "gemma4",
    ),
    "gemma4-12b": ("gemma4_unified", GEMMA4_WIDE, "gemma4"),
    "gpt-oss": (
        "gpt_oss",
        {"head_dim": 8, "sliding_window": 20, "num_local_experts": 4, "num_experts_per_tok": 2}
        | {"rope_parameters": YARN | {"truncate": False}},
        "gpt-4o",
    ),
    "deepseek-v2": (
        "deepseek_v2",
        LATENT
        | {"q_lora_rank": None, "topk_method": "group_limited_greedy", "n_group": 4, "topk_group": 2}
        | {"rope_parameters": YARN | {"mscale": 0.707, "mscale_all_dim": 0.707}},
        "deepseek-llm",
    ),
    "deepseek-v3": (
        "deepseek_v3",
        LATENT
        | {"n_group": 2, "topk_group": 1, "norm_topk_prob": True, "scoring_func": "sigmoid"}
        | {
            "kv_lora_rank": 32,
            "qk_nope_head_dim": 32,
            "rope_parameters": YARN | {"mscale": 1.0, "mscale_all_dim": 1.0},
        },
        "deepseek-v3",
    ),
    "glm4-moe-lite": ("glm4_moe_lite", LATENT, "glm4"),
    "ministral3": (
        "ministral3",
        {"head_dim": 8, "rope_parameters": YARN | {"mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.3}},
        "tekken",
    ),
    "mistral-small-3": ("mistral3", {"model_type": "mistral", "head_dim": 8, "sliding_window": None}, "pixtral"),
    "minimax-m2": (
        "minimax_m2",
        {"head_dim": 16, "rotary_dim": 8, "num_local_experts": 4, "num_experts_per_tok": 2, "intermediate_size": 16}
        | {"scoring_func": "sigmoid", "rope_parameters": {"rope_theta": 5e6, "partial_rotary_factor": 0.5}},
        "minimax-m2",
    ),
    "phi3": (
        "phi3",
        {
            "original_max_position_embeddings": 104,
            "sliding_window": 40,
            "num_attention_heads": 2,
            "num_key_value_heads": 1,
        }
        | {"rope_parameters": PHI3["rope_parameters"]},
        "gpt-4o",
    ),
    "lfm2": ("lfm2", LFM2, "lfm2"),
    "lfm2moe": ("lfm2_moe", LFM2 | MOE | {"num_dense_layers": 1, "tie_word_embeddings": True}, "lfm2"),
    "granite": ("granite", GRANITE, "refact"),
    "granitemoe": ("granitemoe", GRANITE | {"num_local_experts": 4, "intermediate_size": 16}, "refact"),
    "granite4": (
        "granitemoehybrid",
        GRANITE
        | {"layer_types": ["attention"] * 2, "position_embedding_type": "rope", "shared_intermediate_size": 32}
        | {"num_local_experts": 0, "num_experts_per_tok": 0, "mamba_n_heads": 4},
        "dbrx",
    ),
    "smollm3": ("smollm3", {"no_rope_layer_interval": 2}, "smaug-bpe"),
    "types": ("llama", WIDE | {"intermediate_size": 512}, "llama-bpe"),
    "types-moe": (
        "qwen3_moe",
        WIDE
        | {"num_hidden_layers": 1, "num_key_value_heads": 1, "norm_topk_prob": True}
        | {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 256},
        "qwen2",
    ),
}
# The quantised models: the type of each tensor whose name ends so. The others stay in f16.
QUANTIZED = {
    "types": {
        "token_embd": "Q3_K",
        "output": "IQ4_XS",
        "0.attn_q": "IQ4_NL",
        "0.attn_k": "IQ3_S",
        "0.attn_v": "MXFP4",
        "0.attn_output": "IQ3_XXS",
        "0.ffn_gate": "IQ2_XXS",
        "0.ffn_up": "Q2_K",
        "0.ffn_down": "IQ2_XS",
        "1.attn_q": "MXFP4",
        "1.attn_k": "IQ4_XS",
        "1.attn_v": "IQ2_S",
        "1.attn_output": "IQ4_NL",
        "1.ffn_gate": "IQ1_S",
        "1.ffn_up": "IQ1_M",
        "1.ffn_down": "IQ4_XS",
    },
    "types-moe": {"token_embd": "IQ4_XS", "output": "Q2_K", "attn_q": "Q3_K", "attn_k": "Q3_K", "attn_v": "Q3_K"}
    | {"attn_output": "Q3_K", "ffn_gate_exps": "IQ2_S", "ffn_up_exps": "IQ3_S", "ffn_down_exps": "IQ4_XS"},
    # The halves of MLA's `kv_b_proj`, one of them transposed, and Qwen3-Next's projection by key head.
    "deepseek-v3": {"attn_k_b": "Q8_0", "attn_v_b": "Q8_0"},
    "qwen3next": {"ssm_ba": "Q8_0"},
}
# Where a block of each type has a byte with the top bits of an exponent.
EXPONENTS = {"IQ1_M": [55], "Q2_K": [81, 83], "Q3_K": [109], "MXFP4": [0]}
EXPONENTS |= {name: [1] for name in ["IQ1_S", "IQ2_XXS", "IQ2_XS", "IQ2_S", "IQ3_XXS", "IQ3_S", "IQ4_NL", "IQ4_XS"]}
BLOCKS = 1024
SPECIAL = {
    "gpt-oss": ["<|end|>", "<|return|>", "<|call|>"],
    "granite4": ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"],
}
GEMMA4_SPECIAL = ["<turn|>", "<|tool_response>", "<|channel>"]

make_tiny.VISION["qwen3_vl"] = make_tiny.VISION["qwen3_vl_moe"]
make_tiny.VISION["gemma4_unified"] = {}


def save_tokenizer(name: str, folder: pathlib.Path) -> None:
    """A vocabulary of bytes, a few merges and the special tokens of the model's family."""
    special = ["<pad>", "<bos>", "<eos>"]
    if MODELS[name][2] == "gemma4":
        special += ["<unk>", *GEMMA4_SPECIAL]
        alphabet = [f"<0x{byte:02X}>" for byte in range(256)] + ["▁", "t", "h", "e"]
    else:
        special += SPECIAL.get(name, ["<|endoftext|>", "<|user|>", "<|observation|>", "[gMASK]"])
        alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokens = [*special, *alphabet, "th", "the"]
    tokens += [f"[{index}]" for index in range(len(tokens), make_tiny.VOCAB)]
    vocabulary = {token: index for index, token in enumerate(tokens)}
    model = tokenizers.models.BPE(vocabulary, [("t", "h"), ("th", "e")], byte_fallback=MODELS[name][2] == "gemma4")
    tokenizer = tokenizers.Tokenizer(model)
    tokenizer.decoder = tokenizers.decoders.Sequence([tokenizers.decoders.ByteFallback()])
    fast = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token="<pad>", bos_token="<bos>", eos_token="<eos>"
    )
    fast.add_tokens(special, special_tokens=True)
    fast.save_pretrained(folder)


def build(name: str, seed: int) -> Any:
    """A model with random weights that f16 holds."""
    kind, settings, _ = MODELS[name]
    torch.manual_seed(seed)
    model = make_tiny.build(kind, copy.deepcopy(SMALL | settings)).to(torch.float32).eval()
    is_centred = kind.startswith(("gemma3", "qwen3_5", "qwen3_next"))
    with torch.no_grad():
        for key, weights in sorted(model.state_dict().items()):
            if not weights.is_floating_point():
                continue
            if weights.dim() > 1:
                weights.normal_(0, 0.25 if "hidden_size" not in settings else 0.08)
            elif key.endswith("A_log"):
                weights.uniform_(-5, 0)
            elif key.endswith("bias") or (is_centred and make_tiny.zero_centred(key)):
                weights.normal_(0, 0.1)
            elif kind.startswith("gemma4") and key.endswith("q_norm.weight"):
                weights.uniform_(0.2, 0.4)  # Nothing else scales its attention scores.
            else:
                weights.uniform_(0.7, 1.3)
            weights.copy_(weights.half())
    return model


def mxfp4_experts(model: Any, folder: pathlib.Path) -> None:
    """Gives gpt-oss random MXFP4 experts, in the model and in its files, as they are published."""
    values = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6])
    stored = load_file(folder / "model.safetensors")
    for key, weights in model.state_dict().items():
        if key.endswith(("gate_up_proj", "down_proj")):
            experts, columns, rows = weights.shape
            blocks = torch.randint(0, 256, (experts, rows, columns // 32, 16), dtype=torch.uint8)
            scales = torch.randint(122, 125, blocks.shape[:-1], dtype=torch.uint8)
            codes = torch.stack([blocks & 15, blocks >> 4], -1).flatten(-2).long()
            weights.copy_((values[codes] * 2.0 ** (scales[..., None] - 127.0)).flatten(-2).transpose(1, 2))
            del stored[key]
            stored |= {f"{key}_blocks": blocks, f"{key}_scales": scales}
    save_file(stored, folder / "model.safetensors")


def as_published(name: str, model: Any, folder: pathlib.Path) -> None:
    """Rewrites what today's transformers saves otherwise than the converter expects."""
    path = folder / "config.json"
    config = json.loads(path.read_text())
    if name == "gpt-oss":
        mxfp4_experts(model, folder)
    if name == "qwen3vlmoe":
        stored = load_file(folder / "model.safetensors")
        experts = {key: weights.transpose(1, 2).contiguous() for key, weights in stored.items() if ".experts." in key}
        save_file(stored | experts, folder / "model.safetensors")
    if name == "granite4":
        config["layer_types"] = MODELS[name][1]["layer_types"]
    path.write_text(json.dumps(config))


def convert(name: str, folder: pathlib.Path, target: pathlib.Path) -> None:
    """Runs the converter. It knows a pre-tokenizer by its real vocabulary, so here it is told the name."""
    converter = importlib.import_module("convert_hf_to_gguf")
    conversion = importlib.import_module("conversion")
    classes = json.loads((folder / "config.json").read_text())["architectures"]
    writer = conversion.get_model_class(classes[0])
    arguments = [converter.__file__, str(folder), "--outtype", "f16", "--outfile", str(target), "--model-name", name]
    arguments += ["--no-mtp"] if getattr(writer, "supports_mtp_export", False) else []
    set_vocab = writer.set_vocab if MODELS[name][2] == "gemma4" else conversion.TextModel._set_vocab_gpt2
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(sys, "argv", arguments))
        stack.enter_context(mock.patch.object(conversion.TextModel, "get_vocab_base_pre", lambda *_: MODELS[name][2]))
        stack.enter_context(mock.patch.object(writer, "set_vocab", set_vocab))
        converter.main()


def quantize(name: str, program: str, source: pathlib.Path, target: pathlib.Path) -> None:
    """Runs the quantiser, with an importance matrix of ones, which the smallest types ask for."""
    gguf = importlib.import_module("gguf")
    importance = source.with_name("imatrix.gguf")
    writer = gguf.GGUFWriter(importance, "imatrix")
    writer.add_array("imatrix.datasets", ["ones"])
    writer.add_uint32("imatrix.chunk_count", 1)
    writer.add_uint32("imatrix.chunk_size", 1)
    kinds = {}
    for tensor in gguf.GGUFReader(source).tensors:
        parts = QUANTIZED[name].items()
        kinds[tensor.name] = next((kind for part, kind in parts if f".{tensor.name}".endswith(f".{part}.weight")), None)
        if kinds[tensor.name]:
            matrices = int(np.prod(tensor.shape[2:]))
            writer.add_tensor(f"{tensor.name}.in_sum2", np.ones((matrices, int(tensor.shape[0])), np.float32))
            writer.add_tensor(f"{tensor.name}.counts", np.ones((matrices, 1), np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()

    flags = ["--imatrix", importance.name]
    for tensor, kind in kinds.items():
        own_flag = {"token_embd.weight": "--token-embedding-type", "output.weight": "--output-tensor-type"}.get(tensor)
        flags += [own_flag, kind or "F16"] if own_flag else ["--tensor-type", f"^{tensor}$={kind or 'F16'}"]
    subprocess.run([program, *flags, source, target, "Q8_0"], check=True, capture_output=True, cwd=source.parent)
    written = {tensor.name: tensor.tensor_type.name for tensor in gguf.GGUFReader(target).tensors}
    assert all(written[tensor] == kind for tensor, kind in kinds.items() if kind), written


def adopt_rounding(model: Any, name: str, folder: pathlib.Path, exact: pathlib.Path, rounded: pathlib.Path) -> None:
    """Gives the model the weights of the quantised file.

    The converter itself says where each weight went. It converts the model again, with the digits of each weight's
    index as values.
    """
    gguf = importlib.import_module("gguf")
    files = [{tensor.name: tensor for tensor in gguf.GGUFReader(path).tensors} for path in (exact, rounded)]
    changed = [key for key, tensor in files[1].items() if tensor.tensor_type.name not in ("F16", "F32")]
    probe = copy.deepcopy(model)
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    places = {key: np.int64(0) for key in changed}
    # f16 holds each digit exactly.
    for unit in (1, 2048):
        torch.nn.utils.vector_to_parameters((torch.arange(len(weights)) // unit % 2048).float(), probe.parameters())
        probe.save_pretrained(folder)
        convert(name, folder, folder / "places.gguf")
        for tensor in gguf.GGUFReader(folder / "places.gguf").tensors:
            if tensor.name in changed:
                places[tensor.name] = places[tensor.name] + unit * tensor.data.astype(np.int64).ravel()

    for key in changed:
        assert np.array_equal(weights[places[key]].numpy(), files[0][key].data.ravel()), key
        weights[places[key]] = torch.from_numpy(gguf.dequantize(files[1][key].data, files[1][key].tensor_type).ravel())
    torch.nn.utils.vector_to_parameters(weights, model.parameters())


def make(name: str, program: str, seed: int) -> str | None:
    """Writes a model's files and returns its text model's type; `None` where a near tie decides an answer."""
    model, target = build(name, seed), OUT.resolve() / f"{name}.gguf"
    with tempfile.TemporaryDirectory() as temporary:
        folder = pathlib.Path(temporary) / name
        model.save_pretrained(folder)
        save_tokenizer(name, folder)
        as_published(name, model, folder)
        exact = folder / "f16.gguf" if name in QUANTIZED else target
        convert(name, folder, exact)
        if name in QUANTIZED:
            quantize(name, program, exact, target)
            adopt_rounding(model, name, folder, exact, target)

    rows = [make_tiny.answer(model, length, seed, ANSWER) for length in LENGTHS]
    if not all(row and len(set(row["output_ids"])) > 2 for row in rows):
        return None
    target.with_suffix(".jsonl").write_text("".join(json.dumps(row, separators=(",", ":")) + "\n" for row in rows))
    return str(model.config.get_text_config().model_type)


def block_digests() -> dict[str, Any]:
    """The digest of what the `gguf` package makes of pseudo-random blocks, which use every lattice entry."""
    gguf = importlib.import_module("gguf")
    digests = {}
    for name, exponents in EXPONENTS.items():
        kind = gguf.GGMLQuantizationType[name]
        weights, size = gguf.GGML_QUANT_SIZES[kind]
        seeds = range(BLOCKS * size // 32)
        noise = b"".join(hashlib.sha256(seed.to_bytes(4, "little")).digest() for seed in seeds)
        blocks = np.frombuffer(noise, np.uint8).reshape(BLOCKS, size).copy()
        blocks[:, exponents] &= 0xBF

        with mock.patch.object(np, "take_along_axis", wraps=np.take_along_axis) as lookups:
            # Adding zero drops the sign of a zero.
            values = gguf.dequantize(blocks.reshape(1, -1), kind) + np.float32(0)
        for (table, indices), options in lookups.call_args_list:
            assert len(np.unique(indices)) == table.shape[options["axis"]], name
        digest = hashlib.sha256(values.astype("<f4").tobytes()).hexdigest()
        digests[name] = {"type": int(kind), "weights": weights, "bytes": size, "exponents": exponents, "sha256": digest}
    return digests


def main() -> None:
    source, program, *names = sys.argv[1:]
    OUT.mkdir(exist_ok=True)
    # The values of blocks come from the published package, and the converter needs the checkout's own.
    (OUT / "blocks.json").write_text(json.dumps(block_digests(), indent=1) + "\n")
    for module in [module for module in sys.modules if module.split(".")[0] == "gguf"]:
        del sys.modules[module]
    sys.path[:0] = [source, f"{source}/gguf-py"]

    listing = OUT / "sources.json"
    sources = json.loads(listing.read_text()) if listing.exists() else {}
    for name in names or MODELS:
        sources[name] = next(filter(None, (make(name, program, seed) for seed in range(1, 100))))
        listing.write_text(json.dumps(sources, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    main()
