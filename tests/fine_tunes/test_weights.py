"""The Raft log decides which weights serve."""

import contextlib
import itertools
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from common import DATA, NODE, ClusterTest, client, pressure, reserve_port, serving, update_json


class WeightsTest(ClusterTest):
    def start(self, coordinators, old, new="", flags="", has_weights=False):
        files = self.copy("coordinators")
        if not has_weights:
            (files / "model.safetensors").unlink()
        self.gateways = self.cluster.start_coordinators(coordinators, f"{serving(files)} {flags}")
        self.cluster.start_proxy()
        self.add_nodes(old, self.base, "old")
        self.old = self.tokens()
        if new:
            self.add_nodes(new, self.tuned)

    def add_nodes(self, names, model, rollout="new"):
        for name in names.split():
            self.cluster.start_node(name, f"{serving(model)} {NODE} --rollout={rollout}")
        self.await_nodes()

    def await_nodes(self):
        """A node that stands by may not be ready."""
        for gateway in self.cluster.named("coordinator", "proxy"):
            self.cluster.wait("/readyz", lambda gateway=gateway: self.is_ready(gateway))
        linked = len(self.cluster.named("coordinator")) * len(self.cluster.named("prefill", "decode"))
        self.cluster.wait("usable nodes", lambda: self.cluster.metric("coordinator", "millrace_node_usable") == linked)

    def is_ready(self, process):
        return client.fetch(f"{process.url('health')}/readyz")[0] == 200

    def weights(self, state):
        loaded = self.cluster.query("cluster status")["models"][0]["loaded_weights"]
        return next((weights for weights in loaded if weights["state"] == state), {"cause": None})

    def terminate(self, name):
        self.cluster.processes[name].stop()
        self.cluster.stop(name)

    def restart(self):
        self.cluster.restart_stopped()
        self.await_nodes()

    def order_rollout(self, number):
        """Restarts a coordinator with another `--rollout`, as a Helm upgrade does."""
        self.terminate(f"coordinator-{number}")
        self.cluster.env["MILLRACE_ROLLOUT"] = "new"
        self.cluster.restart_stopped()

    def assert_refused(self):
        def is_refused(url):
            status, text = client.fetch(f"{url}/v1/completions", {"prompt": [5], "max_tokens": 1})
            self.assertNotEqual(status, 200)
            return status == 503 and "millctl model switch" in text

        self.cluster.wait("a refusal", lambda: all(map(is_refused, self.gateways)))

    @contextlib.contextmanager
    def load(self, users, tokens=8):
        """Gives the list of answers: when each was sent, when it ended, and its tokens."""
        answers = []
        is_over = threading.Event()

        def ask():
            while not is_over.wait(0.01):
                sent = time.monotonic()
                answer = self.tokens(count=tokens)
                answers.append((sent, time.monotonic(), answer))

        with ThreadPoolExecutor(users) as pool:
            self.users = [pool.submit(ask) for _ in range(users)]
            try:
                yield answers
                self.await_answer(answers)
            finally:
                is_over.set()
            for user in self.users:
                user.result()

    def await_answer(self, answers):
        now = time.monotonic()
        self.cluster.wait("an answer", lambda: (answers and answers[-1][0] > now) or any(u.done() for u in self.users))

    def assert_changed_once(self, answers):
        runs = [tokens for tokens, _ in itertools.groupby(answer[2] for answer in answers)]
        self.assertEqual([tokens == self.old for tokens in runs], [True, False])


