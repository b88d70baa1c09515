"""Norms, routing, MLA's projections and recurrent layers, at published sizes, against numpy in f64."""

import numpy as np
import sources
from arrays import assert_close, ceil, real, rms_norm, rotated, sigmoid
from device import U64, KernelTest

EPS = 1e-6
TAPS = 4


def add_norm(device, width, threads, is_layer_norm=False):
    hidden, added = device.inout(device.floats(2, width)), device.noise(2, width)
    weight, bias = device.floats(width), device.floats(width) if is_layer_norm else None
    total = real(hidden) + real(added)
    out = device.output((2, width), np.uint16)

    norm = [device.input(weight), device.input(bias), EPS]
    arguments = [hidden, width, device.input(added), None, None, 0.0, *norm, out, None, None]
    device.launch(sources.ops(), "add_norm", 2, arguments, threads)
    assert_close(hidden, total)
    if is_layer_norm:
        assert_close(out, rms_norm(total - total.mean(-1, keepdims=True)) * weight + bias)
    else:
        assert_close(out, rms_norm(total) * weight)


def route(device, experts=384, chosen=6, scale=1.5):
    logits, bias = device.floats(2, experts), device.floats(experts)
    taken, weights = device.output((2, chosen), np.int64), device.output((2, chosen), np.float32)
    arguments = [device.input(logits), experts, chosen, device.input(bias), None, None, 0.0, scale, taken, weights]
    device.launch(sources.ops(), "route_softplus", 2, arguments, threads=32)

    scores = np.sqrt(np.logaddexp(0, real(logits)))
    best = np.argsort(-scores - bias)[:, :chosen]
    np.testing.assert_array_equal(taken, best)
    scores = np.take_along_axis(scores, best, 1)
    assert_close(weights, scale * scores / scores.sum(1, keepdims=True))


