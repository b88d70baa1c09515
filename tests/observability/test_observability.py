"""Traces, metrics, alerts, the dashboard and the live page, against a real collector, Prometheus and Chromium.

`make test-observability` runs it.
"""

import itertools
import json
import re
import secrets
import shutil
import signal
import subprocess
import sys
import unittest
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import yaml
from client import bearer, fetch
from cluster import Process, reserve_port, wait_for
from harness import ADMIN_KEY, MODEL, WAIT_MAX_S, Collector, ObservedCluster, chat_body
from playwright.sync_api import expect, sync_playwright

HERE = Path(__file__).parent
CHART = HERE / "../../deploy/helm/millrace"
SYSTEM = "You answer questions about water mills, in one short sentence and in plain words. " * 3
CALLER_SPAN = "00000000000000ff"


def rendered(*settings):
    """The chart's objects by kind, for the release ns/demo."""
    flags = [f"--set={setting}" for setting in ("image.repository=r", "models.m.huggingFace=a/b", *settings)]
    command = [Path(sys.executable).with_name("helm"), "template", "demo", CHART, "--namespace=ns", *flags]
    objects = {}
    for item in filter(None, yaml.safe_load_all(subprocess.check_output(command))):
        objects.setdefault(item["kind"], []).append(item)
    return objects


def alerts():
    return yaml.safe_load((CHART / "files/alerts.yaml").read_text())["groups"][0]["rules"]


def new_trace(flags="01"):
    trace = secrets.token_hex(16)
    return trace, {"traceparent": f"00-{trace}-{CALLER_SPAN}-{flags}"}


class Chart(unittest.TestCase):
    def test_every_alert_is_tested_and_documented(self):
        subprocess.run(["promtool", "test", "rules", HERE / "alerts.yaml"], check=True, stdout=subprocess.DEVNULL)
        cases = [test["alert_rule_test"][0] for test in yaml.safe_load((HERE / "alerts.yaml").read_text())["tests"]]
        names = {rule["alert"] for rule in alerts()}
        for fires in (True, False):
            self.assertEqual({case["alertname"] for case in cases if ("exp_alerts" in case) == fires}, names)
        manual = (HERE / "../../docs/observability.md").read_text()
        self.assertEqual(set(re.findall(r"^\| `(Millrace\w+)`", manual, re.MULTILINE)), names)

    def test_responses_are_stored_only_where_the_values_say(self):
        def coordinator(*settings):
            sets = [item["spec"]["template"]["spec"] for item in rendered(*settings)["StatefulSet"]]
            [pod] = [pod for pod in sets if pod["containers"][0]["name"] == "coordinator"]
            return pod, [arg for arg in pod["containers"][0]["args"] if arg.startswith("--response")]

        self.assertEqual(coordinator()[1], [])
        pod, args = coordinator("responses.volume.persistentVolumeClaim.claimName=c", "responses.ttl=7d")
        self.assertEqual(args, ["--response-store=/responses", "--response-ttl=7d"])
        self.assertIn({"name": "responses", "persistentVolumeClaim": {"claimName": "c"}}, pod["volumes"])
        pod, args = coordinator("responses.s3.url=s3://b/p", "responses.s3.credentialsSecret=s")
        self.assertEqual(args, ["--response-store=s3://b/p"])
        self.assertIn("AWS_SECRET_ACCESS_KEY", [variable["name"] for variable in pod["containers"][0]["env"]])
        for incomplete in ("responses.s3.url=s3://b", "responses.s3.region=r", "responses.quota=1GiB"):
            self.assertRaises(subprocess.CalledProcessError, rendered, incomplete)

    def test_the_monitor_selects_every_server_and_the_rules_select_its_job(self):
        self.assertNotIn("PodMonitor", rendered())
        on = [f"monitoring.{name}=true" for name in ("podMonitor", "alerts", "dashboard")]
        objects = rendered(*on, "monitoring.otel.OTEL_TRACES_SAMPLER_ARG=1", "api.adminKeySecret=admin")
        monitor = objects["PodMonitor"][0]["spec"]
        [endpoint] = monitor["podMetricsEndpoints"]
        pods = [item["spec"]["template"] for item in objects["Deployment"] + objects["StatefulSet"]]
        self.assertEqual(len(pods), 4)
        for pod in pods:
            container = pod["spec"]["containers"][0]
            self.assertLessEqual(monitor["selector"]["matchLabels"].items(), pod["metadata"]["labels"].items())
            self.assertIn(endpoint["port"], [port["name"] for port in container["ports"]])
            self.assertIn({"name": "OTEL_TRACES_SAMPLER_ARG", "value": "1"}, container["env"])
        self.assertIn({"name": "admin-key", "secret": {"secretName": "admin"}}, pods[-1]["spec"]["volumes"])
        rules = objects["PrometheusRule"][0]["spec"]["groups"][0]["rules"]
        jobs = {job for rule in rules for job in re.findall(r'job="(.*?)"', rule["expr"])}
        self.assertEqual((len(rules), jobs), (len(alerts()), {endpoint["relabelings"][0]["replacement"]}))
        [dashboard] = [item for item in objects["ConfigMap"] if "grafana_dashboard" in item["metadata"]["labels"]]
        self.assertEqual(json.loads(dashboard["data"]["millrace.json"])["title"], "Millrace")


