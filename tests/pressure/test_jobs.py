"""Jobs and conversations on three gateways behind the proxy, through kills, a full disk and revoked keys."""

import json
import re
import tarfile
import time
from collections import Counter

from common import ClusterTest, client, pressure

# isort: split
from batch_api import BatchApi, lines_of
from cluster import DATA

LINES = 400
# The node answers 50 lines a second, and caches 8,192 tokens.
NODE = "--checksum-engine=300 --speculative-tokens=0 --kv-blocks=512 --max-num-seqs=4"
GATEWAYS = [f"coordinator-{number}" for number in (1, 2, 3)]
# The default tenant of the cluster that wrote stored/items-1.tar.gz, and when it did.
FIXTURE_OWNER, FIXTURE_S = 0xBDD11E597EA83CC4, 1799571503


def chats(count):
    return [pressure.chat(seed, 40, 8, temperature=0) for seed in range(count)]


def unpack_items(folder):
    """Puts the fixture into a cluster's folder of a store, as if that cluster had just written it."""

    def adapt(text):
        text = re.sub(r"(?<=[.:])\d{10}(?=[.,])", lambda found: str(int(found[0]) + int(time.time()) - FIXTURE_S), text)
        return text.replace(f"{FIXTURE_OWNER:x}", folder.name).replace(str(FIXTURE_OWNER), str(int(folder.name, 16)))

    with tarfile.open(DATA / "stored/items-1.tar.gz") as archive:
        # The claims come last, since a gateway removes one whose job is missing.
        for member in sorted(archive, key=lambda member: member.name.startswith("active")):
            path, content = folder / adapt(member.name), archive.extractfile(member).read()
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(adapt(content.decode()).encode() if path.name == "meta" else content)


