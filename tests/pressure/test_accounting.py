"""Usage, single keys, limits for the whole cluster and the audit log, on three gateways behind the proxy."""

import csv
import io
import json
import signal
import struct
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from common import ClusterTest, client, pressure

MOCK = "--checksum-engine=0 --speculative-tokens=0 --kv-blocks=4096"
CHAT = "/v1/chat/completions"
ENGINE_TIME = "x-millrace-engine-us"
SUMS = ("requests", "uncached_tokens", "cached_tokens", "output_tokens", "engine_us")


def sums_of(usage, engine_us):
    cached = usage["prompt_tokens_details"]["cached_tokens"]
    return Counter(dict(zip(SUMS, (1, usage["prompt_tokens"] - cached, cached, usage["completion_tokens"], engine_us))))


def chat(url, key, body):
    """What the client is told that it has used."""
    with client.send_ok(url + CHAT, body, client.bearer(key)) as response:
        if not body.get("stream"):
            return sums_of(json.load(response)["usage"], int(response.headers[ENGINE_TIME]))
        lines = response.read().decode().splitlines()
    events = [json.loads(line[5:]) for line in lines if line.startswith("data: {")]
    (engine_us,) = [event["millrace_engine_us"] for event in events if "millrace_engine_us" in event]
    return sums_of(events[-1]["usage"], engine_us)


