"""TRL's GRPO trains SmolLM2 with the manual's script. Run it with the Python that has TRL: `make test-trainer`."""

import json
import statistics
import sys

from common import CHECKOUT, NODE, SMOLLM2, ClusterTest, Process, client, serving, wait_for


class Grpo(ClusterTest):
    def test_the_reward_rises_while_a_node_is_killed(self):
        cluster = self.cluster
        flags = "--route=split --allow-runtime-lora-updating --logprobs-mode=processed_logprobs"
        cluster.start_coordinators(3, f"{serving(SMOLLM2)} {flags}")
        for name in ("prefill-1", "decode-1", "decode-2"):
            cluster.start_node(name, f"{serving(SMOLLM2)} {NODE}")
        cluster.start_proxy()
        cluster.wait_until_ready()

        def busy_node():
            if client.fetch(f"{cluster.url}/v1/models/trl-policy-v4")[0] != 200:
                return None
            return next(
                (name for name in ("decode-1", "decode-2") if cluster.metric(name, "vllm:num_requests_running")), None
            )

        output = cluster.folder / "digits"
        script = [sys.executable, CHECKOUT / "docs/examples/grpo.py"]
        with Process([*script, f"--model={SMOLLM2}", f"--url={cluster.url}", f"--output={output}"]) as trainer:
            cluster.stop(wait_for("a node that decodes the fourth step", busy_node, [trainer], 900))
            self.assertEqual(trainer.wait(900), 0, trainer.tail())

        steps = [
            step for step in json.loads((output / "trainer_state.json").read_text())["log_history"] if "reward" in step
        ]
        rewards = [round(step["reward"], 2) for step in steps]
        ratios = [round(step["sampling/importance_sampling_ratio/mean"], 4) for step in steps]
        print(f"rewards {rewards}\nimportance ratios {ratios}")
        self.assertEqual(len(steps), 12)
        self.assertGreater(statistics.mean(rewards[-3:]), rewards[0] + 0.25)
        self.assertLess(max(abs(ratio - 1) for ratio in ratios), 0.05)
        self.assertGreater(cluster.metric("decode", "millrace_node_kv_received_bytes_total"), 0)

        self.assertNotIn("warning", cluster.millctl(f"lora add digits {output}"))
        self.assertRegex(
            client.complete(cluster.url, "My favourite is", 6, model="digits")["choices"][0]["text"], r"\d\d"
        )
