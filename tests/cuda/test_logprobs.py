"""`--logprobs-mode processed_logprobs` on the mock driver."""

import math
import unittest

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
