"""Embeddings through the OpenAI SDK, which asks for base64 unless it is told otherwise."""

from __future__ import annotations

import math

import openai
import pytest
from conftest import MODEL

TEXTS = ["The mill by the river", "Grüße, 世界"]


def test_base64_floats_and_dimensions_agree(url: str) -> None:
    embeddings = openai.OpenAI(base_url=f"{url}/v1", max_retries=0).embeddings
    packed = embeddings.create(model=MODEL, input=TEXTS)
    floats = embeddings.create(model=MODEL, input=TEXTS, encoding_format="float")
    assert [item.index for item in packed.data] == [0, 1]
    assert packed.usage.prompt_tokens == packed.usage.total_tokens > 0
    for one, other in zip(packed.data, floats.data):
        assert one.embedding == pytest.approx(other.embedding, abs=1e-5)
        assert math.hypot(*one.embedding) == pytest.approx(1, abs=1e-5)

    first = packed.data[0].embedding[:16]
    short = embeddings.create(model=MODEL, input=TEXTS[0], dimensions=16).data[0].embedding
    assert short == pytest.approx([x / math.hypot(*first) for x in first], abs=1e-4)
    with pytest.raises(openai.BadRequestError, match="dimensions"):
        embeddings.create(model=MODEL, input="a", dimensions=10**6)
