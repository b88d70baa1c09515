"""Where a GPU node runs on two sockets, and its pools on a GPU that shares the host's memory."""

import re
import tempfile
import unittest
from pathlib import Path

import null_device

# isort: split
from topology import TWO_SOCKETS, A, B, PresentedCluster, children, masks, one_thread_on


class Placement(unittest.TestCase):
    def start(self, flags, gpu_nodes=(), **variables):
        model = Path(self.enterContext(tempfile.TemporaryDirectory()))
        small = {"num_hidden_layers": 1, "vocab_size": 1024, "eos_token_id": 1023}
        null_device.sparse_llama(model, null_device.LLAMA_8B | small)

        running = self.enterContext(PresentedCluster())
        running.present(TWO_SOCKETS, 1 << 20, gpu_nodes)
        common = [f"--model={model}", "--model-name=model"]
        running.start_coordinators(1, common)
        env = null_device.environment("L4", running.folder) | variables
        node = running.start_node("decode-1", [*common, "--enforce-eager", *flags.split()], env)
        running.wait_until_ready()
        return node

    def test_each_rank_runs_beside_its_gpu(self):
        node = self.start("--device=cuda:1 --tensor-parallel-size=2 --kv-blocks=64", gpu_nodes=[0, 1, 0])
        self.assertIn(f"{one_thread_on(B, 1)}, {one_thread_on(A, 0)}", node.log())
        self.assertEqual([masks(pid) for pid in (node.pid, *children(node.pid))], [{(B,)}, {(A,)}])

    def test_both_pools_of_an_integrated_gpu_fit_where_one_did(self):
        def pools(flags="", **variables):
            node = self.start(f"--device=cuda:0 {flags}", NULL_DEVICE_MEMORY_MIB="8192", **variables)
            return list(map(int, re.search(r"device_blocks=(\d+) host_blocks=(\d+)", node.log()).groups()))

        alone, _ = pools("--kv-host-size=8GiB")
        self.assertEqual(pools(NULL_DEVICE_INTEGRATED="1"), [alone // 2] * 2)
