"""Makes mtp-gguf/: two models of drafts/ with their MTP heads, as llama.cpp's converter writes them in f16.

usage: make_mtp_gguf.py SOURCE

SOURCE is a checkout of llama.cpp. The script needs transformers and torch. The files have no tokenizer.
"""

from __future__ import annotations

import importlib
import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

HERE = Path(__file__).parent
# Each file's model, what its config is changed by, and the converter's flags.
FILES: dict[str, tuple[str, dict[str, Any], list[str]]] = {
    "qwen35": ("tiny-qwen3-5-mtp", {}, []),
    "mtp-qwen35": ("tiny-qwen3-5-mtp", {}, ["--mtp"]),
    # The converter drops DeepSeek-V3's head, and keeps that of GLM-4.7-Flash, which has the same layers.
    "deepseek2": ("tiny-deepseek-v3-mtp", {"architectures": ["Glm4MoeLiteForCausalLM"], "scoring_func": "sigmoid"}, []),
}


def set_vocab(model: Any) -> None:
    model.gguf_writer.add_tokenizer_model("none")
    model.gguf_writer.add_eos_token_id(model.hparams["eos_token_id"])
    model.gguf_writer.add_vocab_size(model.hparams["vocab_size"])


def convert(name: str, folder: Path) -> None:
    model, changes, flags = FILES[name]
    shutil.copytree(HERE / "drafts" / model, folder)
    config = json.loads((folder / "config.json").read_text()) | changes
    (folder / "config.json").write_text(json.dumps(config))

    converter = importlib.import_module("convert_hf_to_gguf")
    writer = importlib.import_module("conversion").get_model_class(config["architectures"][0])
    target = HERE / "mtp-gguf" / f"{name}.gguf"
    arguments = ["convert", str(folder), "--outtype", "f16", "--outfile", str(target), "--model-name", name, *flags]
    # The converter keeps --mtp in its classes.
    writer.mtp_only = False
    with mock.patch.object(sys, "argv", arguments), mock.patch.object(writer, "set_vocab", set_vocab):
        converter.main()


def main() -> None:
    (source,) = sys.argv[1:]
    sys.path[:0] = [source, f"{source}/gguf-py"]
    (HERE / "mtp-gguf").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        for name in FILES:
            convert(name, Path(scratch, name))


if __name__ == "__main__":
    main()
