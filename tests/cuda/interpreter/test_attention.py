"""Paged decode attention and the copies of KV, at published shapes, against numpy in f64."""

import numpy as np
import sources
from arrays import BF16_ERROR, assert_close, attended, ceil, real, rms_norm, rotated
from device import U64, Device, KernelTest
from sources import Heads

SCALE = 0.2
# For each sequence, the first position and the end of what its last token sees, and its tokens.
SINGLES = ((0, 1, 1), (0, 129, 1), (37, 290, 1))
# The last tokens of one run begin a part, and another has more rows than a block takes.
DRAFTS = ((0, 1, 1), (0, 130, 4), (37, 290, 9), (0, 40, 31))


def paged_attention(device, shape, cap=0.0, has_sinks=False, is_subnormal=False, runs=SINGLES, part_tokens=128):
    """Returns the bytes of KV that were loaded."""
    heads, kv_heads, dim, latent, fp8, block = shape
    tokens, width, sharing = sum(count for *_, count in runs), latent or dim, heads // kv_heads
    blocks = ceil(max(end for _, end, _ in runs), block)
    run_tables = device.random.permutation(len(runs) * blocks).reshape(len(runs), blocks)
    queries = device.noise(tokens, heads, dim)
    sinks = device.floats(heads) if has_sinks else None

    # The pool has two layers. What no token sees is NaN.
    dtype = np.uint8 if fp8 else np.uint16
    pool = np.full((run_tables.size, 2, shape.parts(), kv_heads, block, dim), np.iinfo(dtype).max, dtype)
    want, tables, contexts = [], [], []
    for table, (first, end, count) in zip(run_tables, runs):
        positions = np.arange(first, end)
        kv = device.noise(end - first, shape.parts(), kv_heads, dim, fp8=fp8)
        if is_subnormal:
            kv &= 0x87
        pool[table[positions // block], 1, :, :, positions % block] = kv

        run_first = len(contexts)
        for own_end in range(end - count + 1, end + 1):
            query, seen = real(queries[len(contexts)]), real(kv[: own_end - first])
            contexts.append((first, own_end, part_tokens, run_first, count))
            tables.append(table)
            for kv_head in range(kv_heads):
                group = slice(kv_head * sharing, (kv_head + 1) * sharing)
                scores = query[group] @ seen[:, 0, kv_head].T * SCALE
                scores = cap * np.tanh(scores / cap) if cap else scores
                want.append(attended(scores, seen[:, -1, kv_head, :width], sinks[group] if has_sinks else None))

    pool, contexts = device.input(pool), device.ints(contexts)
    count = max(ceil(end - first, part_tokens) for first, end, _ in runs)
    parts = device.output((tokens, count, heads, width + 2), np.float32)
    out = device.output((tokens, heads, width), np.uint16)

    source = sources.paged_attention(shape)
    kernel = "attend_drafts" if tokens > len(runs) else "attend_latent" if latent else "attend"
    grid = (kv_heads * ceil(sharing, shape.group_max()), count, tokens)
    cache = [pool[0, 1], U64(pool.strides[0]), device.ints(tables), blocks, contexts]
    device.launch(source, kernel, grid, [device.input(queries), *cache, SCALE, cap, parts])
    loaded_bytes = device.loaded_bytes(pool)
    device.launch(source, "merge", (heads, tokens), [parts, count, contexts, device.input(sinks), out])

    # Tensor cores take the weights in bf16 too.
    assert_close(out, np.concatenate(want), BF16_ERROR if kernel == "attend" else 2 * BF16_ERROR)
    return loaded_bytes


def copies(device, shape, tokens=19):
    """Splits a projection into the pool, spills that to the host, and gathers it from there."""
    heads, kv_heads, dim = shape[:3]
    product = device.noise(tokens, heads + 2 * kv_heads, dim)
    norms = device.floats(2, dim)
    cos, sin = device.floats(2, tokens, 1, dim // 2)
    pool, host = (device.output((3, 2, kv_heads, 16, dim), np.uint8 if shape.fp8 else np.uint16) for _ in range(2))
    queries = device.output((tokens, heads, dim), np.uint16)
    dense = device.output((2, kv_heads, tokens, dim), np.uint16)

    source, slot_bytes = sources.copies(shape), U64(pool.strides[0])
    places = device.ints([(32 + token) % 48 for token in range(tokens)])
    inputs = [device.input(product), device.input(norms), 1e-6, device.input(cos), device.input(sin)]
    device.launch(source, "split", 5, [*inputs, places, tokens, pool, slot_bytes, queries])
    spans = device.ints([2, 0, 16, 0, 0, tokens - 16])
    device.launch(source, "spill", 2, [pool, host, slot_bytes, spans, 2, device.ints([1, 2, 0])])
    device.launch(source, "gather", 5, [host, slot_bytes, device.ints([0, 1]), tokens, dense])

    q, k, v = np.split(real(product), [heads, heads + kv_heads], 1)
    assert_close(queries, rotated(rms_norm(q) * norms[0], cos, sin))
    kv = np.stack([rotated(rms_norm(k) * norms[1], cos, sin), v]).transpose(0, 2, 1, 3)
    assert_close(dense, kv, 17 * BF16_ERROR if shape.fp8 else BF16_ERROR)


class Attention(KernelTest):
    def test_grouped_heads(self):
        # Qwen3-8B, Qwen2.5-7B, and one of eight ranks of Llama 70B, of GLM-4.5 and of Phi-3.
        for shape in [(32, 8, 128), (28, 4, 128), (8, 1, 128), (12, 1, 128), (4, 4, 96)]:
            self.check(paged_attention, Heads(*shape))

    def test_fp8_kv(self):
        self.check(paged_attention, Heads(32, 8, 128, fp8=True))

    def test_sinks_a_soft_cap_and_wide_heads(self):
        self.check(paged_attention, Heads(16, 2, 64), has_sinks=True)
        self.check(paged_attention, Heads(16, 4, 256), cap=5.0)
        self.check(paged_attention, Heads(8, 1, 512))

    def test_mla_on_tensor_cores(self):
        # One of DeepSeek-V3's eight ranks, heads that leave a tile partly empty, and a latent that no loop divides.
        for shape in [(16, 1, 576, 512), (20, 1, 576, 512), (4, 1, 48, 32)]:
            self.check(paged_attention, Heads(*shape))
            self.check(paged_attention, Heads(*shape, fp8=True))

    def test_mla_keeps_subnormal_fp8_numbers(self):
        self.check(paged_attention, Heads(16, 1, 576, 512, fp8=True), is_subnormal=True)

    def test_drafts(self):
        for shape in [(8, 2, 128), (7, 1, 128), (2, 2, 96), (2, 1, 256), (20, 1, 576, 512)]:
            self.check(paged_attention, Heads(*shape), runs=DRAFTS)
        self.check(paged_attention, Heads(8, 1, 128, fp8=True), runs=DRAFTS)
        self.check(paged_attention, Heads(8, 1, 64), runs=DRAFTS, has_sinks=True, cap=5.0)

    def test_eight_drafts_load_a_long_history_once(self):
        # One KV head of Llama 70B, and one of eight ranks of DeepSeek-V3, whose block takes the heads of two tokens.
        for shape, history, ratio_max in [(Heads(8, 1, 128), 30_000, 1.01), (Heads(16, 1, 576, 512), 1_000, 5.1)]:
            with self.subTest(shape), Device(runs_machine_code=False) as device:
                alone, with_drafts = (
                    paged_attention(device, shape, runs=[(0, history + tokens, tokens)], part_tokens=512)
                    for tokens in (1, 9)
                )
                self.assertGreaterEqual(alone, history * shape.parts() * shape.dim * 2)
                self.assertLessEqual(with_drafts, ratio_max * alone)

    def test_copies(self):
        self.check(copies, Heads(32, 8, 128))
        self.check(copies, Heads(8, 1, 128, fp8=True))
