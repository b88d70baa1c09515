"""Makes a random embedding model laid out as Qwen3-Embedding is, and what sentence-transformers gives for it, in f32.

usage: make_embedding.py        (needs sentence-transformers; the tests do not)

Its tensors have no `model.` prefix, it has no LM head, and its tokenizer appends an end token.
"""

from __future__ import annotations

import json
from pathlib import Path

import torch
from sentence_transformers import SentenceTransformer
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast, Qwen3Config, Qwen3Model

FOLDER = Path(__file__).parent / "embedding-qwen3"
END = "<|endoftext|>"
TEXTS = ["a", "The mill by the river", "Grüße, 世界", "The wheel turns and the stones grind the grain. " * 7]
MODES = ["cls", "mean", "mean_sqrt_len_tokens", "weightedmean", "max"]


def write(name: str, value: object) -> None:
    (FOLDER / name).parent.mkdir(exist_ok=True)
    (FOLDER / name).write_text(json.dumps(value, ensure_ascii=False) + "\n")


def save_model() -> None:
    torch.manual_seed(1)
    sizes = {"vocab_size": 257, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "head_dim": 16}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 512, "eos_token_id": 256}
    model = Qwen3Model(Qwen3Config.from_dict({**sizes, **heads, "tie_word_embeddings": False}))
    with torch.no_grad():
        for weights in model.parameters():
            weights.normal_(*((0, 0.15) if weights.dim() > 1 else (1, 0.2)))
    model.save_pretrained(FOLDER)
    tokenizer = Tokenizer(models.BPE({c: i for i, c in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([END])
    tokenizer.post_processor = processors.TemplateProcessing(single=f"$A {END}", special_tokens=[(END, 256)])
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END, pad_token=END).save_pretrained(FOLDER)


def embeddings(pooling: dict[str, object], normalize: bool) -> list[list[float]]:
    modules = [("", "Transformer"), ("1_Pooling", "Pooling"), ("2_Normalize", "Normalize")][: 2 + normalize]
    listed = [
        {"idx": i, "name": str(i), "path": path, "type": f"sentence_transformers.models.{kind}"}
        for i, (path, kind) in enumerate(modules)
    ]
    write("modules.json", listed)
    write("1_Pooling/config.json", {"word_embedding_dimension": 32, **pooling})
    model = SentenceTransformer(str(FOLDER), device="cpu")
    return [[round(float(x), 6) for x in model.encode(text)] for text in TEXTS]


def main() -> None:
    save_model()
    raw = {mode: embeddings({"pooling_mode": mode}, False) for mode in MODES}
    # Last, so that these are the files that stay.
    own = embeddings({"pooling_mode_mean_tokens": False, "pooling_mode_lasttoken": True}, True)
    ids = [Tokenizer.from_file(str(FOLDER / "tokenizer.json")).encode(text).ids for text in TEXTS]
    write("golden.json", {"texts": TEXTS, "ids": ids, "embeddings": own, "unnormalised": raw})


if __name__ == "__main__":
    main()
