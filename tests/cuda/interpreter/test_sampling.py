"""The sampler and the logits processors, at Qwen3's and GPT-2's vocabularies, against numpy in f64."""

import numpy as np
import sources
from arrays import real
from device import U64, Device, KernelTest, pack
from sources import SAMPLE_THREADS

SEED, POSITION = 5, 9
GOLDEN_RATIO = 0x9E3779B97F4A7C15


def mix(word):
    word %= 2**64
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        word = (word ^ word >> shift) * factor % 2**64
    return word ^ word >> 31


def uniform(seed):
    """The sampler's random number at POSITION."""
    return (mix(mix(seed + GOLDEN_RATIO) + POSITION * GOLDEN_RATIO) >> 11) / 2**53


def log_softmax(logits):
    return real(logits) - np.log(np.exp(real(logits)).sum())


def expected_token(logits, temperature, top_k, top_p):
    if not temperature:
        return logits.argmax()
    weights = np.exp(real(logits) / temperature)
    if top_k:
        order = np.argsort(-logits, kind="stable")[:top_k]
        sums = weights[order].cumsum()
        kept = sums[min(np.searchsorted(sums, top_p * sums[-1]), top_k - 1)]
        return order[np.searchsorted(sums, uniform(SEED) * kept, "right")]

    # Top-p alone rejects a token if the likelier ones have enough weight, and then draws among those.
    enough = top_p * weights.sum()
    for tries in range(99):
        token = np.searchsorted(weights.cumsum(), uniform(SEED ^ mix(tries)) * weights.sum(), "right")
        weights = weights * (logits > logits[token])
        if top_p >= 1 or weights.sum() < enough:
            return token
    raise AssertionError("every token was rejected")


def sample(device, temperature, top_k=0, top_p=1.0, vocab=151936):
    """Returns the instructions that it took."""
    logits = device.floats(vocab) * 3
    row = np.frombuffer(pack(U64(SEED), 0, POSITION, top_k, temperature, top_p, 0), np.uint8)
    out = device.output(2, np.uint32)
    arguments = [device.input(logits), vocab, device.input(row), out]
    instructions = device.launch(sources.ops(), "sample", 1, arguments, SAMPLE_THREADS)

    token = expected_token(logits, temperature, top_k, top_p)
    assert out[0] == token
    np.testing.assert_allclose(out[1:].view(np.float32), log_softmax(logits)[token], atol=4e-5)
    return instructions


def mask_words(bits):
    return np.packbits(np.r_[bits, np.zeros(-len(bits) % 32, bool)], bitorder="little").view(np.uint32)


def edit_row(settings, lists):
    """The struct EditRow of logits.cu, with its lists after it."""
    starts = len(settings) + 2 * len(lists) + np.cumsum([0] + [len(words) for words in lists])
    places = [number for start, words in zip(starts, lists) for number in (start, len(words))]
    return np.concatenate([np.frombuffer(pack(*settings, *places), np.uint32), *lists])


def edit_and_score(device, vocab=50257, top=20, pending=77, sampled=123):
    before = device.floats(vocab) * 3
    allowed, seen = device.random.random(vocab) < 0.7, device.random.random(vocab) < 0.1
    allowed[pending] = True
    banned, biased, counted, ends = [5, 9], [9, 11, 700], [11, pending, 13], [2]
    repetition, frequency, presence, min_p_offset, bias, count = 1.25, 0.5, 0.25, -15.0, 2.0, 2

    biases = np.ravel([(token, np.float32(bias).view(np.uint32)) for token in biased])
    counts = np.ravel([(token, count) for token in counted])
    settings = [0, 0, 0, top, repetition, frequency, presence, min_p_offset]
    lists = [mask_words(allowed), banned, biases, mask_words(seen), counts, ends]
    words = device.input(edit_row(settings, lists), np.uint32)
    logits, out = device.inout(before), device.output(3 + 2 * top, np.uint32)
    arguments = [logits, vocab, words, device.input([pending], np.int64), out, len(out)]
    device.launch(sources.ops(), "edit_logits", 1, arguments, SAMPLE_THREADS)
    arguments = [device.input(before), vocab, words, device.ints([sampled, 0]), out, len(out)]
    device.launch(sources.ops(), "top_logprobs", 1, arguments, SAMPLE_THREADS)

    want = np.where(allowed, real(before), -np.inf)
    want[banned + ends] = -np.inf
    want[biased] += bias
    seen[pending] = True
    want = np.where(seen, np.where(want > 0, want / repetition, want * repetition), want)
    want[counted] -= count * frequency + presence
    want[pending] -= frequency
    want[want < want.max() + min_p_offset] = -np.inf
    np.testing.assert_allclose(logits, want, atol=1e-5)

    likeliest = np.argsort(-before)[:top]
    assert out[2] == 1 + (before > before[sampled]).sum()
    np.testing.assert_array_equal(out[3::2], likeliest)
    np.testing.assert_allclose(out[4::2].view(np.float32), log_softmax(before)[likeliest], atol=1e-4)


class Sampling(KernelTest):
    def test_greedy_temperature_and_top_p(self):
        self.check(sample, 0.0)
        self.check(sample, 1.0)
        self.check(sample, 1.0, top_p=0.5)

    def test_top_k_within_the_kept_candidates_and_beyond_them(self):
        self.check(sample, 0.6, top_k=20, top_p=0.95)
        self.check(sample, 3.0, top_k=700, top_p=0.95)

    def test_qwen3s_defaults_take_under_twice_the_instructions_of_greedy_sampling(self):
        with Device(runs_machine_code=True) as device:
            self.assertLess(sample(device, 0.6, top_k=20, top_p=0.95), 2 * sample(device, 0.0))

    def test_logits_processors_and_log_probabilities(self):
        self.check(edit_and_score)