class Accounting(ClusterTest):
    def start(self, flags=""):
        nodes = "prefill-1 decode-1"
        self.gateways = pressure.three_gateways(self.cluster, self.model, nodes, f"{MOCK} {flags}", "llama-8b")

    def create(self, name, flags=""):
        return self.cluster.query(f"tenants create {name} {flags}")["key"]

    def usage(self, by, flags=""):
        rows = self.cluster.query(f"usage --by {by} {flags}")["rows"]
        return {row[by]: Counter({name: row[name] for name in SUMS}) for row in rows if row["requests"]}

    def status(self, key, body, url=""):
        return client.fetch((url or self.cluster.url) + CHAT, body, client.bearer(key))[0]

    def test_after_a_restart_of_every_gateway_the_sums_equal_the_clients(self):
        self.start()
        keys = {"acme": self.create("acme"), "beta": self.create("beta")}
        stream = {"stream": True, "stream_options": {"include_usage": True}}
        kinds = [{}, stream, {"n": 3}, {"n": 2, **stream}, {"service_tier": "flex"}]
        calls = [(tenant, pressure.chat(seed % 4, 300, 20, **kinds[seed % 5])) for tenant in keys for seed in range(20)]
        with ThreadPoolExecutor(8) as pool:
            told = list(pool.map(lambda call: chat(self.cluster.url, keys[call[0]], call[1]), calls))
        expected = {"acme": sum(told[:20], Counter()), "beta": sum(told[20:], Counter())}
        self.assertGreater(expected["acme"]["cached_tokens"], 0)
        step_us = 1e6 * sum(
            self.cluster.metric(role, "millrace_node_step_seconds_sum") for role in ("prefill", "decode")
        )
        self.assertAlmostEqual(sum(each["engine_us"] for each in told) / step_us, 1, delta=0.05)

        # All at once, so that some find no quorum for their last report.
        for gateway in self.cluster.named("coordinator"):
            gateway.send_signal(signal.SIGTERM)
        for number in (1, 2, 3):
            self.assertEqual(self.cluster.processes[f"coordinator-{number}"].wait(), 0)
            self.cluster.stop(f"coordinator-{number}")
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()
        self.assertEqual(self.usage("tenant"), expected)
        self.assertEqual(self.usage("tier", "--tenant acme")["flex"]["requests"], 4)

        rows = list(csv.DictReader(io.StringIO(self.cluster.millctl("usage -o csv"))))
        self.assertEqual(sum(int(row["requests"]) for row in rows), 40)
        for gateway in self.gateways:

            def own_rows(gateway=gateway):
                return client.ask(f"{gateway}/v1/usage?by=tenant", headers=client.bearer(keys["beta"]))["rows"]

            self.cluster.wait("its own usage", lambda: [row["requests"] for row in own_rows()] == [20])
            self.assertEqual(own_rows()[0]["tenant"], "beta")
        self.assertEqual(
            client.fetch(f"{self.cluster.url}/v1/usage?tenant=acme", None, client.bearer(keys["beta"]))[0], 400
        )

    def test_a_killed_gateway_has_reported_by_itself_and_stored_kv_counts(self):
        self.start(f"--kv-shared={self.cluster.folder}/shared --kv-shared-size=1MB --kv-write-delay=0")
        key = self.create("acme")
        expected = sum((chat(self.gateways[0], key, pressure.chat(seed, 3000, 4)) for seed in range(20)), Counter())

        def rows():
            return client.ask(f"{self.gateways[1]}/v1/usage?by=tenant", headers=client.bearer(key))["rows"]

        self.cluster.wait(
            "a report", lambda: any(row["requests"] == 20 and row["shared_kv_gib_hours"] for row in rows())
        )
        self.cluster.stop("coordinator-1")
        self.cluster.wait("a leader", lambda: self.cluster.query("cluster status")["quorum"])
        self.assertEqual(self.usage("tenant"), {"acme": expected})

    def test_a_killed_gateway_has_saved_its_usage_and_counts_it_once(self):
        # The kill comes long before the first periodic report.
        self.start()
        key = self.create("acme")
        expected = chat(self.gateways[0], key, pressure.chat(1, 300, 4))
        saved = self.cluster.folder / "coordinator-1/unreported-usage"
        # A save during the request has only some of its engine time.
        sums = struct.pack("<5Q", *(expected[name] for name in SUMS))
        self.cluster.wait("the whole request in the file", lambda: sums in saved.read_bytes())
        content = saved.read_bytes()

        # The second kill is as if it had come between the report and the removal of the file.
        for _ in range(2):
            for number in (1, 2, 3):
                self.cluster.stop(f"coordinator-{number}")
            saved.write_bytes(content)
            self.cluster.restart_stopped()
            self.cluster.wait_until_ready()
            self.cluster.wait("its usage", lambda: self.usage("tenant"))
            self.assertEqual(self.usage("tenant"), {"acme": expected})

    def test_orderly_stops_under_load_bill_nothing_twice(self):
        self.start()
        key = self.create("acme")
        stream = {"stream": True, "stream_options": {"include_usage": True}}
        is_over = threading.Event()

        def user(fields):
            answers = 0
            while not is_over.is_set():
                body = pressure.chat(1, 300, 400, **fields)
                with client.send_ok(self.cluster.url + CHAT, body, client.bearer(key)) as sent:
                    sent.read()
                answers += 1
            return Counter(requests=answers, output_tokens=answers * 400 * fields.get("n", 1))

        with ThreadPoolExecutor(9) as pool:
            users = [pool.submit(user, fields) for fields in [{}, stream, {"n": 2}] * 3]
            try:
                for number in (1, 2, 3):
                    self.assertEqual(self.cluster.processes[f"coordinator-{number}"].stop(), 0)
                    self.cluster.stop(f"coordinator-{number}")
                    self.cluster.restart_stopped()
                    self.cluster.wait_until_ready()
            finally:
                is_over.set()
        told = sum((each.result() for each in users), Counter())
        billed = self.usage("tenant")["acme"]
        self.assertEqual({name: billed[name] for name in told}, told)

    def test_one_key_is_revoked_and_a_fifth_is_refused(self):
        self.start()
        keys = [self.create("acme"), *(self.cluster.query("tenants rotate-key acme --keep")["key"] for _ in range(3))]
        body = pressure.chat(1, 20, 1)
        for _ in ("before the first usage is in the log", "after it"):
            with self.assertRaisesRegex(ChildProcessError, "exit code 6\n.*has 4 API keys already"):
                self.cluster.millctl("tenants rotate-key acme --keep")
            self.assertEqual([self.status(key, body) for key in keys], [200] * 4)
            digests = [key["digest"] for key in self.cluster.query("tenants keys acme")["keys"]]
            self.assertEqual(set(self.usage("key")), set(digests))

        self.cluster.millctl(f"tenants revoke-key acme {digests[1]}")
        self.cluster.millctl(f"tenants revoke-key acme {keys[3]}")
        for gateway in self.gateways:
            self.assertEqual([self.status(key, body, gateway) for key in keys], [200, 401, 200, 401])
        self.cluster.millctl(f"tenants revoke-key acme {digests[1]}", codes=[5])

        self.cluster.millctl(["cache", "pin", "--tenant=acme", f"--prompt=private words {'x' * 40}"])
        lines = [line for line in self.cluster.log("coordinator").splitlines() if "admin change" in line]
        self.assertEqual(len(lines), 1 + 3 + 2 + 3 + 1, lines)
        self.assertTrue(all("admin certificate admin" in line for line in lines), lines)
        self.assertFalse([line for line in lines for secret in (*keys, "private") if secret in line])

    def test_a_limit_on_uncached_tokens_holds_for_the_cluster_and_spares_cached_ones(self):
        self.start()
        key = self.create("acme", "--uncached-tokens-per-minute 3000")
        history = pressure.chat(1, 2000, 1)
        self.assertEqual(self.status(key, history, self.gateways[0]), 200)
        # An answer of one token arrives before the KV index has its prompt, which would then be charged again.
        health = self.cluster.processes["coordinator-1"].url("health")
        self.cluster.wait("the KV index", lambda: client.metric(health, "millrace_index_locations") >= 2000 // 16)
        self.assertEqual([self.status(key, history, self.gateways[0]) for _ in range(10)], [200] * 10)

        # This prompt leaves a debt of several minutes.
        self.assertEqual(self.status(key, pressure.chat(2, 20_000, 1), self.gateways[0]), 200)
        for gateway in self.gateways:
            self.cluster.wait("a refusal", lambda gateway=gateway: self.status(key, history, gateway) == 429)
        with client.send(self.gateways[2] + CHAT, history, client.bearer(key)) as refusal:
            self.assertIn("3000 uncached tokens a minute", refusal.read().decode())
            self.assertGreater(int(refusal.headers["retry-after"]), 60)