class Running(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.collector = Collector()
        cls.addClassCleanup(cls.collector.close)

        def otel(role):
            grpc = role == "decode"
            return {
                "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{cls.collector.grpc if grpc else cls.collector.http}",
                "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc" if grpc else "http/protobuf",
                "OTEL_BSP_SCHEDULE_DELAY": "50",
                "OTEL_BSP_MAX_QUEUE_SIZE": "128",
                "OTEL_METRIC_EXPORT_INTERVAL": "2000",
            }

        flags = ["--kv-disk={dir}", "--kv-disk-size=256MiB"]
        cls.cluster = cls.enterClassContext(ObservedCluster())
        cls.cluster.start(otel, flags, ["prefill-1", "prefill-2", "decode-1", "decode-2"])

    def setUp(self):
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()

    def load(self, requests, **fields):
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda n: self.cluster.chat(f"{SYSTEM} What is part {n}?", **fields), range(requests)))

    def migrate(self, text, headers=None, role="decode"):
        """Kills the decode node or the gateway of a stream. Gives the response's id and that process."""
        stream = self.cluster.stream(text, headers, max_tokens=120)
        request_id = list(itertools.islice(stream, 5)).pop()["id"]
        running = json.loads(fetch(f"{self.cluster.url}/ui/requests/{request_id}", None, bearer(ADMIN_KEY))[1])
        victim = running["requests"][0][role]
        self.cluster.stop(victim)
        self.assertEqual(list(stream)[-1]["choices"][0]["finish_reason"], "length")
        return request_id, victim

    def test_a_request_that_migrates_is_one_connected_trace(self):
        trace, headers = new_trace()
        request_id, victim = self.migrate("the password is swordfish", headers)
        counts = {"POST": 1, f"chat {MODEL}": 1, "tokenize": 1, "route": 2, "attempt": 2, "queue": 2, "prefill": 2}
        counts.update({"kv.send": 2, "decode": 1})

        def named(name):
            return sorted((s for s in self.collector.trace(trace) if s.name == name), key=lambda s: s.start_ns)

        wait_for("the spans", lambda: all(len(named(name)) == count for name, count in counts.items()))
        spans = {span.id: span for span in self.collector.trace(trace)}
        self.assertEqual({span.name for span in spans.values()} - {"cache.load"}, {*counts, "kv.reserve", "kv.receive"})
        self.assertEqual([(s.name, s.parent) for s in spans.values() if s.parent not in spans], [("POST", CALLER_SPAN)])
        services = {f"millrace-{role}" for role in ("proxy", "coordinator", "prefill", "decode")}
        self.assertEqual({span.service for span in spans.values()}, services)
        [server], [first, second], [decode] = named(f"chat {MODEL}"), named("attempt"), named("decode")
        self.assertEqual((first.failed, first.attributes["millrace.outcome.node"]), (True, victim))
        self.assertEqual((second.failed, server.failed, decode.parent), (False, False, second.id))
        self.assertEqual(server.attributes["gen_ai.response.id"], request_id)
        self.assertEqual(server.attributes["gen_ai.usage.output_tokens"], 120)
        sent, received = named("kv.send")[-1], named("kv.receive")[-1]
        self.assertEqual(sent.attributes["millrace.kv.bytes"], received.attributes["millrace.kv.bytes"])
        self.assertTrue(all(server.start_ns < s.start_ns <= s.end_ns for s in named("prefill") + [decode]))
        self.assertNotIn(b"swordfish", b"".join(self.collector.bodies))
        self.assertRegex(self.cluster.log(server.instance), f'"moved".*"trace_id":"{trace}"')

        record = self.cluster.record(trace)
        self.assertEqual((record["id"], record["outcome"], record["retries"]), (request_id, "ok", 1))
        self.assertEqual(record["kv_bytes"], sum(span.attributes["millrace.kv.bytes"] for span in named("kv.send")))
        shown = self.cluster.millctl(["requests", "show", request_id])
        for words in (f"node_lost ({victim})", "kv.transfer", "KV moved", "routing: ", "|#"):
            self.assertIn(words, shown)
        self.assertIn(request_id[-8:], self.cluster.millctl(["requests", "list", "--troubled"]))
        self.assertEqual(self.cluster.millctl(["requests", "show", request_id[-8:]]), shown)
        self.assertNotIn(request_id[-8:], self.cluster.millctl(["requests", "list", "--slower-than=1000"]))
        self.cluster.millctl(["requests", "show", "0" * 32], [5])
        self.cluster.millctl(["requests", "show", "nonsense"], [5])

    def test_a_stream_that_loses_its_gateway_stays_in_its_trace(self):
        trace, headers = new_trace()
        request_id, victim = self.migrate("fail over", headers, "gateway")

        def servers():
            return {s.name: s for s in self.collector.trace(trace) if s.name in ("POST", f"chat {MODEL}")}

        wait_for("the spans", lambda: len(servers()) == 2)
        proxy, gateway = servers()["POST"], servers()[f"chat {MODEL}"]
        self.assertEqual(
            (gateway.parent, gateway.attributes["millrace.resumed"], proxy.failed), (proxy.id, True, False)
        )
        self.assertEqual(self.cluster.record(request_id)["output_tokens"], 120)
        self.assertIn(f"no answer from {victim}", self.cluster.millctl(["requests", "list"]))

    def test_kv_from_disk_shows_as_a_cache_load(self):
        cluster, (trace, headers) = self.cluster, new_trace()
        text = f"{trace} {SYSTEM * 3}"
        first = cluster.record(cluster.chat(text)["id"])
        # A node writes what it caches before it exits, and comes back with an empty pool.
        nodes = [name for name in cluster.processes if name.startswith(("prefill", "decode"))]
        for name in nodes:
            cluster.processes[name].terminate()
        for name in nodes:
            cluster.processes[name].exit_code()
            cluster.stop(name)
        self.setUp()
        record = cluster.record(cluster.chat(text, headers)["id"])
        loaded = {hit["tier"]: hit["tokens"] for hit in record["attempts"][0]["cached"] if hit["tier"] != "memory"}
        self.assertEqual(sum(loaded.values()), (first["prompt_tokens"] - 1) // 16 * 16, record)
        self.assertIn("queue+cache.load", [phase["name"] for phase in record["phases"]])
        wait_for("the spans", lambda: {"cache.load", "attempt"} <= {span.name for span in self.collector.trace(trace)})
        spans = {span.name: span for span in self.collector.trace(trace)}
        self.assertEqual(spans["cache.load"].parent, spans["attempt"].id)
        for tier, tokens in loaded.items():
            self.assertEqual(spans["attempt"].attributes[f"millrace.cached_tokens.{tier}"], tokens)

    def test_the_callers_sampling_decision_holds_and_a_refusal_is_traced(self):
        (skipped, skip), (refused, keep) = new_trace("00"), new_trace()
        self.cluster.chat("not sampled", skip)
        body = chat_body("refused", temperature="swordfish")
        self.assertEqual(fetch(f"{self.cluster.url}/v1/chat/completions", body, keep)[0], 400)
        wait_for("the refusal", lambda: len(self.collector.trace(refused)) == 2)
        self.assertEqual([span.name for span in self.collector.trace(refused) if span.failed], ["chat"])
        self.assertEqual(self.collector.trace(skipped), [])
        self.assertEqual(self.cluster.record(skipped)["output_tokens"], 8)
        self.assertNotIn(b"swordfish", b"".join(self.collector.bodies))

    def test_every_role_exports_metrics_over_otlp(self):
        self.load(2)
        wanted = {
            ("millrace-coordinator", "gen_ai.server.time_to_first_token"),
            ("millrace-prefill", "millrace_node_kv_sent_bytes"),
            ("millrace-decode", "millrace_node_kv_cache_usage_ratio"),
            ("millrace-proxy", "millrace_proxy_responses"),
        }
        wait_for("the metrics", lambda: wanted <= self.collector.metrics)

    def test_with_a_hung_collector_requests_succeed_and_a_node_can_exit(self):
        rotel = self.collector.rotel
        rotel.send_signal(signal.SIGSTOP)
        self.addCleanup(rotel.send_signal, signal.SIGCONT)
        self.load(24, n=16, max_tokens=1)
        self.assertIn("SpanDroppingStarted", self.cluster.log("coordinator"))
        self.addCleanup(self.cluster.stop, "decode-2")
        self.assertEqual(self.cluster.processes["decode-2"].stop(), 0)

    def test_every_dashboard_query_has_data_and_every_alert_reads_real_series(self):
        cluster, address = self.cluster, f"127.0.0.1:{reserve_port()}"
        targets = [process.url("health").removeprefix("http://") for process in cluster.processes.values()]
        scrape = {"job_name": "millrace", "static_configs": [{"targets": targets}]}
        config = {"global": {"scrape_interval": "500ms"}, "scrape_configs": [scrape]}
        (cluster.folder / "prometheus.yaml").write_text(json.dumps(config))
        flags = [f"--config.file={cluster.folder}/prometheus.yaml", f"--storage.tsdb.path={cluster.folder}/tsdb"]
        self.enterContext(Process(["prometheus", *flags, f"--web.listen-address={address}"]))

        def values(query):
            query = query.replace("$job", "millrace").replace("$__rate_interval", "1m")
            status, body = fetch(f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}")
            self.assertIn(status, (200, 503), f"{query}: {body}")
            results = json.loads(body)["data"]["result"] if status == 200 else []
            return [float(result["value"][1]) for result in results if result["value"][1] != "NaN"]

        panels = json.loads((CHART / "files/dashboard.json").read_text())["panels"]
        empty = {target["expr"] for panel in panels for target in panel.get("targets", [])}
        empty |= {name for rule in alerts() for name in re.findall(r"millrace_\w+", rule["expr"])}
        # These exist only during a fault or with a response store, so their names are checked in the source.
        pattern = r"millrace_(node_(engine|unreached)|model_slo|responses)_\w+"
        absent = {name for name in empty if re.fullmatch(pattern, name)}
        defined = (Path(__file__).parents[2] / "coordinator/src/http/metrics.rs").read_text().replace(".", "_")
        self.assertEqual([name for name in absent if name.removesuffix("_total") not in defined], [])
        empty -= absent
        empty |= {"count(up == 1) == 8", "sum(rate(vllm:prefix_cache_hits_total[1m])) > 0"}

        def all_have_data():
            self.load(3)
            empty.difference_update([query for query in empty if values(query)])
            return not empty

        try:
            wait_for("data", all_have_data)
        finally:
            self.assertEqual(empty, set())

    def test_vllm_metrics_count_each_token_once_and_gateways_show_the_whole_pool(self):
        def total(urls, name):
            text = "".join(fetch(f"{url}/metrics")[1] for url in urls)
            return sum(map(float, re.findall(rf'^vllm:{name}{{.*model_name="{MODEL}".*}} (\S+)$', text, re.MULTILINE)))

        names = ["prompt_tokens_total", "generation_tokens_total", "request_success_total"]
        ports = [[process.url("health") for process in self.cluster.processes.values()], self.cluster.gateways]
        before = [[total(urls, name) for name in names] for urls in ports]
        usage = self.cluster.chat("count me")["usage"]
        for urls, old in zip(ports, before):
            added = [total(urls, name) - value for name, value in zip(names, old)]
            self.assertEqual(added, [usage["prompt_tokens"], 8, 1])
        text = fetch(f"{self.cluster.url}/metrics")[1]
        self.assertRegex(text, 'vllm:cache_config_info{block_size="16",.*num_gpu_blocks="1024"} 1')
        lint = subprocess.run(["promtool", "check", "metrics"], check=False, input=text, capture_output=True, text=True)
        self.assertEqual([line for line in lint.stderr.splitlines() if not line.startswith("vllm:")], [])

    def test_a_tenant_sees_only_its_own_requests_and_only_on_loopback(self):
        url = self.cluster.url
        created = self.cluster.millctl(["tenants", "create", "acme", "--allow-unauthenticated"])
        key = bearer(re.search(r"mlr-[\w-]+", created)[0])
        for gateway in self.cluster.gateways:
            wait_for("the key", lambda gateway=gateway: fetch(f"{gateway}/v1/models", None, key)[0] == 200)
        own, other = self.cluster.chat("mine", key)["id"], self.cluster.chat("not yours")["id"]

        def listed(headers):
            return [request["id"] for request in json.loads(fetch(f"{url}/ui/state", None, headers)[1])["requests"]]

        self.assertEqual(listed(key), [own])
        self.assertIsNone(json.loads(fetch(f"{url}/ui/state", None, key)[1])["sessions"])
        self.assertEqual([fetch(f"{url}/ui/requests/{one}", None, key)[0] for one in (own, other)], [200, 404])
        history = json.loads(fetch(f"{url}/ui/history", None, key)[1])["history"]
        self.assertEqual(sum(bucket["requests"] for bucket in history), 1)
        remote = {"x-forwarded-for": "192.0.2.1"}
        self.assertLessEqual({own, other}, set(listed({**bearer(ADMIN_KEY), **remote})))
        for headers in ({}, remote, {**key, **remote}, bearer("mlr-wrong")):
            for path in ("ui", "ui/state", "ui/history", f"ui/requests/{own}"):
                self.assertEqual(fetch(f"{url}/{path}", None, headers)[0], 401, (headers, path))
        self.assertEqual(fetch(f"{url}/ui/state", None, {**key, "host": "mill.example"})[0], 403)
        self.assertEqual(fetch(f"{url}/ui/state", {}, bearer(ADMIN_KEY))[0], 405)

    def test_a_browser_chats_opens_a_waterfall_and_sees_a_killed_node_go(self):
        expect.set_options(timeout=WAIT_MAX_S * 1000)
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
            page, errors = browser.new_page(viewport={"width": 1400, "height": 900}), []
            page.on("pageerror", lambda error: errors.append(error))
            page.goto(f"{self.cluster.url}/ui")
            page.get_by_label("Admin key").fill(ADMIN_KEY)
            page.get_by_role("button", name="Use in this tab").click()
            expect(page.locator(".node[data-state=up]")).to_have_count(4)
            expect(page.locator(".node .tier")).to_have_count(4)
            expect(page.locator(".member.leader")).to_have_count(1)
            expect(page.locator("#sessions")).to_contain_text("% of the limit")
            self.load(9, max_tokens=24)

            # A sampled answer can fill the context, which takes minutes on a busy machine.
            def shorten(route):
                route.continue_(post_data={**route.request.post_data_json, "max_tokens": 24})

            page.route("**/v1/chat/completions", shorten)
            text = "<img src=x onerror=alert(1)> <b>hi"
            page.get_by_label("Message").fill(text)
            page.get_by_role("button", name="Send").click()
            expect(page.locator(".went")).to_contain_text(re.compile(r"prefill-\d → decode-\d .* TTFT \d"))
            expect(page.locator(".message.user")).to_have_text(text)
            expect(page.locator(".message.assistant")).not_to_be_empty()
            expect(page.locator("#messages img, #messages b")).to_have_count(0)
            expect(page.locator("#requests .model").first).to_have_text(MODEL)
            with closing(self.cluster.stream("count on", max_tokens=2000)) as stream:
                next(stream)
                expect(page.locator("#load")).to_have_text("1 running · 0 waiting")
            expect(page.locator("#load")).to_have_text("0 running · 0 waiting")
            page.locator(".went").click()
            phases = ["read", "tokenize", "route", "queue", "prefill", "kv.transfer", "decode"]
            expect(page.locator("#waterfall .phase")).to_contain_text(phases)
            self.load(6, max_tokens=12)
            page.get_by_role("button", name="New chat").click()
            expect(page.locator(".message")).to_have_count(0)
            expect(page.locator("#flows path")).not_to_have_count(0)

            request_id, victim = self.migrate("tell me a long story")
            expect(page.locator(f".node[data-node={victim}]:not(.down)")).to_have_count(0)
            page.locator(f"tr[data-id={request_id}]").click()
            expect(page.locator("#waterfall .attempt")).to_contain_text([f"node_lost ({victim})", ": ok"])
            expect(page.locator("#notice")).to_contain_text(f"1 node down: {victim}")
            page.reload()
            expect(page.locator("#figures path.p50").first).to_have_attribute("d", re.compile(r"^M\d"))
            self.assertEqual(errors, [])
