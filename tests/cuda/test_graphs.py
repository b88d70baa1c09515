"""What a decode step asks of the host with CUDA graphs and without, counted on the null device."""

from __future__ import annotations

import ctypes
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import counts
from null_device import CUDA, cluster, driver, environment

ROOT = Path(__file__).resolve().parents[2]
DATA = ROOT / "tests/data"
# Sinks with experts, both kinds of recurrent layer, and a soft cap. test_families.py bounds all families.
MODELS = ["gpt-oss", "qwen3-5", "nemotron-h", "gemma2", "glm-moe-dsa", "deepseek-v4"]
LLAMA = DATA / "tiny-llama-heads-128"
FLAGS = "--kv-blocks=512 --max-num-seqs=96"
HOST_CALLS = [["upload"], ["graph"], ["launch", "sample"], ["launch", "spill"], ["wait"], ["download"], ["wait"]]


def host_calls(step: counts.Counts) -> list[list[str]]:
    """A pool whose slots differ from the host's spills with `spill_runs`."""
    calls = [call for call in step.calls if call[0] not in counts.NOT_CALLS]
    return [[call[0], call[1].removesuffix("_runs")] if call[0] == "launch" else call[:1] for call in calls]


class Decode(unittest.TestCase):
    def test_a_step_is_seven_host_calls_on_our_own_stream_and_prompts_run_eagerly(self) -> None:
        with counts.engine("L4", FLAGS) as engine:
            for model in MODELS:
                with self.subTest(model):
                    engine.open(DATA / f"tiny-{model}")
                    steps = [engine.step((batch, 1, 0)) for batch in (1, 2, 5, 65, 96)]
                    for step in steps:
                        self.assertEqual(host_calls(step), HOST_CALLS)
                        self.assertEqual(step.blocking_uploads + step.of("default-stream"), 0)
                    # Small batches multiply experts in another way, and keep the inputs of recurrent layers for drafts.
                    self.assertEqual(steps[-2].launches, steps[-1].launches)
                    self.assertEqual(engine.step((1, 30, 0), (3, 1, 0)).of("graph", "capture", "default-stream"), 0)

    def test_eager_launches_do_not_grow_either(self) -> None:
        with counts.engine("L4", f"{FLAGS} --enforce-eager") as engine:
            for model in MODELS:
                with self.subTest(model):
                    engine.open(DATA / f"tiny-{model}")
                    small, large = engine.decode(33), engine.decode(96)
                    self.assertEqual((small.of("graph"), small.launches), (0, large.launches))

    def test_prompts_share_their_launches_and_uploads(self) -> None:
        with counts.engine("L4", FLAGS) as engine:
            for model in ["llama-heads-128", "qwen3-5", "deepseek-v2"]:
                with self.subTest(model):
                    engine.open(DATA / f"tiny-{model}")
                    # Their contexts together are within the model's.
                    few, many = (engine.step((2, 1, 9), (prompts, 24 // prompts, 4)) for prompts in (2, 4))
                    self.assertEqual((few.launches, few.blocking_uploads), (many.launches, many.blocking_uploads))
                    self.assertTrue(any("flash" in call[-1] for call in many.calls))

    def test_after_a_failed_capture_steps_launch_their_kernels(self) -> None:
        with mock.patch.dict(os.environ, NULL_DEVICE_BREAKS_CAPTURES="0,0"), counts.engine("H100") as engine:
            engine.open(LLAMA)
            step = engine.decode(5)
            self.assertEqual((step.of("graph", "capture"), step.blocking_uploads), (0, 0))
            attentions = sum(call[0] == "launch" and "FlashAttnFwdSm90" in call[1] for call in step.calls)
            self.assertEqual((attentions, step.calls.count(["launch", "spill"])), (2, 1))
            self.assertGreater(engine.step((1, 30, 0)).launches, 0)

    def test_a_capture_that_fails_on_one_of_two_ranks_ends_the_node_and_names_the_flag(self) -> None:
        flags = "--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=64 --max-num-seqs=4 --tensor-parallel-size=2"
        cause = "rank 1: the capture for 2 rows failed.*--enforce-eager"
        broken = mock.patch.dict(os.environ, NULL_DEVICE_BREAKS_CAPTURES="1,1")
        with broken, self.assertRaisesRegex(RuntimeError, cause), cluster("L4", LLAMA, flags):
            pass

    def sparse_model(self) -> Path:
        """A model that has a graph for each range of context lengths."""
        model = Path(self.enterContext(tempfile.TemporaryDirectory()), "model")
        shutil.copytree(DATA / "tiny-deepseek-v32", model)
        config = json.loads((model / "config.json").read_text())
        (model / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 8192}))
        return model

    def test_ranks_capture_and_replay_a_new_size_together_after_the_warm_up(self) -> None:
        """Rank 0 warms up on another thread than it serves on, and that launches the longest context only once."""
        model = self.sparse_model()
        flags = "--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=512 --max-num-seqs=1 --tensor-parallel-size=2"
        # With vLLM's top k, the graphs of the warm-up would serve every context.
        with cluster("L4", model, f"{flags} --speculative-tokens=0 --disable-fast-paths=sparse-top-k") as running:
            before = running.calls()
            self.assertEqual(running.complete([5] * 5000, 5)["completion_tokens"], 5)
            for device, calls in running.calls().items():
                served = [
                    call[0] for call in calls[len(before[device]) :] if call[0] in ("capture", "graph", "refused")
                ]
                self.assertEqual(served, ["capture", "graph", "graph", "graph"])

    def test_rank_0_of_two_makes_the_same_calls_as_a_single_rank(self) -> None:
        flags = "--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=64 --max-num-seqs=1 --tensor-parallel-size=2"
        with cluster("L4", DATA / "tiny-qwen3-5", flags) as running:
            running.complete([5, 6, 7], 4)
            calls = host_calls(counts.Counts(running.calls()[0], 0))
            self.assertEqual(calls[-2 * len(HOST_CALLS) :], 2 * HOST_CALLS)

    def test_doctor_shows_a_capture_that_fails_while_the_node_serves(self) -> None:
        # The warm-up captures a short context. A long one is captured when it first comes.
        model = self.sparse_model()
        flags = "--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=512 --max-num-seqs=1"
        flags += " --speculative-tokens=0 --disable-fast-paths=sparse-top-k"
        with mock.patch.dict(os.environ, NULL_DEVICE_BREAKS_CAPTURES="0,1"), cluster("L4", model, flags) as running:
            self.assertNotIn("`graphs` has failed", running.gpu_check()["detail"])
            self.assertEqual(running.complete([5] * 5000, 5)["completion_tokens"], 5)
            running.wait("the warning", lambda: "`graphs` has failed" in running.gpu_check()["detail"])
            self.assertRegex(running.gpu_warning(), "`graphs` has failed.*the capture for 1 rows")


class Binding(unittest.TestCase):
    def test_the_declarations_of_graph_cpp_are_libtorchs(self) -> None:
        checks = """
            #include <ATen/cuda/CUDAGraph.h>
            static_assert(sizeof(at::cuda::CUDAGraph) <= sizeof(Graph));
            static_assert(alignof(at::cuda::CUDAGraph) <= alignof(Graph));
            static_assert(sizeof(c10::cuda::CUDAStream) == sizeof(Stream) && sizeof(Stream) == 16);
            static_assert(std::is_trivially_copyable_v<c10::cuda::CUDAStream>);
            static_assert(std::is_same_v<c10::MempoolId_t, Pool> && cudaStreamCaptureModeThreadLocal == THREAD_LOCAL);
        """
        includes = [f"-isystem{CUDA / '../include'}", f"-isystem{CUDA / '../../nvidia/cu13/include'}"]
        command = [*shlex.split(os.environ.get("CXX") or "c++"), "-std=c++20", "-fsyntax-only", *includes, "-xc++", "-"]
        subprocess.run(command, input=(ROOT / "crates/c10d/cpp/graph.cpp").read_text() + checks, text=True, check=True)

    def test_the_null_device_refuses_what_a_capture_cannot_hold(self) -> None:
        with tempfile.TemporaryDirectory() as traces:
            command = [sys.executable, "-B", __file__, f"{driver().name}/libcuda.so.1"]
            subprocess.run(command, env=os.environ | environment("H100", Path(traces)), check=True)


def try_captures(library: str) -> None:
    """In a process of its own, because the device keeps its state."""
    cuda, null = ctypes.CDLL(library), ctypes.c_void_p()
    stream, graph, memory = ctypes.c_void_p(), ctypes.c_void_p(), ctypes.create_string_buffer(8)
    cuda.cuStreamCreate(ctypes.byref(stream), 1)
    size, to_device, within_device = ctypes.c_size_t(8), 1, 3
    assert cuda.cudaStreamBeginCapture(null, 1) != 0, "the default stream"
    calls = [
        (True, "cudaMemsetAsync", memory, 0, size, stream),
        (True, "cudaMemcpyAsync", memory, memory, size, within_device, stream),
        (False, "cudaMemsetAsync", memory, 0, size, null),
        (False, "cudaMemcpyAsync", memory, memory, size, to_device, stream),
        (False, "cuMemcpyDtoHAsync_v2", memory, memory, size, stream),
        (False, "cudaStreamSynchronize", stream),
        (False, "cuStreamSynchronize", null),
        (False, "cudaDeviceSynchronize"),
        (False, "cudaEventQuery", null),
        (False, "cudaMalloc", memory, size),
        (False, "cublasCreate_v2", memory),
    ]
    for allowed, name, *arguments in calls:
        assert cuda.cudaStreamBeginCapture(stream, 1) == 0
        results = [getattr(cuda, str(name))(*arguments), cuda.cudaStreamEndCapture(stream, ctypes.byref(graph))]
        assert [result == 0 for result in results] == [allowed, allowed], name


if __name__ == "__main__":
    try_captures(sys.argv[1])
