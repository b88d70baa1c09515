"""Log probabilities: `--logprobs-mode` on the mock driver, and what scoring a prompt costs on the null device."""

import math
import tempfile
import unittest
from pathlib import Path

import null_device
from mock_driver import DATA, MockCluster, client


class Processed(unittest.TestCase):
    def test_the_scores_are_those_of_the_filtered_distribution_and_the_tokens_stay(self):
        with MockCluster() as running:
            running.common = [f"--model={DATA}/tiny-llama-gqa-tied", "--model-name=model", "--dtype=f32"]
            running.start_coordinators(1, [*running.common, "--logprobs-mode=processed_logprobs"])
            running.start("decode", "--kv-blocks 64")
            running.wait_until_ready()
            fields = {"temperature": 1.7, "top_k": 3, "seed": 1, "frequency_penalty": 0.5}
            plain = client.complete(running.url, [5, 6, 7], 12, **fields)["choices"][0]
            fields.update(logprobs=5, return_tokens_as_token_ids=True)
            scored = client.complete(running.url, [5, 6, 7], 12, **fields)["choices"][0]

        self.assertEqual(scored["token_ids"], plain["token_ids"])
        self.assertEqual([len(scores) for scores in scored["logprobs"]["top_logprobs"]], [3] * 12)
        for scores in scored["logprobs"]["top_logprobs"]:
            self.assertAlmostEqual(sum(map(math.exp, scores.values())), 1, places=4)


class Prompts(unittest.TestCase):
    def test_a_prompt_is_scored_in_one_pass_and_its_logits_stay_on_the_device(self):
        layers, tokens, vocabulary = 2, 1000, 4096
        model = Path(self.enterContext(tempfile.TemporaryDirectory()))
        small = {"num_hidden_layers": layers, "vocab_size": vocabulary, "eos_token_id": 1}
        null_device.sparse_llama(model, null_device.LLAMA_8B | small)
        with null_device.cluster("L4", model, "--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=256") as running:
            before = len(running.calls()[0])
            running.complete([7] * tokens, 1, prompt_logprobs=1)
            calls = running.calls()[0][before:]

        # The last token samples, and is a row of the step's main pass, which may be a graph.
        self.assertIn(calls.count(["launch", "split"]), [layers, 2 * layers])
        self.assertEqual(calls.count(["launch", "top_logprobs"]), math.ceil((tokens - 1) / 64))
        downloaded = sum(int(call[1]) for call in calls if call[0] == "download")
        self.assertLess(downloaded, tokens * (4 * null_device.LLAMA_8B["hidden_size"] + 100))