class Switches(WeightsTest):
    def test_20_switches_between_restarts_under_load(self):
        self.start(3, "prefill-old decode-old-1 decode-old-2", "prefill-new decode-new-1 decode-new-2", "--route=split")
        expected = {}
        for side in ("new", "old"):
            self.cluster.millctl(f"model switch prefill-{side}")
            expected[side] = self.tokens(count=40)
        self.assertNotEqual(expected["old"], expected["new"])

        # For each switch: when it was ordered, when it had returned, and its tokens.
        switches = [(0, 0, expected["old"])]
        victims = itertools.cycle([name for name in self.cluster.processes if name != "proxy"])
        with self.load(6, 40) as answers:
            for number, side in enumerate(["new", "old"] * 10):
                ordered = time.monotonic()
                self.cluster.millctl(f"model switch prefill-{side}")
                switches.append((ordered, time.monotonic(), expected[side]))
                self.await_answer(answers)
                (self.terminate if number % 2 else self.cluster.stop)(next(victims))
                self.restart()
                self.await_answer(answers)

        ends = [returned for _, returned, _ in switches[1:]] + [float("inf")]
        for sent, ended, tokens in answers:
            chosen = [own for (ordered, _, own), end in zip(switches, ends) if ordered <= ended and sent <= end]
            self.assertIn(tokens, chosen)
        print(f"{len(answers)} answers")

    def test_a_restart_moves_no_request_to_a_trial_node(self):
        self.start(1, "decode-old", "decode-new", "--weights-timeout=300")
        with self.load(1) as answers:
            self.terminate("decode-old")
            self.restart()
        self.assertEqual({tuple(answer[2]) for answer in answers}, {tuple(self.old)})

        first, standby = (self.weights(state)["fingerprint"] for state in ("serving", "standby"))
        self.assertRegex(self.cluster.millctl("cluster status", (0, 3)), f"{standby} +standby .*decode-new")
        self.assertIn(f'serving="{first}" standby="{standby}"', self.cluster.log("coordinator"))
        self.assertIn(f"millctl model switch {first}", self.cluster.millctl(f"model switch {standby[:6]}"))
        self.cluster.stop("coordinator-1")
        self.restart()
        self.assertNotEqual(self.tokens(), self.old)
        self.cluster.millctl("model switch decode-none", [5])

    def test_after_a_switch_every_gateway_serves_the_fingerprint_that_a_resumed_stream_names(self):
        self.start(3, "decode-old", "decode-new", has_weights=True)
        with client.send_ok(f"{self.cluster.url}/v1/completions", {"prompt": [5], "max_tokens": 1}) as response:
            header = {"x-millrace-fingerprint": response.headers["x-millrace-fingerprint"]}
        self.cluster.millctl("model switch decode-new")
        for url in self.gateways:
            self.assertNotEqual(self.tokens(url=url), self.old)
            with client.send_ok(f"{url}/v1/completions", {"prompt": [5], "max_tokens": 1}, header) as response:
                self.assertEqual(response.headers["x-millrace-fingerprint"], header["x-millrace-fingerprint"])

    def test_requests_get_the_sampling_defaults_of_their_weights(self):
        defaults = self.tuned / "generation_config.json"
        if not defaults.exists():
            defaults.write_text("{}")
        update_json(defaults, max_new_tokens=3)
        self.start(1, "decode-old", "decode-new", has_weights=True)

        def length(headers=None):
            chat = {"messages": [{"role": "user", "content": "a"}], "ignore_eos": True}
            return client.ask(f"{self.cluster.url}/v1/chat/completions", chat, headers)["usage"]["completion_tokens"]

        self.assertGreater(length(), 3)
        self.assertEqual(length({"x-millrace-fingerprint": self.weights("standby")["fingerprint"]}), 3)
        self.cluster.millctl("doctor")
        self.cluster.millctl("model switch decode-new")
        self.assertEqual(length(), 3)


class Rollouts(WeightsTest):
    def test_a_pool_that_has_caught_up_waits_for_the_other(self):
        self.cluster.env["MILLRACE_ROLLOUT"] = "old"
        self.start(1, "prefill-old decode-old")
        self.order_rollout(1)
        self.add_nodes("prefill-new", self.tuned)
        self.assertFalse(self.is_ready(self.cluster.processes["prefill-new"]))
        self.assertIn("the rollout of model waits for decode nodes", self.cluster.millctl("doctor", (0, 3)))

        # Something other than Kubernetes replaces the pool all the same.
        self.add_nodes("prefill-new2 prefill-new3", self.tuned)
        self.terminate("prefill-old")
        self.assertEqual(self.tokens(), self.old)
        self.assertIn("every prefill node of model stands by", self.cluster.millctl("doctor", (0, 3)))

        self.add_nodes("decode-new", self.tuned)
        self.cluster.wait("the switch", lambda: self.tokens() != self.old)
        self.cluster.wait("/readyz", lambda: all(map(self.is_ready, self.cluster.named("prefill-new", "decode-new"))))

    def test_wrong_weights_are_not_ready_and_hold_no_request(self):
        self.start(3, "decode-old", "decode-wrong", has_weights=True)
        wrong = self.cluster.processes["decode-wrong"]
        self.cluster.wait("a standby", lambda: "standing by" in client.fetch(f"{wrong.url('health')}/readyz")[1])

        self.terminate("decode-old")
        self.cluster.wait("red probes", lambda: not any(map(self.is_ready, self.cluster.named("coordinator", "proxy"))))
        self.assertEqual(client.fetch(f"{self.gateways[0]}/v1/completions", {"prompt": [5]})[0], 503)
        self.assertEqual(self.weights("standby")["nodes"], ["decode-wrong"])

        self.cluster.millctl("model switch decode-wrong")
        self.cluster.wait_until_ready()
        self.assertNotEqual(self.tokens(), self.old)

    def test_a_rollout_ends_although_the_only_node_stops_first(self):
        self.cluster.env["MILLRACE_ROLLOUT"] = "old"
        self.start(3, "decode-old")
        self.terminate("decode-old")
        del self.cluster.starters["decode-old"]
        self.order_rollout(3)
        self.add_nodes("decode-new", self.tuned)
        for number in (2, 1):
            self.order_rollout(number)
            self.await_nodes()
        self.assertNotEqual(self.tokens(), self.old)

    def test_an_upgrade_switches_halfway_once_all_coordinators_have_the_weights(self):
        self.start(3, "decode-old-1 decode-old-2 decode-old-3", has_weights=True)
        files = self.cluster.folder / "coordinators"
        files.rename(self.cluster.folder / "before")
        files.symlink_to(self.tuned)
        with self.load(1) as answers:
            for number in (3, 2, 1):
                self.terminate(f"coordinator-{number}")
                self.restart()
                self.await_answer(answers)

            serving_nodes = []
            for number in (1, 2, 3):
                self.add_nodes(f"decode-new-{number}", self.tuned)
                self.cluster.wait_until_ready()
                self.terminate(f"decode-old-{number}")
                self.await_answer(answers)
                serving_nodes.append(sorted(self.weights("serving")["nodes"]))
        self.assert_changed_once(answers)
        self.assertEqual(serving_nodes[:2], [["decode-old-2", "decode-old-3"], ["decode-new-1", "decode-new-2"]])


