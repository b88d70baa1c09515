"""Trains the tiny draft heads in `drafts/` that it lists, and records what they draft, in f32.

usage: make_drafts.py [NAME...]        (needs transformers and torch; the tests do not)

In their language each token is a fixed permutation of the token six places back, which prompt lookup cannot draft.
At position t a head takes token t + 1 and the model's hidden state, as in vLLM's `deepseek_mtp.py`,
`nemotron_h_mtp.py`, `llama_eagle3.py`, and the `mtp.py` of `deepseek_v4`, `glm5next` and `qwen4_exp`. An MTP head's
layers are those of transformers. Only the first draft position is trained.
"""

from __future__ import annotations

import json
import pathlib
import sys
import tempfile
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

HERE = pathlib.Path(__file__).parent
VOCAB, LAG, LENGTH, BATCH, STEPS_MAX = 64, 6, 60, 12, 1500
PROMPTS, ANSWER = [16, 17, 32], 26
COMMON = {"vocab_size": VOCAB, "max_position_embeddings": 128, "num_nextn_predict_layers": 1, "initializer_range": 0.08}
# For each MTP head: the random model whose config is changed, its changes, and those for the head as a model.
MTP: dict[str, tuple[str, dict[str, Any], dict[str, Any]]] = {
    "tiny-nemotron-h-mtp": (
        "tiny-nemotron-h",
        {
            "hybrid_override_pattern": "M*E",
            "mtp_hybrid_override_pattern": "*E",
            "conv_kernel": 8,
            "time_step_min": 1e-9,
            "intermediate_size": 64,
            "n_routed_experts": 4,
            "head_dim": 16,
        },
        {"hybrid_override_pattern": "*E"},
    ),
    "tiny-glm-moe-dsa-mtp": (
        "tiny-glm-moe-dsa",
        {
            "num_hidden_layers": 2,
            "first_k_dense_replace": 2,
            "indexer_types": ["full", "shared"],
            "index_topk": 53,
            "n_routed_experts": 4,
            "kv_lora_rank": 48,
            "layer_types": ["indexed_attention"] * 2,
            "mlp_layer_types": ["dense"] * 2,
        },
        {
            "num_hidden_layers": 1,
            "first_k_dense_replace": 0,
            "indexer_types": ["full"],
            "layer_types": ["indexed_attention"],
            "mlp_layer_types": ["sparse"],
        },
    ),
    "tiny-deepseek-v4-mtp": (
        "tiny-deepseek-v4",
        {
            "num_hidden_layers": 2,
            "compress_ratios": [0, 4, 0],
            "hc_mult": 2,
            "hc_sinkhorn_iters": 2,
            "n_routed_experts": 3,
            "head_dim": 48,
            "qk_rope_head_dim": 16,
            "num_hash_layers": 0,
            "index_topk": 32,
            "o_lora_rank": 24,
            "sliding_window": 12,
        },
        {"num_hidden_layers": 1, "compress_ratios": [0]},
    ),
    "tiny-glm5-next-mtp": (
        "tiny-glm5-next",
        {
            "num_hidden_layers": 2,
            "hidden_size": 48,
            "hc_mult": 2,
            "hc_sinkhorn_iters": 2,
            "linear_conv_kernel_dim": 8,
            "linear_head_dim": 16,
            "kv_lora_rank": 48,
            "swiglu_limit": 10.0,
            "index_topk": 52,
            "indexer_types": ["full"] * 2,
            "layer_types": ["linear_attention", "indexed_attention"],
            "mlp_layer_types": ["dense"] * 2,
        },
        {
            "num_hidden_layers": 1,
            "hc_mult": 1,
            "indexer_types": ["full"],
            "layer_types": ["indexed_attention"],
            "mlp_layer_types": ["sparse"],
        },
    ),
    "tiny-qwen4-moe-mtp": (
        "tiny-qwen4-moe-multimodal",
        {
            "num_hidden_layers": 2,
            "hidden_size": 48,
            "hc_count": 2,
            "linear_conv_kernel_dim": 8,
            "linear_value_head_dim": 16,
            "indexer_budget": 52,
            "layer_types": ["linear_attention", "indexed_attention"],
            "ple_layer_ids": [1],
        },
        {"num_hidden_layers": 1, "layer_types": ["indexed_attention"], "ple_layer_ids": []},
    ),
}
GLM5, QWEN4 = "glm5_next_text", "qwen4_moe_text"
QWEN4_NAMES = {
    "enorm": "pre_fc_norm_embedding",
    "hnorm": "pre_fc_norm_hidden",
    "e_proj": "fc_embedding",
    "h_proj": "fc_hidden",
}
# An EAGLE-3 head for a trained model. Its draft vocabulary lacks the special tokens.
EAGLE3, EAGLE3_MODEL, SPECIAL = "tiny-eagle3", "tiny-deepseek-v3-mtp", 3
EAGLE3_CONFIG: dict[str, Any] = {
    "architectures": ["LlamaForCausalLMEagle3"],
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 24,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500.0,
    "vocab_size": 128,
    "draft_vocab_size": 128 - SPECIAL,
    "max_position_embeddings": 64,
    "eagle_config": {"eagle_aux_hidden_state_layer_ids": [0, 1, 2]},
}


