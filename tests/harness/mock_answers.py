"""The tokens that the mock engine must answer, computed without any KV cache.

The arithmetic is that of crates/model/src/checksum.rs, for the model of `mock_cluster.write_model` in bf16: a token's
key and value are one 64-bit word each in every layer.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

LAYERS = 3
# Ids below the first are never sampled.
TOKENS = range(3, 300)
MASK = (1 << 64) - 1
# Histories are hashed in pieces of this length, so that a shared prefix is hashed once.
PIECE_TOKENS = 1024


def answer(prompt: Sequence[int], tokens: int, layers: int = LAYERS) -> list[int]:
    """The first tokens of the greedy answer."""
    hashes = tuple(mix(layer + 1) for layer in range(layers))
    for start in range(0, len(prompt), PIECE_TOKENS):
        hashes = extend(hashes, start, tuple(prompt[start : start + PIECE_TOKENS]))
    ids = []
    for position in range(len(prompt), len(prompt) + tokens):
        combined = 0
        for layer_hash in hashes:
            combined = mix(combined ^ layer_hash)
        ids.append(TOKENS[combined % len(TOKENS)])
        hashes = extend(hashes, position, (ids[-1],))
    return ids


@functools.lru_cache(maxsize=None)
def extend(hashes: tuple[int, ...], start: int, tokens: tuple[int, ...]) -> tuple[int, ...]:
    """Each layer's hash of its KV, after these tokens at the positions from `start`."""
    inputs = [mix(token << 32 | position) for position, token in enumerate(tokens, start)]
    extended = []
    for layer_hash in hashes:
        for word in inputs:
            key = mix((mix(layer_hash ^ word) + 1) & MASK)
            value = mix((key + 1) & MASK)
            layer_hash = mix((layer_hash * 31 & MASK) ^ key)
            layer_hash = mix((layer_hash * 31 & MASK) ^ value)
        extended.append(layer_hash)
    return tuple(extended)


def mix(word: int) -> int:
    """The finalizer of SplitMix64."""
    word = (word ^ word >> 30) * 0xBF58476D1CE4E5B9 & MASK
    word = (word ^ word >> 27) * 0x94D049BB133111EB & MASK
    return word ^ word >> 31
