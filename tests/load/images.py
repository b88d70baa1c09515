"""Time to the first token with an image: Millrace against transformers, and Millrace when the image repeats.

Both run on the same cores in the same dtype, one after the other. Each round has an image that neither has seen.
Needs transformers, torch, torchvision and pillow.
"""

from __future__ import annotations

import argparse
import base64
import io
import json
import os
import statistics
import time
import urllib.request
from pathlib import Path
from typing import Any

import torch
from PIL import Image
from speculation import cluster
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
    with urllib.request.urlopen(f"{url}/v1/chat/completions", json.dumps(body).encode()) as response:
        response.read()
    return time.monotonic() - start


def transformers(model: Any, processor: Any, image: str, question: str) -> float:
    start = time.monotonic()
    messages = [{"role": "user", "content": [{"type": "image", "url": image}, {"type": "text", "text": question}]}]
    options = {"add_generation_prompt": True, "tokenize": True, "return_dict": True, "return_tensors": "pt"}
    inputs = processor.apply_chat_template(messages, **options).to(model.dtype)
    model.generate(**inputs, max_new_tokens=1, do_sample=False)
    return time.monotonic() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="directory of millctl and the servers")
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
    with cluster(args.bin, args.model, ["--dtype", args.dtype, "--threads", str(threads)]) as url:
        for number in range(args.rounds + 1):
            image, question = variant(args.picture, number), "Describe this picture."
            theirs, ours = transformers(model, processor, image, question), millrace(url, image, question)
            rounds.append((theirs, ours, millrace(url, image, "What is written on it?")))
    del rounds[0]  # It warms both up.
    for index, name in enumerate(["transformers", "Millrace", "Millrace, same image, new question"]):
        seconds, ratios = [times[index] for times in rounds], sorted(times[0] / times[index] for times in rounds)
        speedup = f"{statistics.median(ratios):.2f} times sooner ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"{name}: {statistics.median(seconds) * 1000:.0f} ms" + (f", {speedup}" if index else ""))


if __name__ == "__main__":
    main()