def build(config: dict[str, Any]) -> Any:
    kind: Any = AutoModelForCausalLM
    if config["model_type"] == GLM5:
        # transformers has its LM head only beside the vision tower.
        kind = AutoModelForImageTextToText
        config = json.loads((HERE / "tiny-glm5-next" / "config.json").read_text()) | {"text_config": config}
    with tempfile.TemporaryDirectory() as folder:
        pathlib.Path(folder, "config.json").write_text(json.dumps(config))
        return kind.from_config(AutoConfig.from_pretrained(folder), attn_implementation="eager").float()


def decoder(model: Any) -> Any:
    return getattr(model.base_model, "language_model", model.base_model)


def stored(model: Any) -> dict[str, Tensor]:
    """Its tensors under the names of published checkpoints."""
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        tensors = load_file(f"{folder}/model.safetensors")
        return {name: tensor.clone() for name, tensor in tensors.items() if ".visual." not in name}


def norm(width: int, eps: float) -> nn.RMSNorm:
    made = nn.RMSNorm(width, eps)
    nn.init.uniform_(made.weight, 0.6, 1.4)
    return made


def run(model: Any, ids: Tensor) -> tuple[Tensor, list[Tensor], Tensor]:
    """The logits, the hidden state before the first layer and after each, and the final norm's output."""
    layers, states = decoder(model).layers, []
    hooks = [layers[0].register_forward_pre_hook(lambda _, args: states.append(args[0]))]
    hooks += [
        layer.register_forward_hook(lambda _, __, out: states.append(out[0] if isinstance(out, tuple) else out))
        for layer in layers
    ]
    normed = decoder(model)(input_ids=ids, use_cache=False).last_hidden_state
    for hook in hooks:
        hook.remove()
    return model.lm_head(normed), states, normed


