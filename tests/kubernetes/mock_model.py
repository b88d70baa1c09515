"""The model of the mock nodes. Each token is one letter, so that a client knows the tokens of any text."""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from typing import Any, Iterable

from shell import CHECKOUT, run

sys.path.append(str(CHECKOUT / "tests/harness"))

import mock_answers

NAME = "mock"
REPOSITORY = "test/mock"
CONTEXT_TOKENS = 262_144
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


def files() -> dict[str, bytes]:
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, NAME)
        # In another process, because its module `cluster` is not this folder's.
        script = f"import mock_cluster as m; m.write_model(m.Path({str(folder)!r}), {CONTEXT_TOKENS})"
        run("env", f"PYTHONPATH={CHECKOUT}/tests/load", sys.executable, "-Bc", script)
        (folder / "chat_template.jinja").write_text(TEMPLATE)
        (folder / "tokenizer.json").write_text(json.dumps(tokenizer()))
        return {file.name: file.read_bytes() for file in folder.iterdir()}


def tokenizer() -> dict[str, object]:
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    added = [{"id": token, "content": text, "special": True, **flags} for token, text in enumerate(SPECIAL_TOKENS)]
    vocabulary = {text: token for token, text in enumerate(SPECIAL_TOKENS)}
    vocabulary.update({text_of([token]): token for token in mock_answers.TOKENS})
    model = {"type": "BPE", "vocab": vocabulary, "merges": []}
    return {"version": "1.0", "added_tokens": added, "decoder": {"type": "Fuse"}, "model": model}
