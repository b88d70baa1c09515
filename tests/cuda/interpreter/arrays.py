"""The GPU's number formats in numpy: an array of uint16 is bf16, and one of uint8 is FP8 (E4M3)."""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np

Array: TypeAlias = np.ndarray[Any, Any]

# One rounding to bf16 changes a number by up to 2^-8 of it.
BF16_ERROR = 0.004


def fp8_value(code: int) -> float:
    exponent, mantissa = code >> 3 & 15, code & 7
    if code & 127 == 127:
        return np.nan
    size = (mantissa + 8) * 2.0 ** (exponent - 10) if exponent else mantissa * 2.0**-9
    return -size if code >> 7 else size


FP8_VALUES = np.array([fp8_value(code) for code in range(256)])


def to_bf16(x: Array) -> Array:
    bits = np.asarray(x, np.float32).view(np.uint32)
    return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16)


def to_fp8(x: Array) -> Array:
    """Rounds to the nearest, and ties to the even code."""
    middles = (FP8_VALUES[:126] + FP8_VALUES[1:127]) / 2
    low, high = (np.searchsorted(middles, np.abs(x), side) for side in ("left", "right"))
    return (np.where(low % 2, high, low) | np.signbit(x) << 7).astype(np.uint8)


def real(x: Array) -> Array:
    """Any format in f64."""
    if x.dtype == np.uint8:
        return FP8_VALUES[x]
    if x.dtype == np.uint16:
        x = (x.astype(np.uint32) << 16).view(np.float32)
    with np.errstate(invalid="ignore"):
        return x.astype(np.float64)


def assert_close(got: Array, want: Array, tolerance: float = BF16_ERROR) -> None:
    """The error of a row is its largest difference over its largest number."""
    differences = np.abs(real(got).reshape(want.shape) - want).max(-1)
    error = (differences / np.maximum(np.abs(want).max(-1), 1e-30)).max()
    assert error < tolerance, f"an error of {error:.2g}, where {tolerance} is allowed"


def ceil(a: int, b: int) -> int:
    return -(-a // b)


def sigmoid(x: Array) -> Array:
    return 1 / (1 + np.exp(-x))


def rms_norm(x: Array, eps: float = 1e-6) -> Array:
    return x / np.sqrt((x * x).mean(-1, keepdims=True) + eps)


def rotated(x: Array, cos: Array, sin: Array) -> Array:
    """RoPE, where the two halves of a vector form the pairs."""
    low, high = np.split(x, 2, -1)
    return np.concatenate([low * cos - high * sin, high * cos + low * sin], -1)


def attended(scores: Array, values: Array, sinks: Array | None) -> Array:
    """Softmax attention. A sink is a head's score of a token whose value is zero."""
    if sinks is not None:
        scores = np.c_[scores, sinks]
        values = np.r_[values, np.zeros((1, values.shape[1]))]
    weights = np.exp(scores - scores.max(-1, keepdims=True, initial=-1e30))
    return weights @ values / np.maximum(weights.sum(-1, keepdims=True), 1e-300)
