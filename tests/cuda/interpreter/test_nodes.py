"""Unchanged nodes with `--device cuda:0` on the L4 that computes, against transformers' answers for tiny models."""

import collections
import json
import os
import unittest

import build
from dist import WHEEL_GOLDEN
from mock_driver import DATA, Cluster, Process, client, cluster, goldens

TOKENS = 10
# Of a log probability.
TOLERANCES = {"f32": 0.003, "bf16": 0.25}
# Small steps, because the interpreter runs about ten million instructions a second.
FLAGS = ["--device=cuda:0", "--kv-blocks=48", "--max-num-batched-tokens=48", "--max-num-seqs=4", "--threads=1"]
# The startup check takes billions of instructions for each model, so only gpu-check runs it.
FLAGS += ["--startup-timeout=0", "--step-timeout=3600", "--skip-fast-path-check"]
START_MAX_S = 3600
GPU_CHECK_MAX_S = 4 * 3600


class Launches:
    """The log of one process on the device."""

    def __init__(self, path):
        self.path = path

    def counts(self, kind):
        """How often each kernel was launched, or replayed in a graph."""
        lines = [line.split() for line in self.path.read_text().splitlines()]
        return collections.Counter(words[1] for words in lines if words[0] == kind)

    def faults(self):
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        return [line for line in lines if not line.startswith(("launch ", "replay "))]


class Nodes(unittest.TestCase):
    def serve(self, model, dtype, kernels):
        """One node computes the prompts and another decodes. `kernels` are parts of names that must have run."""
        rows = [row for row in goldens(model) if len(row["prompt_ids"]) <= 100][-4:]
        with cluster(model, route="split", dtype=dtype) as running:
            logs = {role: Launches(running.folder / f"{role}-launches") for role in ("prefill", "decode")}
            for role, log in logs.items():
                running.start_node(f"{role}-1", [*running.common, *FLAGS], build.environment(log.path))
            try:
                for node in running.named("prefill", "decode"):
                    node.ready(START_MAX_S)
                running.wait_until_ready()
                self.compare_answers(running.url, rows, TOLERANCES[dtype])
                running.wait("a KV transfer", lambda: running.metric("decode", "millrace_node_kv_received_bytes_total"))
                self.compare_prompt_scores(running.url, rows[-1], TOLERANCES[dtype])
            finally:
                self.assertEqual([fault for log in logs.values() for fault in log.faults()], [])

            self.assertTrue(logs["decode"].counts("replay"), "no decode step replayed a graph")
            ran = [name for log in logs.values() for kind in ("launch", "replay") for name in log.counts(kind)]
            self.assertEqual([part for part in kernels if not any(part in name for name in ran)], [], sorted(set(ran)))

    def compare_answers(self, url, rows, tolerance):
        """A row is compared until a near tie goes the other way, which its log probability must show."""
        answer = client.complete(url, [row["prompt_ids"] for row in rows], TOKENS, logprobs=0)
        equal = 0
        for row, choice in zip(rows, answer["choices"]):
            got = zip(choice["token_ids"], choice["logprobs"]["token_logprobs"])
            for (token, logprob), want, likeliest in zip(got, row["output_ids"], row["top5"]):
                self.assertAlmostEqual(logprob, dict(likeliest)[token], delta=tolerance)
                self.assertAlmostEqual(logprob, likeliest[0][1], delta=2 * tolerance)
                if token != want:
                    break
                equal += 1
        self.assertGreater(equal, TOKENS * len(rows) // 2)

    def compare_prompt_scores(self, url, row, tolerance):
        """With the golden answer as the end of the prompt, every one of its positions can be compared."""
        answer = client.complete(url, row["prompt_ids"] + row["output_ids"], 1, prompt_logprobs=0)
        scores = answer["choices"][0]["prompt_logprobs"][len(row["prompt_ids"]) :]
        self.assertEqual(len(scores), len(row["output_ids"]))
        for score, token, likeliest in zip(scores, row["output_ids"], row["top5"]):
            self.assertAlmostEqual(score[str(token)]["logprob"], dict(likeliest)[token], delta=tolerance)

    def test_a_dense_model_with_flash_attention(self):
        self.serve(DATA / "tiny-llama-heads-128", "bf16", ["flash_fwd", "top_logprobs"])

    def test_a_hybrid_model(self):
        self.serve(DATA / "tiny-qwen3-5", "f32", ["delta_rule", "attend"])

    def test_mla_on_tensor_cores(self):
        self.serve(DATA / "tiny-deepseek-v3", "bf16", ["attend_latent"])

    def test_quantised_experts_with_marlin(self):
        self.serve(DATA / "quantized/mxfp4-gpt-oss", "bf16", ["Marlin"])


class GpuCheck(unittest.TestCase):
    def test_gpu_check_raises_no_false_alarm(self):
        """With one golden model, or with LARGE=1 with all that the wheel has."""
        with Cluster() as running:
            models = running.folder / "models"
            models.mkdir()
            for name in WHEEL_GOLDEN if os.environ.get("LARGE") else WHEEL_GOLDEN[:1]:
                (models / f"tiny-{name}").symlink_to(DATA / f"tiny-{name}")
            log, report = Launches(running.folder / "launches"), running.folder / "report.json"
            words = [running.binaries / "millctl", "gpu-check", "--no-speed", "--models", models, "--report", report]
            check = self.enterContext(Process(words, running.env | build.environment(log.path)))

            code = check.wait(GPU_CHECK_MAX_S)
            self.assertEqual(log.faults(), [])
            self.assertEqual(code, 0, check.log())
            found = json.loads(report.read_text())
            self.assertTrue(found["device"]["gpu"])
            for dtype in ("f32", "bf16"):
                passed = [one for one in found["checks"] if one["check"] == f"fast paths in {dtype}" and one["ok"]]
                self.assertEqual(len(passed), len(list(models.iterdir())), check.log())
