"""Makes a random reranker with Qwen3-Reranker's architecture, and the scores that transformers gives for it, in f32.

usage: make_reranker.py        (needs transformers and torch; the tests do not)

It has sentence-transformers' files for a `LogitScore` module, and no chat template, so the server uses Qwen3's prompt.
"""

from __future__ import annotations

import json
from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast, Qwen3Config, Qwen3ForCausalLM

FOLDER = Path(__file__).parent / "reranker-qwen3"
QUERY = "What drives the mill?"
DOCUMENTS = ["", "yes", "The river turns the wheel.", "Grüße, 世界", "No wind today.", "The stones grind grain. " * 5]
INSTRUCTIONS = ["Given a web search query, retrieve relevant passages that answer the query", "Find the machine"]
PROMPT = (
    "<|im_start|>system\nJudge whether the Document meets the requirements based on the Query and the Instruct "
    'provided. Note that the answer can only be "yes" or "no".<|im_end|>\n<|im_start|>user\n'
    "<Instruct>: {}\n<Query>: {}\n<Document>: {}<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n"
)


def write(name: str, value: object) -> None:
    (FOLDER / name).parent.mkdir(exist_ok=True)
    (FOLDER / name).write_text(json.dumps(value, ensure_ascii=False) + "\n")


def make_tokenizer() -> Tokenizer:
    pieces = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "no", "ye", "yes"]
    merges = [("n", "o"), ("y", "e"), ("ye", "s")]
    tokenizer = Tokenizer(models.BPE({piece: index for index, piece in enumerate(pieces)}, merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<|im_start|>", "<|im_end|>"])
    return tokenizer


@torch.no_grad()
def main() -> None:
    torch.manual_seed(1)
    tokenizer = make_tokenizer()
    no, yes, end = map(tokenizer.token_to_id, ["no", "yes", "<|im_end|>"])
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "head_dim": 16, "vocab_size": end + 1}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 512, "eos_token_id": end}
    model = Qwen3ForCausalLM(Qwen3Config.from_dict({**sizes, **heads, "tie_word_embeddings": False})).eval()
    for weights in model.parameters():
        weights.normal_(*((0, 0.15) if weights.dim() > 1 else (1, 0.2)))
    prompts = [tokenizer.encode(PROMPT.format(task, QUERY, text)).ids for task in INSTRUCTIONS for text in DOCUMENTS]
    states = torch.stack([model.model(torch.tensor([ids])).last_hidden_state[0, -1] for ids in prompts])
    # The server takes another path when "yes" is not among the 20 likeliest tokens. Half of the pairs get each.
    mean = states.mean(0)
    behind = model.lm_head(states).topk(20).values[:, -1] - model.lm_head(states)[:, yes]
    model.lm_head.weight[yes] += behind.quantile(0.5) * mean / mean.dot(mean)
    model.save_pretrained(FOLDER)
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<|im_end|>").save_pretrained(FOLDER)
    modules = [("", "base.modules.Transformer"), ("1_LogitScore", "cross_encoder.modules.LogitScore")]
    write("modules.json", [{"path": path, "type": f"sentence_transformers.{kind}"} for path, kind in modules])
    write("1_LogitScore/config.json", {"true_token_id": yes, "false_token_id": no})
    logits = torch.stack([model(torch.tensor([ids])).logits[0, -1] for ids in prompts])
    shape = (len(INSTRUCTIONS), len(DOCUMENTS))
    golden = {
        "scores": logits[:, [no, yes]].softmax(1)[:, 1].view(shape).tolist(),
        "yes_ranks": (1 + (logits > logits[:, [yes]]).sum(1)).view(shape).tolist(),
        "tokens": torch.tensor([len(ids) for ids in prompts]).view(shape).tolist(),
    }
    write("golden.json", {"query": QUERY, "documents": DOCUMENTS, "instructions": INSTRUCTIONS, **golden})


if __name__ == "__main__":
    main()
