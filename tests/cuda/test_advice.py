"""What `serve`, `join` and `doctor` tell a GPU's user: a cut context, slow streaming and too few GPUs."""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import tempfile
import unittest
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[2] / folder) for folder in ("deploy", "tests/harness")]

import client
import mock_hub
import null_device
from mock_driver import cluster, deep_model, environment

# --kv-offload needs three layers.
SMALL = null_device.LLAMA_8B | {"num_hidden_layers": 3, "vocab_size": 1024, "eos_token_id": 1023}
LLAMA_70B = null_device.LLAMA_8B | {
    "hidden_size": 8192,
    "intermediate_size": 28672,
    "num_hidden_layers": 80,
    "num_attention_heads": 64,
}
SLOWED = "millrace_node_kv_offload_slowed_tokens_total"


def nvidia_smi(folder: Path, gpus: int, memory_mib: int) -> dict[str, str]:
    """The environment of a machine that shows its GPUs only through `nvidia-smi`, as WSL 2 does."""
    program = folder / "nvidia-smi"
    program.write_text("#!/bin/sh\n" + f"echo {memory_mib}\n" * gpus)
    program.chmod(0o755)
    return {"PATH": f"{folder}:{os.environ['PATH']}"}


class Advice(unittest.TestCase):
    def folder(self) -> Path:
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_auto_finds_a_gpu_without_device_files_and_a_cut_context_is_told(self) -> None:
        model = self.folder()
        null_device.sparse_llama(model, SMALL)
        flags = "--coordinators=1 --prefill=0 --decode=1 --device=auto --kv-blocks=64 --max-num-seqs=2 --enforce-eager"
        with null_device.NullCluster() as running:
            env = null_device.environment("L4", running.folder) | nvidia_smi(self.folder(), 1, 23034)
            running.up(model, f"{flags} --max-num-batched-tokens=64", env)
            cut = "the KV pool of decode-1 limits the context to 1024 of 131072 tokens"
            self.assertIn(f"warning: {cut}; add --kv-offload", running.log("millctl"))
            [check] = [check for check in running.query("doctor")["checks"] if check["name"] == "context"]
            self.assertEqual((check["verdict"], check["detail"]), ("warn", cut))

    def test_join_tells_of_its_own_cut_context(self) -> None:
        model = self.folder()
        null_device.sparse_llama(model, SMALL)
        flags = "--device=cuda:0 --max-num-seqs=2 --max-num-batched-tokens=64 --enforce-eager"
        with null_device.NullCluster() as running:
            env = running.admin | null_device.environment("L4", running.folder)
            serve = f"millctl serve {model} --listen=127.0.0.1:0 --http=127.0.0.1:0 --dir={running.folder}/first"
            first = running.spawn("first", f"{serve} {flags} --kv-blocks=128", env)
            first.ready()
            invitation = running.wait("the join command", lambda: re.search("  (millctl join .*)", first.log()))[1]
            second = running.spawn("second", f"{invitation} --dir={running.folder}/second {flags} --kv-blocks=64", env)
            second.ready()
            [warning] = re.findall("warning: .*", second.log())
            self.assertIn("the KV pool limits the context to 1024 of 131072 tokens; --kv-offload", warning)

    def test_a_model_that_needs_several_gpus_is_refused_before_its_download(self) -> None:
        hub = self.enterContext(contextlib.closing(mock_hub.Hub("127.0.0.1", "secret")))
        hub.repositories["org/large"] = {"config.json": json.dumps(LLAMA_70B).encode(), "model.safetensors": b"none"}

        def serve(flags: str) -> str:
            with null_device.NullCluster() as running:
                env = {"HF_ENDPOINT": hub.url, "HF_TOKEN": hub.token, "HF_HUB_CACHE": str(running.folder / "hub")}
                env |= running.admin | nvidia_smi(running.folder, 8, 81559)
                process = running.spawn("millctl", f"millctl serve org/large --http=127.0.0.1:0 {flags}", env)
                self.assertNotEqual(process.exit_code(), 0)
                return process.log()

        self.assertIn("need 131.4 GiB on a GPU that has 79.6 GiB; split it with --tensor-parallel-size 4", serve(""))
        self.assertEqual(hub.downloads, ["config.json"])
        # This start gets as far as the weights, which are no safetensors.
        self.assertNotIn("split it", serve("--device=cuda:0 --decode=1 --tensor-parallel-size=4"))
        self.assertIn("model.safetensors", hub.downloads)

    def test_doctor_warns_of_streaming_that_slows_a_neighbour_without_an_slo(self) -> None:
        with cluster(deep_model("tiny-llama-gqa-tied", 16, str(self.folder()))) as running:
            flags = "--threads=1 --kv-blocks=8 --kv-host-size=8MiB --kv-offload --skip-fast-path-check"
            # The node measures at least 2 ms for a block, and streams over 10 blocks of the long sequence.
            env = environment() | {"MOCK_DRIVER_UPLOAD_US": "1000"}
            running.start_node("decode-1", [*running.common, *flags.split(), "--speculative-tokens=0"], env)
            running.wait_until_ready()

            def warnings() -> list[str]:
                return [check["detail"] for check in running.query("doctor")["checks"] if "slows" in check["detail"]]

            body = {**client.GREEDY, "prompt": [5] * 320, "max_tokens": 150}
            client.complete(running.url, body["prompt"], 4)
            self.assertEqual((warnings(), running.metric("decode", SLOWED)), ([], 0))
            with contextlib.closing(client.events(f"{running.url}/v1/completions", body)) as events:
                next(events)
                client.complete(running.url, [7, 8, 9], 6)
            [warning] = running.wait("a warning", warnings)
            self.assertRegex(warning, r"--kv-offload slows other sequences: their tokens waited up to \d+ ms")
            self.assertGreater(running.metric("decode", SLOWED), 0)
