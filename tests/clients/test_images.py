"""The OpenAI and Anthropic SDKs send an image to SmolVLM-256M-Instruct."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from pathlib import Path

import anthropic
import openai
import pytest
from conftest import cluster_of

MODEL = "smolvlm-256m-instruct"
SIGN = base64.b64encode((Path(__file__).parent / "../data/smolvlm/sign.jpg").read_bytes()).decode()
QUESTION = "Describe this sign and say what is written on it."
# One tile, as transformers answers.
ANSWER, PROMPT_TOKENS = "MILL 42", 86
EXTRA = {"mm_processor_kwargs": {"do_image_splitting": False}, "temperature": 0}


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    yield from cluster_of(MODEL)


def test_openai(url: str) -> None:
    client, image = openai.OpenAI(base_url=f"{url}/v1", max_retries=0), f"data:image/jpeg;base64,{SIGN}"
    parts = [{"type": "image_url", "image_url": {"url": image, "detail": "high"}}, {"type": "text", "text": QUESTION}]
    chat = client.chat.completions.create(model=MODEL, messages=[{"role": "user", "content": parts}], extra_body=EXTRA)
    assert (chat.choices[0].message.content.strip(), chat.usage.prompt_tokens) == (ANSWER, PROMPT_TOKENS)
    parts = [{"type": "input_image", "image_url": image, "detail": "auto"}, {"type": "input_text", "text": QUESTION}]
    with client.responses.stream(model=MODEL, input=[{"role": "user", "content": parts}], extra_body=EXTRA) as stream:
        response = stream.get_final_response()
    assert (response.output_text.strip(), response.usage.input_tokens_details.cached_tokens) == (ANSWER, 80)


def test_anthropic(url: str) -> None:
    client = anthropic.Anthropic(base_url=url, api_key="EMPTY", max_retries=0)
    source = {"type": "base64", "media_type": "image/jpeg", "data": SIGN}
    content = [{"type": "image", "source": source}, {"type": "text", "text": QUESTION}]
    ask = {"model": MODEL, "messages": [{"role": "user", "content": content}], "extra_body": EXTRA}
    assert client.messages.count_tokens(**ask).input_tokens == PROMPT_TOKENS
    assert client.messages.create(**ask, max_tokens=20).content[0].text.strip() == ANSWER
    source["data"] = SIGN[:4000]
    with pytest.raises(anthropic.BadRequestError, match="Could not process image: image 1"):
        client.messages.create(**ask, max_tokens=20)
