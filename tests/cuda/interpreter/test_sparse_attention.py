"""The kernels of sparse attention, at published shapes, against numpy in f64. The structs are those of entries.cuh."""

import struct

import numpy as np
import sources
from arrays import BF16_ERROR, assert_close, attended, ceil, real, rms_norm, rotated, to_bf16
from device import U64, KernelTest, pack

BLOCK_ENTRIES = 16
NO_ENTRIES = bytes(48)


def entries(device, count, dim, tokens, ratio=1, fp8=False):
    """One sequence's random entries, and the struct that has them for so many of its tokens."""
    values = device.noise(count, dim, fp8=fp8)
    slots = device.random.permutation(ceil(count, BLOCK_ENTRIES) + 1)
    pool = np.full((len(slots), BLOCK_ENTRIES, dim), np.iinfo(values.dtype).max, values.dtype)
    pool[slots[np.arange(count) // BLOCK_ENTRIES], np.arange(count) % BLOCK_ENTRIES] = values
    tables = [device.ints([0] * tokens), device.ints(slots)]
    return real(values), pack(device.input(pool), U64(pool.strides[0]), *tables, dim, ratio, U64(BLOCK_ENTRIES))


def tokens_at(device, positions):
    return pack(device.input(positions, np.int64), len(positions), 0)


def sparse_attention(device, heads, key, value, value_first=0, ratio=1, group=1, window=0, top_k=96, parts=1, **more):
    fp8, positions = more.get("fp8", False), more.get("positions", (2, 95, 96, 700))
    tokens, length, dim = len(positions), max(positions) + 1, max(key, value_first + value)
    far, far_struct = entries(device, length // ratio, dim, tokens, ratio, fp8)
    recent, recent_struct = entries(device, length, dim, tokens, 1, fp8) if window else (far[:0], NO_ENTRIES)
    queries = to_bf16(device.floats(tokens, heads, key) * 2 / key**0.5)
    sinks = device.floats(heads) if more.get("has_sinks") else None

    chosen = np.full((tokens, top_k), -1)
    want = []
    for token, position in enumerate(positions):
        groups = np.arange((position + 1) // ratio // group)
        if len(groups) > top_k:
            groups = chosen[token] = device.random.permutation(groups)[:top_k]
        in_window = recent[max(position + 1 - window, 0) : position + 1]
        seen = np.r_[in_window, far[(groups[:, None] * group + np.arange(group)).ravel()]]
        want.append(attended(real(queries[token]) @ seen[:, :key].T, seen[:, value_first:][:, :value], sinks))

    numbers = {"KEY_DIM": key, "VALUE_DIM": value, "ALIGNED": key % 8 == 0}
    source = sources.sparse("tiles.cuh", "sparse_attention.cu", fp8=fp8, **numbers)
    partial = device.output((tokens, heads, parts, value + 2), np.float32)
    out = device.output((tokens, heads, value), np.uint16)
    seen = pack(recent_struct, far_struct, device.ints(chosen), top_k, group, window, 0)
    inputs = [seen, tokens_at(device, positions), device.input(queries), heads, value_first, device.input(sinks)]
    device.launch(source, "sparse_attend", (tokens * ceil(heads, 16), parts), [*inputs, partial, out])
    if parts > 1:
        device.launch(source, "sparse_merge", tokens * heads, [partial, parts, out])
    # Tensor cores take the weights in bf16 too.
    assert_close(out, np.concatenate(want), 2 * BF16_ERROR)


def index_scores(device, heads, dim, ratio=1, block_tokens=32, fp8=False):
    positions = np.array([0, 63, 64, 65, 599, 600])
    tokens, width = len(positions), (positions.max() + 1) // ratio
    keys, cache = entries(device, width, dim, tokens, ratio, fp8)
    queries, weights = device.noise(tokens, heads, dim), device.floats(tokens, heads)
    out = device.output((tokens, width), np.float32)

    source = sources.sparse("tiles.cuh", "index_scores.cu", fp8=fp8, INDEX_DIM=dim, ALIGNED=dim % 8 == 0)
    inputs = [cache, tokens_at(device, positions), device.input(queries), device.input(weights), heads, block_tokens]
    results = [width, out, device.output((2, tokens), np.int32)]
    device.launch(source, "index_scores", (2, ceil(tokens, block_tokens)), [*inputs, *results])

    want = np.einsum("th,thk->tk", weights, np.maximum(real(queries) @ keys.T, 0))
    is_seen = np.arange(width) < (positions[:, None] + 1) // ratio
    assert np.isnan(out[~is_seen]).all(), "a score beyond a token's position was written"
    assert_close(np.where(is_seen, out, 0), want * is_seen, 4e-5)


def pages(device, top_k=200, positions=(5, 199, 900)):
    """The chosen entries as pages of one token each, for FlashAttention. A slot has three layers."""
    tokens, entry_bytes, slot_entries = len(positions), 1152, 3 * BLOCK_ENTRIES
    slots = device.random.permutation(64)
    chosen = np.array([device.random.permutation(901)[:top_k] for _ in positions])
    table, counts, starts = (device.output(size, np.int32) for size in ((tokens, top_k), tokens, tokens + 1))

    # The kernel reads no entry, so the pool needs no memory.
    tables = [device.ints([0] * tokens), device.ints(slots)]
    far = pack(U64(1 << 40), U64(slot_entries * entry_bytes), *tables, 576, 1, U64(BLOCK_ENTRIES))
    seen = pack(NO_ENTRIES, far, device.ints(chosen), top_k, 1, 0, 0)
    arguments = [seen, tokens_at(device, positions), entry_bytes, top_k, table, counts, starts]
    device.launch(sources.sparse("entries.cu"), "sparse_pages", tokens, arguments)

    for got, count, own, position in zip(table, counts, chosen, positions):
        want = own if position >= top_k else np.arange(position + 1)
        assert sorted(got[:count]) == sorted(slots[want // BLOCK_ENTRIES] * slot_entries + want % BLOCK_ENTRIES)


def finish(device, heads, dim, has_pairs, half=32, positions=(3, 131071)):
    """The norm, RoPE and a scale, in place."""
    x = device.inout(device.noise(len(positions), heads, dim))
    weight = device.floats(dim)
    frequencies = (1e4 ** -np.linspace(0, 1, half)).astype(np.float32)
    first = dim - 2 * half

    want = rms_norm(real(x)) * weight
    angles = real(np.float32(positions)[:, None, None] * frequencies)
    order = first + (np.r_[0 : 2 * half : 2, 1 : 2 * half : 2] if has_pairs else np.arange(2 * half))
    want[..., order] = rotated(want[..., order], np.cos(angles), np.sin(angles))

    vectors = pack(x, U64(heads * dim), dim, 0)
    rope = [device.input(frequencies), half, first, has_pairs, 0, 1.0, 1.0]
    steps = pack(device.input(weight), None, dim, 1e-6, *rope, struct.pack("d", 0.5))
    arguments = [tokens_at(device, positions), steps, vectors, heads, dim, vectors, NO_ENTRIES]
    device.launch(sources.sparse("entries.cu"), "sparse_finish", len(positions), arguments)
    assert_close(x, want * 0.5)


class SparseAttention(KernelTest):
    def test_deepseek_v32_and_glm5(self):
        self.check(sparse_attention, 16, 576, 512)
        self.check(sparse_attention, 16, 576, 512, top_k=2048, parts=16, positions=(0, 4000))
        self.check(sparse_attention, 8, 576, 512, fp8=True, parts=3)

    def test_deepseek_v4(self):
        self.check(sparse_attention, 24, 512, 512, ratio=4, window=128, has_sinks=True, parts=2)

    def test_keys_beside_values_and_unaligned_entries(self):
        self.check(sparse_attention, 16, 128, 128, value_first=128, group=16, top_k=5)
        self.check(sparse_attention, 3, 20, 12)

    def test_index_scores(self):
        self.check(index_scores, 64, 128)
        self.check(index_scores, 32, 128, block_tokens=1, fp8=True)
        self.check(index_scores, 4, 128, ratio=4)
        self.check(index_scores, 3, 20)

    def test_pages(self):
        self.check(pages)

    def test_finish(self):
        self.check(finish, 5, 128, has_pairs=False)
        self.check(finish, 5, 512, has_pairs=True)