class Jobs(ClusterTest):
    def setUp(self):
        super().setUp()
        self.store = self.cluster.folder / "store"
        self.is_full, env = pressure.full_disk(self.cluster.folder, self.store)
        served = f"--model={self.model} --served-model-name=model"
        self.gateways = self.cluster.start_coordinators(3, f"{served} --response-store={self.store}", env)
        self.cluster.start_node("decode-1", f"{served} {NODE}")
        self.cluster.start_proxy()
        self.cluster.wait_until_ready()
        self.api = BatchApi(self.cluster.url)

    def until_completed(self, batch, lines):
        self.cluster.wait(f"{lines} lines", lambda: self.api.completed(batch) >= lines)

    def assert_one_result_each(self, batch, lines):
        ended = self.cluster.wait("the batch's end", lambda: self.api.ended(batch))
        self.assertEqual(ended["request_counts"], {"total": lines, "completed": lines, "failed": 0})
        rows = self.api.rows(ended["output_file_id"])
        self.assertEqual(sorted(int(row["custom_id"]) for row in rows), list(range(lines)))

    def test_other_gateways_finish_the_jobs_of_a_killed_one(self):
        first = BatchApi(self.gateways[0])
        batch = first.create(lines_of(chats(LINES)))
        self.until_completed(batch, 50)
        asked = {"input": "Hi", "max_output_tokens": 1000, "ignore_eos": True, "temperature": 0}
        events = client.events(f"{first.server}/v1/responses", {**asked, "background": True})
        seen = [next(events) for _ in range(10)]
        self.cluster.stop(GATEWAYS[0])
        events.close()

        self.api = BatchApi(self.gateways[1])
        finished = self.api.completed(batch)
        self.assert_one_result_each(batch, LINES)
        resumed = f"{self.api.server}/v1/responses/{seen[0]['response']['id']}?stream=true&starting_after=9"
        seen += [json.loads(line[5:]) for line in client.fetch(resumed)[1].splitlines() if line.startswith("data: {")]
        self.assertEqual([event["sequence_number"] for event in seen], list(range(len(seen))))
        text = "".join(event["delta"] for event in seen if event["type"].endswith("text.delta"))
        self.assertEqual(text, self.api.ask("responses", asked)["output"][0]["content"][0]["text"])

        # The survivors have also served the two responses.
        self.assertLessEqual(self.cluster.metric("coordinator", "millrace_requests_total"), LINES - finished + 2)

    def test_a_job_and_a_conversation_outlast_a_full_disk_and_a_restart_of_everything(self):
        conversation = self.api.ask("conversations", {"items": [{"role": "user", "content": "Hi"}]})["id"]
        batch = self.api.create(lines_of(chats(LINES)))
        self.until_completed(batch, 50)
        self.is_full.touch()
        with self.assertRaisesRegex(client.ApiError, "503"):
            self.api.upload(b"{}")
        served = self.cluster.metric("coordinator", "millrace_requests_total")
        self.cluster.wait(
            "more lines", lambda: self.cluster.metric("coordinator", "millrace_requests_total") > served + 50
        )
        self.assertLess(self.api.completed(batch), served + 50)
        self.is_full.unlink()
        self.until_completed(batch, served + 50)

        for name in [*GATEWAYS, "decode-1"]:
            self.cluster.stop(name)
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()
        self.assert_one_result_each(batch, LINES)
        self.assertEqual(len(self.api.ask(f"conversations/{conversation}/items")["data"]), 1)

    def test_items_are_private_and_a_revoked_key_stops_its_job(self):
        keys = [self.cluster.query(f"tenants create {name}")["key"] for name in ("acme", "other")]
        second_key = self.cluster.query("tenants rotate-key acme --keep")["key"]
        self.cluster.wait(
            "the key", lambda: all(self.status(url, "models", second_key) == 200 for url in self.gateways)
        )
        self.api = BatchApi(self.cluster.url, client.bearer(keys[0]))
        batch = self.api.create(lines_of(chats(10 * LINES)))
        file = self.api.ask(f"batches/{batch}")["input_file_id"]
        conversation = self.api.ask("conversations", {})["id"]
        for path in f"batches/{batch}", f"files/{file}/content", f"conversations/{conversation}":
            self.assertEqual([self.status(self.cluster.url, path, key) for key in keys], [200, 404])
        self.assertEqual(BatchApi(self.cluster.url, client.bearer(keys[1])).ask("batches")["data"], [])

        self.until_completed(batch, 10)
        (listed,) = self.cluster.query("batches list")["batches"]
        self.assertEqual((listed["id"], listed["tenant"], listed["total"]), (batch, "acme", 10 * LINES))
        self.cluster.millctl(f"tenants revoke-key acme {keys[0]}")
        self.api = BatchApi(self.cluster.url, client.bearer(second_key))
        ended = self.cluster.wait("the batch's end", lambda: self.api.ended(batch))
        self.assertEqual(ended["status"], "failed")
        codes = Counter(row["error"]["code"] for row in self.api.rows(ended["error_file_id"]))
        self.assertEqual(codes, {"invalid_api_key": 10 * LINES - len(self.api.rows(ended["output_file_id"]))})

    def test_a_prefix_that_is_spread_over_the_file_is_computed_once(self):
        documents = [pressure.prompt(seed, 1500) for seed in range(10)]
        bodies = [
            {"messages": [{"role": "user", "content": f"{document} {question}"}], "max_tokens": 1}
            for question in range(8)
            for document in documents
        ]
        batch = self.api.create(lines_of(bodies))
        usage = self.cluster.wait("the batch's end", lambda: self.api.ended(batch))["usage"]
        computed = usage["input_tokens"] - usage["input_tokens_details"]["cached_tokens"]
        self.assertLess(computed / 1500, 1.5 * len(documents))

    def test_items_of_format_1_open_and_their_jobs_go_on(self):
        self.api.ask("conversations", {})
        (folder,) = (self.store / "v1").iterdir()
        unpack_items(folder)
        items = self.api.ask("conversations/conv_b59f79298de1555c1d1ba039981ca019/items?order=asc")["data"]
        self.assertEqual([item["content"][0]["text"] for item in items], ["Hi", "Again", "cngcciso"])
        self.assertEqual(len(self.api.rows("file-7b008081b95cb7accc11af68c6f35164")), 20)

        self.assert_one_result_each("batch_62c284aa637634c43ed3ebac3da35140", 20)
        path = "responses/resp_04324876ff779e70a8173f2471d717cd"
        usage = self.cluster.wait("the response", lambda: self.api.ask(path)["usage"])
        self.assertEqual(usage["output_tokens"], 200)
        self.assertEqual(self.cluster.metric("coordinator", "millrace_requests_total"), 20 - 6 + 1)

    def status(self, server, path, key):
        return client.fetch(f"{server}/v1/{path}", None, client.bearer(key))[0]