class Maintenance(WeightsTest):
    def test_a_drain_promotes_no_trial(self):
        self.start(3, "prefill-old decode-old", "decode-trial")
        self.assertIn("the weights of decode-trial lack prefill nodes", self.cluster.millctl("doctor", (0, 3)))
        for name in ("prefill-old", "decode-old"):
            self.cluster.millctl(f"nodes drain {name} --wait")
        self.assert_refused()
        self.cluster.millctl("nodes uncordon decode-old")
        self.cluster.wait("/readyz", lambda: all(map(self.is_ready, self.cluster.named("coordinator"))))
        self.assertEqual([self.tokens(url=url) for url in self.gateways], [self.old] * 3)

    def test_a_stopped_node_promotes_no_trial_beside_the_charts_nodes(self):
        self.cluster.env["MILLRACE_ROLLOUT"] = "old"
        self.start(1, "decode-old", "decode-trial")
        self.terminate("decode-old")
        self.assert_refused()
        self.restart()
        self.assertEqual(self.tokens(), self.old)


class ReleasedProcedures(WeightsTest):
    def test_restarting_the_coordinators_with_new_files(self):
        self.start(3, "decode-old", has_weights=True)
        files = self.cluster.folder / "coordinators"
        files.rename(self.cluster.folder / "before")
        files.symlink_to(self.tuned)
        with self.load(1) as answers:
            for number in (1, 2, 3):
                self.await_answer(answers)
                self.terminate(f"coordinator-{number}")
                self.restart()
                if number == 1:
                    self.add_nodes("decode-new", self.tuned)
            self.terminate("decode-old")
        self.assert_changed_once(answers)


class ServeAndJoin(WeightsTest):
    def join(self, name, flags):
        invitation = re.search(r"millctl join \S+ --token \S+", self.cluster.log("millctl"))[0]
        words = f"{invitation} --name={name} --dir={self.cluster.folder / name} {NODE} {flags}"
        return self.cluster.spawn(f"join-{name}", words, self.cluster.admin)

    def test_three_models_and_a_fine_tune_that_joins(self):
        others = f"embed={DATA}/embedding-qwen3,block-tokens=32 --serve rerank={DATA}/reranker-qwen3"
        pressure.serve(self.cluster, self.base, f"--dtype=f32 {others} --listen=127.0.0.1:{reserve_port()} {NODE}")
        bodies = {
            "completions": {"model": "model", "prompt": "a"},
            "embeddings": {"model": "embed", "input": "a"},
            "rerank": {"model": "rerank", "query": "a", "documents": ["b"]},
        }
        for route, body in bodies.items():
            self.assertEqual(client.ask(f"{self.cluster.url}/v1/{route}", body)["model"], body.pop("model"))
            self.assertEqual(client.fetch(f"{self.cluster.url}/v1/{route}", body)[0], 400)

        old = self.tokens()
        for joining in [self.join("tuned", f"--model={self.tuned}"), self.join("second", "--model=embed")]:
            joining.ready()
        serves = {node["name"]: node["serves"] for node in self.cluster.query("cluster status")["nodes"]}
        self.assertEqual((serves["tuned"], serves["second"], self.tokens()), ("model", "embed", old))
        self.cluster.millctl("model switch tuned")
        self.assertNotEqual(self.tokens(), old)
        self.cluster.millctl("model switch decode-1")
        self.assertEqual(self.tokens(), old)

        unknown = self.join("unknown", "--served-model-name=other")
        self.assertEqual(unknown.exit_code(), 5)
        self.assertIn("the cluster serves model, embed, rerank", unknown.log())

    def test_serve_keeps_the_choice_until_it_gets_other_files(self):
        flags = f"--dtype=f32 --listen=127.0.0.1:{reserve_port()} {NODE}"
        pressure.serve(self.cluster, self.base, flags)
        self.join("tuned", f"--model={self.tuned}").ready()
        self.cluster.millctl("model switch tuned")
        tuned = self.tokens()

        self.cluster.stop("millctl")
        pressure.serve(self.cluster, self.base, flags)
        self.assertIn("`millctl model switch decode-1 ", self.cluster.log("millctl"))
        self.assertEqual(self.tokens(), tuned)
        self.cluster.millctl("model switch decode-1")
        self.assertNotEqual(self.tokens(), tuned)

        self.cluster.stop("join-tuned")
        self.cluster.stop("millctl")
        pressure.serve(self.cluster, self.tuned, flags)
        self.assertEqual(self.tokens(), tuned)