class PlainResidual(nn.Module):
    """Takes the place of a hyper-connection, for one stream."""

    def forward(self, streams: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        ones = torch.ones(streams.shape[:3])
        return ones, ones.unsqueeze(3), streams.squeeze(2)


class Mtp(nn.Module):
    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        width, eps = config["hidden_size"], config.get("rms_norm_eps", 1e-5)
        self.inner, self.kind = build(config), config["model_type"]
        self.has_streams = self.kind in ("deepseek_v4", QWEN4)
        if self.kind == GLM5:
            layer = decoder(self.inner).layers[0]
            layer.attn_hc = layer.ffn_hc = PlainResidual()
        projections = {"e_proj": width, "h_proj": width} if self.has_streams else {"eh_proj": 2 * width}
        linears = {name: nn.Linear(columns, width, bias=False) for name, columns in projections.items()}
        state_width = width * config.get("hc_count", 1)
        self.inputs = nn.ModuleDict({"enorm": norm(width, eps), "hnorm": norm(state_width, eps), **linears})

    def combine(self, states: list[Tensor], normed: Tensor) -> Tensor:
        return states[-1] if self.has_streams else normed

    def forward(self, model: Any, ids: Tensor, states: Tensor) -> tuple[Tensor, Tensor]:
        """The logits, and the states that the next draft token takes."""
        own = self.inputs
        embedded, states = own["enorm"](model.get_input_embeddings()(ids)), own["hnorm"](states)
        if self.has_streams:
            streams = states.view(*ids.shape, -1, embedded.shape[-1])
            fused = (own["h_proj"](streams) + own["e_proj"](embedded).unsqueeze(2)).view(states.shape)
        else:
            fused = own["eh_proj"](torch.cat([embedded, states], -1))
        if self.kind == GLM5:
            fused = fused.unsqueeze(2)
        hook = decoder(self.inner).layers[0].register_forward_pre_hook(lambda _, args: (fused, *args[1:]))
        _, hidden, normed = run(self.inner, ids)
        hook.remove()
        return model.lm_head(normed), self.combine(hidden, normed)

    def tensors(self, config: dict[str, Any]) -> dict[str, Tensor]:
        if self.kind == QWEN4:
            return self.qwen4_tensors()
        first, final = {
            "nemotron_h": ("mtp.layers.0.", "mtp.layers.1.final_layernorm.weight"),
            "deepseek_v4": ("mtp.0.", "mtp.0.norm.weight"),
        }.get(
            config["model_type"],
            (own := f"model.layers.{config.get('num_hidden_layers')}.", f"{own}shared_head.norm.weight"),
        )
        tensors = {first + name: tensor for name, tensor in self.inputs.state_dict().items()}
        for name, tensor in stored(self.inner).items():
            name = name.removeprefix("model.").removeprefix("backbone.").removeprefix("language_model.")
            if name.startswith("layers.1."):
                tensors[f"mtp.{name}"] = tensor
            elif name.startswith(("layers.0.", "hc_head")):
                tensors[first + name.removeprefix("layers.0.").replace("hc_head.hc_", "hc_head_")] = tensor
            elif name.startswith("norm"):
                tensors[final] = tensor
        return tensors

    def qwen4_tensors(self) -> dict[str, Tensor]:
        tensors = {}
        for name, module in self.inputs.items():
            # Qwen stores the weights of norms less one.
            tensors[f"mtp.{QWEN4_NAMES[name]}.weight"] = module.weight.detach() - name.endswith("norm") * 1.0
        for name, tensor in stored(self.inner).items():
            if name.startswith(("model.layers.", "model.hyper_connection_mixer.")):
                tensors["mtp." + name.removeprefix("model.")] = tensor
        return tensors


class Eagle3(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        inner, width = (
            build(EAGLE3_CONFIG | {"architectures": ["LlamaForCausalLM"]}).model,
            EAGLE3_CONFIG["hidden_size"],
        )
        self.midlayer, self.rope, self.norm = inner.layers[0], inner.rotary_emb, norm(width, 1e-5)
        self.midlayer.hidden_norm = norm(width, 1e-5)
        for name in ["q_proj", "k_proj", "v_proj"]:
            rows = getattr(self.midlayer.self_attn, name).out_features
            setattr(self.midlayer.self_attn, name, nn.Linear(2 * width, rows, bias=False))
        self.fc = nn.Linear(3 * width, width, bias=False)
        self.lm_head = nn.Linear(width, EAGLE3_CONFIG["draft_vocab_size"], bias=False)

    def combine(self, states: list[Tensor], _: Tensor) -> Tensor:
        return self.fc(torch.cat(states, -1))

    def forward(self, model: Any, ids: Tensor, states: Tensor) -> tuple[Tensor, Tensor]:
        layer, tokens = self.midlayer, ids.shape[1]
        both = torch.cat([layer.input_layernorm(model.get_input_embeddings()(ids)), layer.hidden_norm(states)], -1)
        angles, mask = (
            self.rope(states, torch.arange(tokens)[None]),
            torch.full((tokens, tokens), -torch.inf).triu(1)[None, None],
        )
        states = states + layer.self_attn(both, position_embeddings=angles, attention_mask=mask)[0]
        states = states + layer.mlp(layer.post_attention_layernorm(states))
        return self.lm_head(self.norm(states)), states


def sentences(permutation: Tensor, count: int, length: int) -> Tensor:
    ids = torch.randint(SPECIAL, len(permutation), (count, length))
    for at in range(LAG, length):
        ids[:, at] = permutation[ids[:, at - LAG]]
    return ids


def train(model: Any, head: Any, permutation: Tensor, offset: int) -> None:
    """Until twenty batches in a row have almost no wrong token. `offset` maps the head's tokens to the model's."""
    weights = [weight for weight in [*model.parameters(), *head.parameters()] if weight.requires_grad]
    optimizer, good = torch.optim.AdamW(weights, 5e-3, (0.9, 0.97)), 0
    for step in range(STEPS_MAX):  # noqa: B007 (it is printed after the loop)
        ids = sentences(permutation, BATCH, LENGTH)
        logits, states, normed = run(model, ids)
        drafts, _ = head(model, ids[:, 1:], head.combine(states, normed)[:, :-1])
        pairs = [(logits[:, LAG + 2 : -1], ids[:, LAG + 3 :]), (drafts[:, LAG + 1 : -1], ids[:, LAG + 3 :] - offset)]
        loss = torch.stack([nn.functional.cross_entropy(got.transpose(1, 2), want) for got, want in pairs]).sum()
        wrong = max((got.argmax(-1) != want).float().mean().item() for got, want in pairs)
        good = good + 1 if wrong < 0.007 else 0
        if good == 20:
            break
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(weights, 1.0)
        optimizer.step()
    print(f"{step} steps, {wrong:.3f} wrong", flush=True)


@torch.no_grad()
def golden(model: Any, head: Any, prompt: Tensor, offset: int) -> dict[str, Any]:
    ids, length = prompt, prompt.shape[1]
    for _ in range(ANSWER):
        ids = torch.cat([ids, run(model, ids)[0][:, -1:].argmax(-1)], 1)
    logits, states, normed = run(model, ids)
    states = head.combine(states, normed)[:, :-1]
    drafts, recycled = head(model, ids[:, 1:], states)
    drafted = drafts[:, length - 1 : -1].argmax(-1) + offset
    longer = (
        torch.cat([ids[:, 1 : length + 1], drafted[:, :1]], 1),
        torch.cat([states[:, :length], recycled[:, length - 1 : length]], 1),
    )
    top = logits[0, length - 1 : -1].log_softmax(-1).topk(5)

    def rounded(numbers: Tensor) -> list[float]:
        return [round(number, 5) for number in numbers.tolist()]

    return {
        "prompt_ids": prompt[0].tolist(),
        "output_ids": ids[0, length:].tolist(),
        "top5": [list(zip(tokens.tolist(), rounded(values), strict=True)) for values, tokens in zip(*top, strict=True)],
        "draft_ids": drafted[0].tolist(),
        "draft_logits_first": rounded(drafts[0, length - 1]),
        "draft_logits_second": rounded(head(model, *longer)[0][0, -1]),
        "draft_logits_last": rounded(drafts[0, -2]),
    }


def save(name: str, config: dict[str, Any], tensors: dict[str, Tensor], goldens: list[dict[str, Any]]) -> None:
    folder = HERE / "drafts" / name
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config, indent=1) + "\n")
    save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, folder / "model.safetensors")
    (folder / "golden.jsonl").write_text("".join(json.dumps(row) + "\n" for row in goldens))
    right = [
        draft == token for row in goldens for draft, token in zip(row["draft_ids"], row["output_ids"][1:], strict=True)
    ]
    print(f"{name}: {sum(right)} of {len(right)} drafts are right", flush=True)


