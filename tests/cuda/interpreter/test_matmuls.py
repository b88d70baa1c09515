"""Matmuls on quantised weights and on experts, against numpy in f64. llama.cpp's package dequantises GGUF's formats."""

import gguf
import numpy as np
import sources
from arrays import assert_close, ceil, real, to_fp8
from device import KernelTest, pack

# In the order of quantized.cu.
FORMATS = ["FP8", "INT4", "MXFP4", "NVFP4", "Q8_0", "Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q4_K", "Q5_K", "Q6_K"]
FORMATS += ["IQ4_NL", "IQ4_XS", "LUT4"]
GROUPS = {"FP8": 128, "INT4": 128, "MXFP4": 32, "NVFP4": 16}
FP4_VALUES = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0, -0.5, -1, -1.5, -2, -3, -4, -6])
OUTPUTS, COLUMNS = 6, 4096


def gguf_weights(device, name):
    """Random codes, no scales beside them, and the weights that they mean."""
    kind = gguf.GGMLQuantizationType[name]
    numbers, size = gguf.GGML_QUANT_SIZES[kind]
    codes = device.random.integers(0, 256, (OUTPUTS, COLUMNS // numbers, size), np.uint8)
    # These bytes have the exponents of a block's scales, which must be finite.
    codes[..., [209] if name == "Q6_K" else [1, 3]] &= 0xBF
    codes = codes.reshape(OUTPUTS, -1)
    return codes, None, real(gguf.dequantize(codes, kind))


def lut_weights(device):
    """Random blocks, each row's table, and the weights that they mean."""
    shape = (OUTPUTS, COLUMNS // 256)
    factors = device.floats(*shape, 2)
    scales = device.random.integers(-32, 32, (*shape, 2, 16), np.int8)
    codes = device.random.integers(0, 256, (*shape, 8, 16), np.uint8)
    tables = device.random.integers(-64, 64, (OUTPUTS, 16), np.int8)
    blocks = np.concatenate([part.view(np.uint8).reshape(*shape, -1) for part in (factors, scales, codes)], -1)

    nibbles = np.stack([codes & 15, codes >> 4], -2).reshape(OUTPUTS, -1)
    scale, least = (np.repeat(real(factors[..., [i]]) * scales[..., i, :], 16).reshape(OUTPUTS, -1) for i in (0, 1))
    weights = scale * np.take_along_axis(tables, nibbles, 1) + least
    return blocks.reshape(OUTPUTS, -1), tables.view(np.uint8), weights


def grouped_weights(device, name):
    """Random codes, their scales, and the weights that they mean."""

    def of_columns(of_groups):
        return np.repeat(of_groups, GROUPS[name], 1)

    scales = device.floats(OUTPUTS, COLUMNS // GROUPS[name])
    if name == "FP8":
        codes = device.noise(OUTPUTS, COLUMNS, fp8=True)
        return codes, scales, real(codes) * of_columns(scales)

    codes = device.random.integers(0, 256, (OUTPUTS, COLUMNS // 2), np.uint8)
    nibbles = np.stack([codes & 15, codes >> 4], -1).reshape(OUTPUTS, -1)
    if name == "INT4":
        # The zero point is in the scale's lowest bits.
        bits = scales.view(np.int32)
        return codes, scales, (nibbles - of_columns(bits & 15)) * of_columns(real((bits & -16).view(np.float32)))
    if name == "MXFP4":
        exponents = device.random.integers(118, 128, scales.shape, np.uint8)
        return codes, exponents, FP4_VALUES[nibbles] * 2.0 ** (of_columns(exponents) - 127.0)
    # NVFP4 has a row's scale in f32 before those of its groups.
    of_row = np.full((OUTPUTS, 1), 0.25, np.float32)
    weights = FP4_VALUES[nibbles] * of_columns(real(to_fp8(scales))) * of_row
    return codes, np.c_[of_row.view(np.uint8), to_fp8(scales)], weights


def quantized(device, name, rows=3):
    if name == "LUT4":
        codes, scales, weights = lut_weights(device)
    else:
        codes, scales, weights = grouped_weights(device, name) if name in GROUPS else gguf_weights(device, name)
    sizes = [OUTPUTS, COLUMNS, codes[0].nbytes, 0 if scales is None else scales[0].nbytes, GROUPS.get(name, COLUMNS)]
    matrix = pack(device.input(codes), device.input(scales), None, FORMATS.index(name), *sizes)

    x = device.noise(rows, COLUMNS)
    out = device.output((rows, OUTPUTS), np.uint16)
    grid = ceil(ceil(rows, 8) * OUTPUTS, 4)
    device.launch(sources.quantized(), "packed_matvec", grid, [matrix, device.input(x), None, rows, out])
    assert_close(out, real(x) @ weights.T)

    dense = device.output((OUTPUTS, COLUMNS), np.uint16)
    device.launch(sources.quantized(), "dequantize", 3, [matrix, None, 0, OUTPUTS, dense])
    assert_close(dense, weights)


def activations_to_fp8(device, by_row, rows=3, padded_rows=4, columns=2944):
    x = device.noise(rows, columns)
    groups = 1 if by_row else columns // 128
    codes, scales = device.output((padded_rows, columns), np.uint8), device.output((groups, padded_rows), np.float32)
    arguments = [device.input(x), rows, columns, by_row, codes, scales]
    device.launch(sources.quantized(), "quantize_fp8", padded_rows, arguments)

    grouped = real(x).astype(np.float32).reshape(rows, groups, -1)
    want = np.abs(grouped).max(-1, keepdims=True) / np.float32(448)
    np.testing.assert_array_equal(scales.T[:rows], want[..., 0])
    np.testing.assert_array_equal(codes[:rows], to_fp8(grouped / want).reshape(rows, -1))
    assert not codes[rows:].any()


def experts(device, inputs=2880, outputs=7, chosen=(0, 2, 2)):
    rows = len(chosen)
    x, weights = device.noise(rows, inputs), device.noise(3, outputs, inputs)
    out = device.output((rows, outputs), np.uint16)
    arguments = [device.input(x), device.input(chosen, np.int64), device.input(weights), rows, inputs, outputs, out]
    device.launch(sources.ops(), "expert_matvec", ceil(rows * outputs, 4), arguments)
    assert_close(out, np.einsum("ri,roi->ro", real(x), real(weights)[list(chosen)]))


class Matmuls(KernelTest):
    def test_every_format(self):
        for name in FORMATS:
            self.check(quantized, name)
        self.check(quantized, "Q4_K", rows=11)

    def test_activations_to_fp8(self):
        self.check(activations_to_fp8, by_row=False)
        self.check(activations_to_fp8, by_row=True)

    def test_experts(self):
        self.check(experts)
