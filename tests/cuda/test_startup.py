"""What a GPU node does and says when it starts, on the null device."""

import os
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

import sparse_quantized
from capacity import DEEPSEEK_V3
from null_device import LLAMA_8B, NullCluster, cluster, environment, sparse_llama

FLAGS = "--prefill=0 --decode=1 --device=cuda:0 --max-num-seqs=2 --max-num-batched-tokens=64 --enforce-eager"
SMALL = LLAMA_8B | {"num_hidden_layers": 1, "vocab_size": 1024, "eos_token_id": 1023}


class Startup(unittest.TestCase):
    def folder(self):
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_a_restart_neither_hashes_the_weights_nor_compiles_kernels(self):
        model, cache = self.folder(), self.folder()
        self.enterContext(mock.patch.dict(os.environ, XDG_CACHE_HOME=str(cache)))
        sparse_llama(model, SMALL)
        # A newer file could change again without another timestamp.
        time.sleep(2.1)

        def start():
            with cluster("L4", model, f"{FLAGS} --kv-blocks=64"):
                return {path: path.stat().st_mtime_ns for path in cache.glob("millrace/*/*")}

        first = start()
        self.assertEqual({path.parent.name for path in first}, {"digests", "kernels"})
        # Whatever is computed is written.
        self.assertEqual(start(), first)
        os.utime(model / "model.safetensors")
        time.sleep(2.1)
        self.assertEqual([path.parent.name for path in start().keys() - first.keys()], ["digests"])

    def test_the_startup_check_runs_through_libtorchs_cuda_code(self):
        """All results are zeros, which fails only the sampler. The large steps run on the other paths."""
        model = self.folder()
        sparse_llama(model, SMALL)
        checked = {"MILLRACE_SKIP_FAST_PATH_CHECK": "false", "NULL_DEVICE_DOWNLOADS_ZEROS": "1"}
        flags = "--coordinators=1 --prefill=0 --decode=1 --device=cuda:0 --tensor-parallel-size=2 --max-num-seqs=4"
        with NullCluster() as running:
            running.up(model, f"{flags} --kv-blocks=512", environment("H100", running.folder) | checked)
            [node] = running.query("nodes list")["nodes"]
            [failed] = node["gpu"]["failed_fast_paths"]
            self.assertEqual(failed["name"], "kernels")
            self.assertIn("decode with sampling differs", failed["reason"])
            self.assertIn("paged-flash", node["gpu"]["fast_paths"])
            self.assertEqual(node["warnings"], [])
            self.assertNotIn("could not be checked", (running.folder / "cluster/logs/decode-1.log").read_text())
            calls = running.calls()
            self.assertEqual(sorted(calls), [0, 1])
            self.assertEqual([call for own in calls.values() for call in own if call[0] == "refused"], [])

    def test_doctor_warns_without_vllms_kernels(self):
        model = self.folder()
        sparse_llama(model, SMALL)
        missing = mock.patch.dict(os.environ, MILLRACE_VLLM_KERNELS=str(model / "none"))
        with missing, cluster("L4", model, f"{FLAGS} --kv-blocks=64") as running:
            self.assertRegex(running.gpu_warning(), "vLLM's kernels cannot be used.*paged-flash")

    def test_an_automatic_head_is_left_out_where_it_does_not_fit(self):
        model = self.folder()
        sizes = {"num_hidden_layers": 2, "first_k_dense_replace": 1, "n_routed_experts": 64, "vocab_size": 1024}
        sparse_quantized.deepseek(model, DEEPSEEK_V3 | sizes | {"eos_token_id": 1023}, has_head=True)
        flags = f"{FLAGS} --gpu-memory-utilization=0.2 --kv-host-size=64MiB --max-model-len=4096"
        with cluster("L4", model, flags) as running:
            self.assertEqual(running.complete([5, 6, 7], 4)["completion_tokens"], 4)
            self.assertIn("the MTP head would leave too few KV blocks", running.log("millctl") + running.log("decode"))
