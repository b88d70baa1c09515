"""Slow disks, stalls and stops, on real processes. The simulator's `--operations` has their variants."""

import json
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from common import ClusterTest, client, pressure

MOCK = "--checksum-engine 0"


class Operations(ClusterTest):
    def findings(self):
        checks = json.loads(self.cluster.millctl("doctor -o json", (0, 3, 4)))["checks"]
        return [check for check in checks if check["verdict"] != "ok"]

    def term(self):
        return max(member["term"] for member in self.cluster.query("cluster status")["members"])

    def serve_for(self, seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            seed = int(time.monotonic() * 1000)
            self.assert_served(pressure.burst([self.cluster.url], [pressure.chat(seed, 100, 4)]))
            time.sleep(0.2)

    def start_with_slow_disks(self):
        """Gives the file that sets the delay."""
        setting, env = pressure.slow_syncs(self.cluster.folder)
        served = f"--model={self.model} --served-model-name=model"
        self.cluster.start_coordinators(3, served, env)
        self.cluster.start_node("decode-1", f"{served} {MOCK}")
        self.cluster.start_proxy()
        self.cluster.wait_until_ready()
        return setting

    def test_slow_syncs_refuse_no_request_and_doctor_names_them(self):
        self.start_with_slow_disks().write_text("1200 100")
        self.serve_for(15)
        self.assertIn("log disk", [check["name"] for check in self.findings()])

    def test_one_slow_sync_in_ten_causes_no_election(self):
        setting = self.start_with_slow_disks()
        term = self.term()
        setting.write_text("1500 10")
        self.serve_for(40)
        setting.unlink()
        self.assertEqual(self.term(), term)

    def test_followers_wait_for_the_election_timeout(self):
        self.cluster.start_coordinators(3, f"--model={self.model} --election-timeout=2000")
        leader = self.cluster.wait("a leader", lambda: json.loads(self.status_text() or "{}").get("leader"))
        term = self.term()
        # The default would replace it after 0.64 s at the latest.
        pressure.stall([self.cluster.processes[leader].pid], 1)
        self.assertEqual(self.term(), term)

        self.cluster.stop(leader)
        self.until_metric("millrace_raft_is_leader", 1)

    def status_text(self):
        return self.cluster.millctl("cluster status -o json", (0, 3, 4))

    def test_doctor_names_stalls_and_not_the_network(self):
        pressure.three_gateways(self.cluster, self.model, "decode-1", MOCK)
        stalled = self.cluster.processes["coordinator-2"].pid
        with pressure.repeatedly(lambda: pressure.stall([stalled], 0.6), 0.5):
            self.serve_for(8)
            findings = self.findings()
        self.assertTrue(any("coordinator-2 is short of CPU time" in check["detail"] for check in findings), findings)
        self.assertEqual([check for check in findings if check["name"] == "network"], [])

    def test_learners_serve_without_a_quorum(self):
        served = f"--model={self.model} --served-model-name=model"
        urls = self.cluster.start_coordinators(4, f"{served} --auto-join --voters=3")
        self.cluster.start_node("decode-1", f"{served} {MOCK}")
        self.cluster.wait_until_ready()
        self.cluster.stop("coordinator-1")
        self.cluster.stop("coordinator-2")

        self.until_metric("millrace_raft_has_leader", 0)
        self.cluster.url = urls[3]
        self.serve_for(7)

    def test_sessions_end_at_a_gateway_that_often_stalls(self):
        pressure.serve(self.cluster, self.model, MOCK)
        gateway = self.cluster.query("cluster status")["members"][0]["pid"]

        def sessions():
            return client.metric(self.cluster.url, "millrace_working_set_sessions")

        with pressure.repeatedly(lambda: pressure.stall([gateway], 0.8), 2):
            for seed in range(3):
                chat = pressure.chat(seed, 3000, 4)
                client.ask(f"{self.cluster.url}/v1/chat/completions", chat, {"x-session-id": f"agent-{seed}"})
            self.assertGreater(sessions(), 0)
            self.cluster.wait("the sessions' end", lambda: sessions() == 0)

    def test_serve_finishes_its_queue_before_it_stops(self):
        self.cluster.env["MILLRACE_CHECKSUM_TIMING"] = "llama-8b"
        flags = f"{MOCK} --speculative-tokens 0 --max-num-seqs 4 --shutdown-timeout 60"
        pressure.serve(self.cluster, self.model, flags)
        chats = [pressure.chat(seed, 100, 150) for seed in range(24)]
        with ThreadPoolExecutor(1) as pool:
            replies = pool.submit(pressure.burst, [self.cluster.url], chats)
            self.cluster.wait("a queue", lambda: client.metric(self.cluster.url, "vllm:num_requests_waiting") >= 16)
            self.assertEqual(self.cluster.processes["millctl"].stop(signal.SIGTERM), 0)
            self.assert_served(replies.result())

    def test_serve_writes_its_kv_while_a_stream_still_runs(self):
        self.cluster.env["MILLRACE_CHECKSUM_TIMING"] = "llama-8b"
        disk = self.cluster.folder / "cluster"
        flags = f"{MOCK} --speculative-tokens 0 --kv-disk-size 1GB --kv-write-delay 3600 --shutdown-timeout 600"
        pressure.serve(self.cluster, self.model, flags)
        client.ask(f"{self.cluster.url}/v1/chat/completions", pressure.chat(1, 2000, 1))
        stream = client.events(f"{self.cluster.url}/v1/chat/completions", pressure.chat(2, 20, 30_000))
        next(stream)
        self.assertEqual(list(disk.rglob("*.kv")), [])

        self.cluster.processes["millctl"].send_signal(signal.SIGTERM)
        self.cluster.wait("stored KV", lambda: next(stream) and list(disk.rglob("*.kv")))
        stream.close()

    def test_serve_renews_certificates_that_expire_soon(self):
        pressure.serve(self.cluster, self.model, MOCK)
        certs = self.cluster.folder / "cluster/certs"
        metric = "millrace_certificate_expiry_timestamp_seconds"
        first_expiry = client.metric(self.cluster.url, metric)
        self.assertAlmostEqual(first_expiry, time.time() + 365 * 86400, delta=2 * 86400)

        # `serve` judges by the operator's certificate. Expiry is in whole seconds.
        time.sleep(1)
        admin = certs / "admin/cert.pem"
        sign = f"openssl x509 -in {admin} -key {certs}/admin/cert.key -days 5 -out {admin}.new"
        subprocess.run(sign.split(), check=True)
        admin.with_suffix(".pem.new").replace(admin)
        self.cluster.wait("new certificates", lambda: client.metric(self.cluster.url, metric) > first_expiry)

        # The nodes connect again after such a stall.
        pressure.stall([self.cluster.query("cluster status")["members"][0]["pid"]], 2.5)
        self.serve_for(2)
