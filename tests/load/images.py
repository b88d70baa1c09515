"""Time to the first token with an image: Millrace against transformers, and Millrace when the image repeats.

Both run on the same cores in the same dtype, one after the other. Each round has an image that neither has seen.
Needs transformers, torch, torchvision and pillow.
"""

from __future__ import annotations

import base64
import contextlib
import io
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import torch
from PIL import Image
from rounds import argument_parser, spread
from speed import start_node
from transformers import AutoModelForImageTextToText, AutoProcessor

PICTURE = Path(__file__).parent / "../data/smolvlm/sign.jpg"


def variant(picture: Path, number: int) -> str:
    """A data URL of the picture with another first pixel."""
    image, file = Image.open(picture).convert("RGB"), io.BytesIO()
    image.putpixel((0, 0), (number, 0, 0))
    image.save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"


def millrace(url: str, image: str, question: str) -> float:
    parts = [{"type": "image_url", "image_url": {"url": image}}, {"type": "text", "text": question}]
    body = {"model": "model", "messages": [{"role": "user", "content": parts}], "max_tokens": 1, "temperature": 0}
    start = time.monotonic()
    client.ask(f"{url}/v1/chat/completions", body)
    return time.monotonic() - start


def transformers(model: Any, processor: Any, image: str, question: str) -> float:
    start = time.monotonic()
    messages = [{"role": "user", "content": [{"type": "image", "url": image}, {"type": "text", "text": question}]}]
    options = {"add_generation_prompt": True, "tokenize": True, "return_dict": True, "return_tensors": "pt"}
    inputs = processor.apply_chat_template(messages, **options).to(model.dtype)
    model.generate(**inputs, max_new_tokens=1, do_sample=False)
    return time.monotonic() - start


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolVLM-256M-Instruct")
    parser.add_argument("--picture", type=Path, default=PICTURE)
    parser.add_argument("--dtype", choices=["bf16", "f32"], default="bf16")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    threads = len(os.sched_getaffinity(0))
    torch.set_num_threads(threads)
    dtype = {"bf16": torch.bfloat16, "f32": torch.float32}[args.dtype]
    model = AutoModelForImageTextToText.from_pretrained(args.model, dtype=dtype)
    processor = AutoProcessor.from_pretrained(args.model)
    rounds = []
    with contextlib.ExitStack() as stack:
        url = start_node(stack, args.bin, args.model, ["--dtype", args.dtype, "--threads", str(threads)]).url
        for number in range(args.rounds + 1):
            image, question = variant(args.picture, number), "Describe this picture."
            theirs, ours = transformers(model, processor, image, question), millrace(url, image, question)
            rounds.append((theirs, ours, millrace(url, image, "What is written on it?")))
    del rounds[0]  # It warms both up.
    for index, name in enumerate(["transformers", "Millrace", "Millrace, same image, new question"]):
        speedup = f", {spread([times[0] / times[index] for times in rounds])} times sooner" if index else ""
        print(f"{name}: {statistics.median(times[index] for times in rounds) * 1000:.0f} ms{speedup}")


if __name__ == "__main__":
    main()
