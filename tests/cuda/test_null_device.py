"""Nodes with several GPUs, through LibTorch's real CUDA and NCCL host code.

No number is computed, so tokens are not checked.
`make test-cuda` runs it. With LARGE=1, Llama 70B has all of its layers.
"""

import itertools
import os
import tempfile
import unittest
from pathlib import Path

from counts import Counts
from null_device import cluster, sparse_llama

DATA = Path(__file__).parent / "../data"
PROMPT = list(range(10, 60))
LLAMA_70B = {
    "model_type": "llama",
    "vocab_size": 128256,
    "hidden_size": 8192,
    "intermediate_size": 28672,
    "num_hidden_layers": 80 if os.environ.get("LARGE") else 2,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "max_position_embeddings": 131072,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500000.0,
    "tie_word_embeddings": False,
    "eos_token_id": 128009,
}


def of_kind(calls, kind):
    """Also those that a graph replays."""
    return [call[1] for call in (call[2:] if call[0] == "replayed" else call for call in calls) if call[:1] == [kind]]


def calls_since(running, before, decoding):
    """Each device's calls, once the `decoding` ones have ended three graphs and all that was received has been sent.

    The null device's collectives do not wait, so a rank may be behind the answer.
    """
    served = {}

    def has_ended():
        served.update({device: calls[len(before[device]) :] for device, calls in running.calls().items()})
        graphs = [sum(call[:1] == ["replayed"] and len(call) == 2 for call in served[device]) for device in decoding]
        unsent = sum(len(of_kind(calls, "receive")) - len(of_kind(calls, "send")) for calls in served.values())
        return min(graphs) >= 3 and not unsent

    running.wait("every rank's third graph", has_ended)
    return served


class SeveralGpus(unittest.TestCase):
    def serve(self, running, devices, decoding):
        """Each device's calls for one request of a prefill step and three decode steps."""
        before = running.calls()
        self.assertEqual(sorted(before), list(range(devices)))
        self.assertEqual(running.complete(PROMPT, 4)["completion_tokens"], 4)
        served = calls_since(running, before, decoding)
        for calls in running.calls().values():
            self.assertEqual(of_kind(calls, "refused") + of_kind(calls, "out-of-memory"), [])
        for calls in served.values():
            self.assertEqual(of_kind(calls, "default-stream"), [])
        # The last device decodes in every cluster here.
        self.assertEqual(len(of_kind(served[devices - 1], "graph")), 3)
        for calls in served.values():
            decodes = itertools.dropwhile(lambda call: call[0] != "graph", calls)
            self.assertEqual(Counts(list(decodes), 0).blocking_uploads, 0)
        return served

    def test_llama_70b_starts_on_four_h100s_and_reaches_nccl(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        weights = sparse_llama(folder, LLAMA_70B)
        flags = "--prefill=0 --decode=1 --device=cuda:0 --tensor-parallel-size=4 --kv-blocks=64 --speculative-tokens=0"
        running = self.enterContext(cluster("H100", folder, flags))
        # A step has one for the embedding and two for each layer. The last layer's are for the last token only.
        each = 1 + 2 * LLAMA_70B["num_hidden_layers"]
        reduced = [8192 * len(PROMPT)] * (each - 2) + [8192] * (2 + 3 * each)
        for calls in self.serve(running, 4, range(4)).values():
            self.assertEqual(list(map(int, of_kind(calls, "all-reduce"))), reduced)
        peaks = {device: max(map(int, of_kind(calls, "used"))) for device, calls in sorted(running.calls().items())}
        print(
            f"weights {weights / 2**30:.1f} GiB; peak GiB by device:",
            *(f"{peak / 2**30:.1f}" for peak in peaks.values()),
        )
        # Rank 0 also has the embedding and the LM head. The allowance is for the context, activations and KV.
        tables, allowance = 2 * 2 * 128256 * 8192, 3 << 29
        for device, peak in peaks.items():
            self.assertLess(peak, (weights - tables) / 4 + tables * (device == 0) + allowance)

    def test_pipeline_stages_send_and_receive_through_nccl(self):
        flags = (
            "--prefill=0 --decode=1 --device=cuda:0 --pipeline-parallel-size=2 --kv-blocks=64 --speculative-tokens=0"
        )
        calls = self.serve(self.enterContext(cluster("L4", DATA / "tiny-llama-heads-128", flags)), 2, [1])
        self.assertEqual(len(of_kind(calls[0], "send")), 4)
        self.assertEqual(of_kind(calls[0], "send"), of_kind(calls[1], "receive"))
        self.assertEqual(of_kind(calls[1], "send"), of_kind(calls[0], "receive"))

    def test_experts_and_a_kv_transfer_between_unlike_sizes(self):
        flags = "--prefill=1 --decode=1 --route=split --device=cuda:0,cuda:1 --tensor-parallel-size=1,2"
        flags += " --enable-expert-parallel"
        running = self.enterContext(
            cluster("H100", DATA / "tiny-qwen3-moe", f"{flags} --kv-blocks=64 --speculative-tokens=0")
        )
        calls = self.serve(running, 3, [1, 2])
        self.assertEqual([bool(of_kind(calls[device], "all-reduce")) for device in range(3)], [False, True, True])
        self.assertEqual(of_kind(calls[1], "all-reduce"), of_kind(calls[2], "all-reduce"))