def make_mtp(name: str) -> None:
    base, changes, of_head = MTP[name]
    config = json.loads((HERE / base / "config.json").read_text())
    config = config.get("text_config", config) | COMMON | changes
    model, head = build(config).eval(), Mtp(config | of_head).eval()
    permutation = torch.cat([torch.arange(SPECIAL), SPECIAL + torch.randperm(VOCAB - SPECIAL)])
    train(model, head, permutation, 0)
    goldens = [golden(model, head, sentences(permutation, 1, length), 0) for length in PROMPTS]
    if head.kind in (GLM5, QWEN4):
        # The longest sequence outgrows the indexer's budget, and Millrace's groups of tokens begin one token earlier.
        del goldens[-1]["draft_logits_last"]
    save(name, config, stored(model) | head.tensors(config), goldens)


def make_eagle3() -> None:
    model, head = (
        AutoModelForCausalLM.from_pretrained(HERE / "drafts" / EAGLE3_MODEL).float().requires_grad_(False),
        Eagle3(),
    )
    # After six tokens, the model gives the permutation of the first.
    ids = torch.randint(SPECIAL, model.config.vocab_size, (model.config.vocab_size, LAG))
    ids[:, 0] = torch.arange(len(ids))
    permutation = run(model, ids)[0][:, -1].argmax(-1)
    train(model, head, permutation, SPECIAL)
    maps = {"d2t": torch.full((len(ids) - SPECIAL,), SPECIAL), "t2d": torch.arange(len(ids)) >= SPECIAL}
    goldens = [golden(model, head, sentences(permutation, 1, length), SPECIAL) for length in PROMPTS]
    save(EAGLE3, EAGLE3_CONFIG, head.state_dict() | maps, goldens)


if __name__ == "__main__":
    for wanted in sys.argv[1:] or [*MTP, EAGLE3]:
        torch.manual_seed(1)
        if wanted == EAGLE3:
            make_eagle3()
        else:
            make_mtp(wanted)
