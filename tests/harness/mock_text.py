"""A tokenizer and a chat template for mock nodes. Each token is one letter, so a client knows a text's tokens."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Iterable

import mock_answers

SPECIAL_TOKENS = ("<pad>", "<s>", "</s>")
SEPARATOR = SPECIAL_TOKENS.index("<s>")
TEMPLATE = "{% for message in messages %}{{ message.content }}<s>{% endfor %}"
FIRST_LETTER = 0x100


def text_of(ids: Iterable[int]) -> str:
    return "".join(chr(FIRST_LETTER + token) for token in ids)


def prompt_ids(messages: list[Any]) -> list[int]:
    ids = []
    for message in messages:
        ids += [ord(letter) - FIRST_LETTER for letter in message["content"]]
        ids.append(SEPARATOR)
    return ids


def add_to(model: Path) -> None:
    """Writes both into a model's folder."""
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    added = [{"id": token, "content": text, "special": True, **flags} for token, text in enumerate(SPECIAL_TOKENS)]
    vocabulary = {text: token for token, text in enumerate(SPECIAL_TOKENS)}
    vocabulary.update({text_of([token]): token for token in mock_answers.TOKENS})
    bpe = {"type": "BPE", "vocab": vocabulary, "merges": []}

    tokenizer = {"version": "1.0", "added_tokens": added, "decoder": {"type": "Fuse"}, "model": bpe}
    (model / "tokenizer.json").write_text(json.dumps(tokenizer))
    (model / "chat_template.jinja").write_text(TEMPLATE)
