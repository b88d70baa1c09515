"""What an operator can learn about an overload afterwards, on three gateways behind the proxy."""

import csv
import io
import json
import sqlite3
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime, timezone

from common import ClusterTest, client, pressure

MOCK = "--checksum-engine=0 --speculative-tokens=0 --kv-blocks=16384"
# A prompt of 4,000 tokens takes about a second.
SLOW = "llama-8b,device=h100,time-scale=10"
CHAT = "/v1/chat/completions"


def now():
    return datetime.now(timezone.utc).isoformat(timespec="milliseconds")


class RequestHistory(ClusterTest):
    def start(self, timing=""):
        self.gateways = pressure.three_gateways(self.cluster, self.model, "decode-1", MOCK, timing)

    def create(self, name, flags=""):
        return client.bearer(self.cluster.query(f"tenants create {name} --allow-unauthenticated {flags}")["key"])

    def listed(self, flags):
        return self.cluster.query(f"requests list --limit 100000 {flags}")

    def history_file(self, number):
        return self.cluster.folder / f"coordinator-{number}/requests/history.sqlite"

    def test_an_overload_is_reported_and_explained_after_a_flood_and_a_restart(self):
        self.start(SLOW)
        acme, bulk = self.create("acme", "--slo ttft=2500ms"), self.create("bulk")
        began = now()

        def ask(seed):
            headers = {**(acme if seed else bulk), "x-request-id": f"order-{seed}"}
            return client.fetch(self.cluster.url + CHAT, pressure.chat(seed, 4000, 4 if seed else 40), headers)

        with ThreadPoolExecutor(13) as pool:
            answers = list(pool.map(ask, range(13)))
        ended = now()
        refused = [seed for seed, (status, _) in enumerate(answers) if status == 429]
        self.assertGreater(len(refused), 5, answers)
        self.assertRegex(answers[refused[0]][1], r"would take [\d.]+ s, and the TTFT SLO is 2\.5")

        flood = [pressure.chat(seed, 1, 1, model="unknown") for seed in range(2200)]
        self.assertEqual({reply.status for reply in pressure.burst(self.gateways[:1], flood)}, {404})
        warning = rf"model: {len(refused)} refused and \d late of 12 requests of acme in 5 min;?\s+bottleneck: prefill"
        self.assertRegex(self.cluster.millctl("doctor", (0, 3)), warning)
        self.assertRegex(self.cluster.millctl("top --once", (0, 3)), warning)
        [usage] = csv.DictReader(io.StringIO(self.cluster.millctl("usage --tenant acme --by tenant -o csv")))
        self.assertEqual((int(usage["requests"]), int(usage["refused"])), (12 - len(refused), len(refused)))

        for number in (1, 2, 3):
            self.cluster.processes[f"coordinator-{number}"].stop()
            self.cluster.stop(f"coordinator-{number}")
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()

        period = self.listed(f"--since {began} --until {ended}")
        self.assertEqual({each["client_request_id"] for each in period["requests"]}, {f"order-{n}" for n in range(13)})
        self.assertEqual((period["gaps"], len(self.listed(f"--since {ended}")["requests"])), ([], 2200))
        self.assertRegex(self.cluster.millctl(f"requests show order-{refused[0]}"), "It was refused: .*TTFT SLO")
        [shared] = self.cluster.query("requests show order-0")["requests"]
        self.assertEqual([(each["node"], each["tenant"]) for each in shared["neighbors"]], [("decode-1", "acme")])

        # A tenant sees neither another's request nor its own neighbors.
        self.assertEqual(client.fetch(f"{self.gateways[1]}/ui/requests/order-0", None, acme)[0], 404)
        self.assertNotIn("acme", client.fetch(f"{self.gateways[1]}/ui/requests/order-0", None, bulk)[1])
        own = client.ask(f"{self.gateways[1]}/ui/period?since_ms=0&until_ms={int(time.time() * 1000)}", None, acme)
        self.assertEqual((len(own["requests"]), sum(bucket["arrivals"] for bucket in own["history"])), (12, 12))

        with closing(sqlite3.connect(f"file:{self.history_file(1)}?mode=ro", uri=True)) as database:
            query = "SELECT count(*) FROM requests WHERE outcome = 'model_not_found'"
            self.assertEqual(database.execute(query).fetchone(), (2200,))
        for file in self.cluster.folder.glob("coordinator-*/requests/*"):
            self.assertNotIn(pressure.prompt(0, 40).encode(), file.read_bytes())

    def test_a_history_that_cannot_be_written_delays_no_request_and_is_a_gap(self):
        self.start()
        body = pressure.chat(1, 10, 1)
        self.cluster.wait("the file", self.history_file(1).exists)
        with closing(sqlite3.connect(self.history_file(1), timeout=60)) as database:
            database.execute("BEGIN IMMEDIATE")
            self.assert_served(pressure.burst(self.gateways[:1], [body] * 20))
            self.cluster.wait("the warning", lambda: "lacks" in self.cluster.millctl("doctor", (0, 3)))

        self.assert_served(pressure.burst(self.gateways[:1], [body]))
        gaps = self.listed("--since 1h")["gaps"]
        self.assertEqual({(gap["gateway"], gap["cause"]) for gap in gaps}, {("coordinator-1", gaps[0]["cause"])})
        self.assertIn("locked", gaps[0]["cause"])

    def test_the_recording_of_an_overload_needs_the_gpus_that_the_load_needs(self):
        self.start("llama-8b,device=h100,time-scale=2")
        self.cluster.millctl("config set slo.ttft_ms=600")
        plan, trace = self.cluster.folder / "plan.jsonl", self.cluster.folder / "trace.jsonl"
        self.millload(f"plan -o {plan} random --requests 120 --rate 16 --arrivals constant --prompt 4000 --output 8")
        words = [self.cluster.binaries / "millctl", "cache", "record", trace, "--duration", "14s"]
        with subprocess.Popen(words, env={**self.cluster.env, **self.cluster.admin}) as recorder:
            self.cluster.wait("the recording", trace.exists)
            time.sleep(1)
            self.millload(f"run {plan} --url {self.cluster.url} -o {self.cluster.folder}/results", check=False)
        self.assertEqual(recorder.returncode, 0)

        rows = [json.loads(line) for line in trace.read_text().splitlines()]
        self.assertEqual((len(rows), {row["cls"] for row in rows}), (120, {"default"}))
        self.assertGreater(sum(row.get("output_estimated", False) for row in rows), 40)
        sized = [self.size(plan, "--slo ttft=600ms"), self.size(trace, "--tenant-slo default:ttft=600ms")]
        self.assertEqual([(each["layouts"][0]["devices"]) for each in sized], [2, 2])
        self.assertEqual(sized[0]["range"], sized[1]["range"])

    def millload(self, words, check=True):
        done = subprocess.run([self.cluster.binaries / "millload", *words.split()], capture_output=True, check=False)
        self.assertTrue(done.returncode == 0 or not check, done.stderr)

    def size(self, file, flags):
        out = self.cluster.folder / "sizing"
        self.millload(f"size {file} -o {out} --modes aggregated --tensor-parallel-size 1 --requests-max 500 {flags}")
        return json.loads((out / "size.json").read_text())
