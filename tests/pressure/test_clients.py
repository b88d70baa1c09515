"""Clients that ask for much at once, pause, or reset the cache: a trainer, a notebook and a benchmark."""

import http.client
import json
import time

from common import ClusterTest, client, pressure, write_model

# isort: split
from cluster import DATA

MOCK = "--checksum-engine 0 --speculative-tokens 0"


class Trainer(ClusterTest):
    def test_a_step_may_have_more_than_1024_choices(self):
        pressure.serve(self.cluster, self.model, MOCK)
        prompts = [[5, 6, number] for number in range(7, 72)]
        answer = client.complete(self.cluster.url, prompts, 2, n=16)
        self.assertEqual([choice["index"] for choice in answer["choices"]], list(range(65 * 16)))
        self.assertEqual(answer["usage"]["completion_tokens"], 65 * 16 * 2)

    def test_a_step_may_have_over_two_million_log_probabilities(self):
        pressure.serve(self.cluster, DATA / "tiny-llama-gqa-tied", "--max-num-seqs 256")
        answer = client.complete(self.cluster.url, [5, 6, 7], 95, n=1024, logprobs=20, return_tokens_as_token_ids=True)
        scored = [len(top) for choice in answer["choices"] for top in choice["logprobs"]["top_logprobs"]]
        self.assertEqual(scored, [20] * 1024 * 95)


class Pause(ClusterTest):
    def generated(self):
        return client.metric(self.cluster.url, "vllm:generation_tokens_total")

    def test_a_client_that_pauses_for_a_minute_keeps_its_answer(self):
        # Only the longest outgrows the sockets' buffers, and then the gateway's first 1,024 events.
        lengths = [1000, 2000, 30_000]
        # The mock engine reads all KV in every step, so a long answer needs a model with little of it.
        model = self.cluster.folder / "narrow"
        write_model(model, context=32_768, layers=1)
        pressure.serve(self.cluster, model, f"{MOCK} --kv-blocks 4096")
        streams = []
        for tokens in lengths:
            connection = http.client.HTTPConnection(self.cluster.url.partition("://")[2], timeout=client.TIMEOUT_S)
            self.addCleanup(connection.close)
            body = {**client.GREEDY, "prompt": [5, 6], "max_tokens": tokens, "stream": True}
            connection.request("POST", "/v1/completions", json.dumps(body))
            streams.append(connection.getresponse())

        # The requests end, and free their node, while nobody reads.
        began = time.monotonic()
        for tokens in range(1000, sum(lengths) + 1, 1000):
            self.cluster.wait(f"{tokens} tokens", lambda tokens=tokens: self.generated() >= tokens)
        self.cluster.wait("no request", lambda: client.metric(self.cluster.url, "millrace_requests_running") == 0)
        time.sleep(max(0, began + 60 - time.monotonic()))
        replies = [pressure.Reply(stream.status, stream.read().decode()) for stream in streams]
        self.assert_served(replies)
        self.assertEqual([len(reply.token_ids()) for reply in replies], lengths)


class Benchmark(ClusterTest):
    def cached_tokens(self, headers=None):
        body = {"prompt": pressure.prompt(0, 100), "max_tokens": 1}
        usage = client.ask(f"{self.cluster.url}/v1/completions", body, headers)["usage"]
        return usage["prompt_tokens_details"]["cached_tokens"]

    def test_a_reset_of_the_prefix_cache_is_off_by_default_and_needs_the_admin_key(self):
        pressure.serve(self.cluster, self.model, MOCK)
        status, text = client.fetch(f"{self.cluster.url}/reset_prefix_cache", b"")
        self.assertEqual((status, "--allow-prefix-cache-reset" in text), (404, True))
        self.cluster.stop("millctl")

        (self.cluster.folder / "admin").write_text("admin-key-0123456789")
        keys = f"--api-key=user-key-0123456789 --admin-key-file={self.cluster.folder}/admin"
        pressure.serve(self.cluster, self.model, f"{MOCK} --allow-prefix-cache-reset {keys}")
        user, admin = client.bearer("user-key-0123456789"), client.bearer("admin-key-0123456789")
        reset = f"{self.cluster.url}/reset_prefix_cache"
        self.assertEqual(self.cached_tokens(user), 0)
        self.assertEqual([client.fetch(reset, b"", headers)[0] for headers in (None, user)], [401, 401])
        self.assertEqual(client.fetch(f"{reset}?reset_running_requests=true", b"", admin)[0], 400)
        self.assertEqual(self.cached_tokens(user), 96)

        self.assertEqual(client.ask(reset, b"", admin), {"success": True})
        self.assertEqual(self.cached_tokens(user), 0)


class Fields(ClusterTest):
    def test_a_flex_tenants_responses_name_their_tier(self):
        pressure.serve(self.cluster, self.model, MOCK)
        chat = {**pressure.chat(0, 10, 2), "service_tier": "default"}
        bodies = {"chat/completions": chat, "responses": {"input": "Hi", "max_output_tokens": 2}}
        for tier, shown in ("flex", ["flex", "flex"]), ("default", [None, "default"]):
            self.cluster.millctl(f"tenants set default --service-tier {tier}")
            answers = [client.ask(f"{self.cluster.url}/v1/{route}", body) for route, body in bodies.items()]
            self.assertEqual([answer.get("service_tier") for answer in answers], shown)
            chunks = client.events(f"{self.cluster.url}/v1/chat/completions", chat)
            self.assertEqual({chunk.get("service_tier") for chunk in chunks}, {shown[0]})

    def test_scores_need_no_model_if_the_first_is_made_for_them(self):
        bodies = {"rerank": {"query": "a", "documents": ["b"]}, "score": {"text_1": "a", "text_2": "b"}}
        firsts = [(DATA / "reranker-qwen3", 200), (DATA / "embedding-qwen3", 200), (self.model, 400)]
        for number, (first, status) in enumerate(firsts):
            if number:
                self.cluster.stop("millctl")
            pressure.serve(self.cluster, first, f"--serve second={DATA}/tiny-llama-mqa")
            found = [client.fetch(f"{self.cluster.url}/v1/{route}", body) for route, body in bodies.items()]
            self.assertEqual([own for own, _ in found], [status, status], found)