def latent_split(device, query_rank=1536, rank=512, rotary=64):
    down = device.noise(2, query_rank + rank + rotary)
    query_weight, weight = device.floats(query_rank), device.floats(rank)
    cos, sin = device.floats(2, 2, rotary // 2)
    queries, cached = device.output((2, query_rank), np.uint16), device.output((2, rank + rotary), np.uint16)

    norms = [device.input(query_weight), EPS, device.input(weight), EPS]
    inputs = [device.input(down), query_rank, rank, rotary, *norms, device.input(cos), device.input(sin)]
    device.launch(sources.ops(), "latent_split", 2, [*inputs, queries, cached], threads=64)
    query, latent, key = np.split(real(down), [query_rank, query_rank + rank], 1)
    assert_close(queries, rms_norm(query) * query_weight)
    assert_close(cached, np.c_[rms_norm(latent) * weight, rotated(key, cos, sin)])


class Recurrent:
    """A random layer of delta_net.cu, and three tokens that go on from a random state."""

    def __init__(self, device, kind, heads, dims):
        self.kind = kind
        self.source = sources.recurrent(kind, heads, dims)
        self.key_heads, self.heads = heads
        self.key_dim, self.value_dim = dims
        self.keys, self.values = heads[0] * dims[0], heads[1] * dims[1]
        self.channels = 2 * self.keys + self.values
        self.matrices = self.values * self.key_dim

        decays = self.key_dim if kind == "kimi" else 1
        of_heads = self.heads * (1 if kind == "mamba" else 1 + decays)
        self.inputs = device.noise(3, self.channels + self.values + of_heads)
        self.taps = device.floats(self.channels, TAPS)
        self.rates = -np.abs(device.floats(self.heads))
        self.step_bias = device.floats(self.heads, decays)
        self.skip = device.floats(self.heads)
        self.norm = device.floats(self.values if kind == "mamba" else self.value_dim)
        self.pages = device.floats(2, self.matrices + (TAPS - 1) * self.channels + 1)

    def launch(self, device):
        """The outputs, and the state after them. It goes from page 0 to page 1."""
        tokens, threads = len(self.inputs), ceil(self.value_dim, 32) * 32
        inputs, norm, pages = device.input(self.inputs), device.input(self.norm), device.inout(self.pages)
        states = [device.ints([0, 1]), device.ints([0, tokens, 1, 0, 50]), pages, U64(pages.strides[0])]
        between = device.output((tokens, self.channels), np.float32)
        out = device.output((tokens, self.values), np.uint16)

        arguments = [inputs, device.input(self.taps), None, *states, between]
        device.launch(self.source, "delta_conv", ceil(self.channels, 128), arguments)
        scan = [inputs, between, device.input(self.rates), device.input(self.step_bias)]
        if self.kind == "mamba":
            device.launch(self.source, "mamba_scan", self.heads, [*scan, device.input(self.skip), *states], threads)
            device.launch(
                self.source, "mamba_norm", ceil(tokens * self.key_heads, 4), [between, norm, EPS, tokens, out]
            )
        else:
            device.launch(self.source, "delta_rule", self.heads, [*scan, norm, EPS, *states, out], threads)
        return out, pages[1, : self.matrices]

    def expected(self):
        if self.kind == "mamba":
            gates, channels, rest = np.split(real(self.inputs), [self.values, self.values + self.channels], 1)
        else:
            channels, gates, rest = np.split(real(self.inputs), [self.channels, self.channels + self.values], 1)
        window = np.r_[self.pages[0, self.matrices : -1].reshape(TAPS - 1, -1), channels]
        state = real(self.pages[0, : self.matrices]).reshape(self.heads, self.key_dim, self.value_dim)

        outputs = []
        for token, (gate, of_heads) in enumerate(zip(gates, rest)):
            convolved = (window[token : token + TAPS] * self.taps.T).sum(0)
            convolved *= sigmoid(convolved)
            steps = np.logaddexp(0, of_heads[-self.step_bias.size :].reshape(self.step_bias.shape) + self.step_bias)
            state *= np.exp(self.rates[:, None] * steps)[..., None]
            if self.kind == "mamba":
                outputs.append(self.mamba(state, convolved, steps, gate))
            else:
                outputs.append(self.delta_rule(state, convolved, sigmoid(of_heads[: self.heads, None]), gate))
        return np.array(outputs), state.reshape(self.heads, -1)

    def of_each_head(self, keys):
        return np.repeat(keys.reshape(self.key_heads, self.key_dim), self.heads // self.key_heads, 0)

    def mamba(self, state, convolved, steps, gate):
        value, key, query = np.split(convolved, [self.values, self.values + self.keys])
        value = value.reshape(self.heads, -1)
        state += self.of_each_head(key)[..., None] * (steps * value)[:, None]
        read = np.einsum("hk,hkv->hv", self.of_each_head(query), state) + self.skip[:, None] * value
        gated = read.ravel() * gate * sigmoid(gate)
        return rms_norm(gated.reshape(self.key_heads, -1)).ravel() * self.norm

    def delta_rule(self, state, convolved, beta, gate):
        query, key, value = np.split(convolved, [self.keys, 2 * self.keys])
        query, key = (x / np.sqrt((x * x).sum(-1, keepdims=True) + EPS) for x in map(self.of_each_head, (query, key)))
        written = beta * (value.reshape(self.heads, -1) - np.einsum("hk,hkv->hv", key, state))
        state += key[..., None] * written[:, None]
        read = rms_norm(np.einsum("hk,hkv->hv", query, state) / self.key_dim**0.5) * self.norm
        return read.ravel() * sigmoid(gate) * (1 if self.kind == "kimi" else gate)


def recurrent(device, kind, heads, dims):
    layer = Recurrent(device, kind, heads, dims)
    out, state = layer.launch(device)
    want_out, want_state = layer.expected()
    assert_close(out, want_out)
    assert_close(state, want_state, 4e-5)


class Layers(KernelTest):
    def test_norms(self):
        self.check(add_norm, 4096, 512)
        self.check(add_norm, 768, 128, is_layer_norm=True)

    def test_deepseek_v4s_router(self):
        self.check(route)

    def test_mlas_projections(self):
        self.check(latent_split)

    def test_recurrent_layers(self):
        self.check(recurrent, "delta", (2, 4), (128, 128))
        self.check(recurrent, "kimi", (2, 2), (128, 128))
        self.check(recurrent, "mamba", (2, 8), (128, 64))
