"""What metrics and reports say about queues, retries and KV transfers."""

import csv
import json
import signal
import subprocess

from common import ClusterTest, client, pressure

MOCK = "--checksum-engine 0 --speculative-tokens 0"
TIMING = {"MILLRACE_CHECKSUM_TIMING": "llama-8b,device=h100"}


class Reports(ClusterTest):
    def start_split(self, nodes, flags=""):
        served = f"--model={self.model} --served-model-name=model"
        [self.url] = self.cluster.start_coordinators(1, f"{served} --route=split")
        for name in nodes.split():
            self.cluster.start_node(name, f"{served} {MOCK} {flags}", TIMING)
        self.cluster.wait_until_ready()

    def test_the_phases_of_queued_requests_add_up(self):
        self.start_split("decode-1", "--max-num-seqs 2")
        self.assert_served(pressure.burst([self.url], [pressure.chat(seed, 50, 20) for seed in range(40)]))

        def seconds(name):
            return client.metric(self.url, f"vllm:{name}_seconds_sum")

        phases = sum(seconds(f"request_{phase}_time") for phase in ("queue", "prefill", "decode"))
        self.assertAlmostEqual(phases / seconds("e2e_request_latency"), 1, delta=0.05)

    def test_a_retried_prompt_counts_once(self):
        self.start_split("prefill-1 decode-1 decode-2")
        events = client.events(f"{self.url}/v1/completions", {**client.GREEDY, "prompt": [5] * 100, "max_tokens": 5000})
        for _ in range(5):
            next(events)
        [request] = self.cluster.query("requests list")["requests"]
        self.cluster.processes.pop(request["decode"]).close(signal.SIGKILL)

        def has_resumed():
            attempts = self.cluster.query(f"requests show {request['id']}")["requests"][0]["attempts"]
            return len(attempts) > 1 and attempts[-1]["output_tokens"] > 0

        self.cluster.wait("tokens of a second attempt", has_resumed)
        events.close()
        counted = sum(self.cluster.metric(role, "vllm:prompt_tokens_total") for role in ("prefill", "decode"))
        self.assertEqual(counted, 100)

    def test_a_burst_beyond_the_decode_pool_is_prefilled_once(self):
        self.start_split("prefill-1 decode-1", "--kv-blocks 128")
        self.assert_served(pressure.burst([self.url], [pressure.chat(seed, 400, 200) for seed in range(10)]))

        self.assertEqual([request["retries"] for request in self.cluster.query("requests list")["requests"]], [0] * 10)
        self.assertGreater(client.metric(self.url, "millrace_queue_time_seconds_sum"), 1)

    def test_flex_work_has_its_own_series_and_may_buy_no_nodes(self):
        self.start_split("decode-1", "--max-num-seqs 2")
        url = f"{self.url}/v1/completions"
        flex = {**client.GREEDY, "prompt": [5] * 100, "max_tokens": 5000, "service_tier": "flex"}
        streams = [client.events(url, flex) for _ in range(2)]
        for events in streams:
            next(events)

        def recommended():
            return client.metric(self.url, "millrace_pool_recommended_nodes", 'role="decode"')

        self.cluster.wait("a recommendation of more nodes", lambda: recommended() > 1)
        self.cluster.millctl("config set autoscaling.flex=false")
        self.cluster.wait("a recommendation of one node", lambda: recommended() == 1)

        self.assert_served(pressure.burst([self.url], [pressure.chat(1, 50, 4)]))
        first_tokens = "millrace_model_time_to_first_token_seconds_count"
        self.assertEqual(client.metric(self.url, first_tokens, 'service_tier="flex"'), 2)
        self.assertEqual(client.metric(self.url, first_tokens), 3)
        self.cluster.wait("a preemption", lambda: self.cluster.metric("decode", "millrace_node_flex_preemptions_total"))
        for events in streams:
            events.close()

    def test_a_load_report_and_top_have_the_transfers(self):
        self.start_split("prefill-1 decode-1")
        plan, out = self.cluster.folder / "plan", self.cluster.folder / "results"
        for words in (
            f"plan -o {plan} random --requests 10 --rate 5 --prompt 200 --output 16",
            f"run {plan} -o {out} --url {self.url} --allow-lag --quiet",
        ):
            text = subprocess.check_output([self.cluster.binaries / "millload", *words.split()], text=True)
        self.assertRegex(text, r"median of only 10 requests: TTFT \d")

        transfers = json.loads((out / "result.json").read_text())["kv_transfers"]
        self.assertEqual((transfers["requests"], transfers["disaggregated"]), (10, 10))
        self.assertEqual(transfers["bytes"], client.metric(self.url, "millrace_kv_moved_bytes_total"))
        rows = csv.DictReader((out / "requests.csv").read_text().splitlines())
        self.assertEqual(sum(int(row["kv_bytes"]) for row in rows), transfers["bytes"])
        self.assertIn("10 of 10 requests disaggregated", (out / "report.html").read_text())
        self.assertIn("KV transfers 0.0/s, 10 ever", self.cluster.millctl("top --once --interval 0.1"))
        self.assertEqual(self.cluster.millctl("requests list").count(" prefill-1>decode-1\n"), 10)
