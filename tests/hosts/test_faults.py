"""Faults of hosts and of the network, under six agents with histories of 60,000 to 100,000 tokens.

In every test, no request may fail and every answer must be right. `doctor` must name each lasting fault, and find
nothing before it and after its repair; while the machine is overloaded, it may call anything slow. A fault that loses
no node must cost under 1 % of the histories, counted in the nodes' engine steps, or 5 % if it blocks KV transfers.
Stalls are printed, not asserted. Logs are kept in target/hosts, or in the folder MILLRACE_HOSTS_LOGS.
"""

import contextlib
import glob
import http.client
import itertools
import json
import signal
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from hosts import COORDINATORS, DATA_PORT, HTTP_PORT, NODES, PROXY, TIMING, Hosts, Layout
from network import CLIENT
from workload import ANSWER_TOKENS, Agent, Agents, Turn

LOSS_MAX = 0.01
# While KV cannot move, a node computes the last turns of a history that it has most of. The shortest history is 12 %.
TAILS_LOSS_MAX = 0.05
# How long `doctor` may take to notice a fault, or its repair.
DOCTOR_WAIT_MAX_S = 90
UDP = "meta l4proto udp"
LARGE = "meta length > 1450"


class HostsTest(unittest.TestCase):
    """Tests of a class share a cluster, unless one fails or starts its own."""

    # A cluster and its agents, which the last test left healthy.
    spare = None
    cluster = None

    @classmethod
    def tearDownClass(cls):
        cls.close_spare()

    @staticmethod
    def close_spare():
        if HostsTest.spare:
            HostsTest.spare[0].close()
        HostsTest.spare = None

    def create(self, layout):
        """A cluster for this test alone. It is not started."""
        self.close_spare()
        self.cluster = Hosts(self._testMethodName, layout)
        self.agents = Agents(self.cluster)

    def tearDown(self):
        if self.cluster and not HostsTest.spare:
            print(f"\n    logs: {self.cluster.logs}")
            self.cluster.close()

    def start(self, layout):
        self.create(layout)
        self.cluster.start_all()
        self.warm_up()

    def warm_up(self):
        """Gives each agent a cached history."""
        for agent in self.agents.all:
            agent.rewind()
        self.assert_right(self.agents.take_turns())

    @contextlib.contextmanager
    def usual_cluster(self, loses_node=False, fails_transfers=False):
        """A healthy cluster at work. It must be healthy again after the block."""
        if HostsTest.spare:
            self.cluster, self.agents = HostsTest.spare
            HostsTest.spare = None
            self.warm_up()
        else:
            self.start(Layout())
            self.assertEqual(self.cluster.unexpected_findings(), [])
        with self.at_work(loses_node, fails_transfers):
            yield
        self.assert_recovers()
        HostsTest.spare = (self.cluster, self.agents)

    @contextlib.contextmanager
    def at_work(self, loses_node=False, fails_transfers=False):
        self.cluster.note(f"=== {self._testMethodName}")
        with self.agents.running() as self.outcome:
            self.holder = self.agents.add_newcomer()
            yield
        print(f"\n    {self.outcome}")
        self.assert_right(self.outcome.turns)
        if not loses_node:
            tokens_max = (TAILS_LOSS_MAX if fails_transfers else LOSS_MAX) * self.outcome.history_tokens
            self.assertGreater(self.outcome.recomputed_tokens, -tokens_max, "nodes did not count their tokens")
            self.assertLess(self.outcome.recomputed_tokens, tokens_max, "tokens that were computed again")

    def assert_right(self, turns):
        self.assertEqual([turn.error for turn in turns if turn.error], [])
        self.assertEqual([turn for turn in turns if turn.is_wrong], [])

    def wait_for_doctor(self, what, ask, is_expected):
        deadline = time.monotonic() + DOCTOR_WAIT_MAX_S
        while not is_expected(findings := ask()):
            if time.monotonic() > deadline:
                self.fail(f"`doctor` does not {what}: {findings}")
            time.sleep(2)

    def assert_named(self, *words):
        """One finding has all of `words`."""

        def has_all(finding):
            return all(word in finding for word in words)

        self.wait_for_doctor(f"name {words}", self.cluster.findings, lambda findings: any(map(has_all, findings)))

    def assert_blames_only(self, host):
        self.assertEqual([finding for finding in self.cluster.unexpected_findings() if host not in finding], [])

    def assert_recovers(self):
        self.cluster.wait_until_ready()
        self.wait_for_doctor(
            "find the cluster healthy", self.cluster.unexpected_findings, lambda findings: not findings
        )

    def drain_holder(self):
        self.cluster.note(f"drain {self.holder}")
        self.cluster.millctl(f"nodes drain {self.holder} --wait --timeout 200")
        self.agents.hurry()

    def meet_turns(self, seconds, after_s):
        """Waits for `seconds`. Every agent sends a turn `after_s` into them."""
        time.sleep(after_s)
        self.agents.hurry()
        time.sleep(seconds - after_s)


class ShortFaults(HostsTest):
    # Turns arrive before gateways notice a silent node, and after.
    MOMENTS_S = (0, 1.7)

    def cut_holder(self, seconds):
        for after_s in self.MOMENTS_S:
            with self.usual_cluster(), self.cluster.fault(f"cut {self.holder}") as network:
                network.cut(self.holder)
                self.meet_turns(seconds, after_s)

    def test_a_node_is_cut_off_for_2_s(self):
        self.cut_holder(2)

    def test_a_node_is_cut_off_for_3_s(self):
        self.cut_holder(3)

    def test_a_node_is_frozen_for_3_s(self):
        for after_s in self.MOMENTS_S:
            with self.usual_cluster(), self.cluster.frozen(self.holder):
                self.meet_turns(3, after_s)

    def test_each_coordinator_is_frozen_for_3_s(self):
        with self.usual_cluster():
            for host in COORDINATORS:
                with self.cluster.frozen(host):
                    self.meet_turns(3, 0)
                self.agents.wait_for_turns()

    def test_all_udp_stops_for_8_s(self):
        with self.usual_cluster(), self.cluster.fault("drop all UDP") as network:
            network.drop(match=UDP)
            self.meet_turns(8, 4)

    def test_the_whole_network_stops_for_8_s(self):
        with self.usual_cluster(), self.cluster.fault("drop all packets") as network:
            network.drop()
            self.meet_turns(8, 0)

    def test_coordinators_restart_in_turn(self):
        with self.usual_cluster():
            for host in COORDINATORS:
                self.cluster.end(host, signal.SIGTERM)
                time.sleep(5)
                self.cluster.start(host)
                self.cluster.processes[host].ready()
                self.agents.hurry()
                self.assert_recovers()


class Gateways(HostsTest):
    def test_the_leader_vanishes_and_returns(self):
        with self.usual_cluster():
            leader = self.cluster.leader()
            with self.cluster.fault(f"cut {leader}", 15) as network:
                network.cut(leader)
                self.agents.hurry()
                self.agents.wait_for_turns()
                self.assert_named(leader)

    def cut_gateway_from(self, gateway, nodes):
        with self.cluster.fault(f"cut {gateway} from {nodes}", 15) as network:
            for node in nodes:
                network.cut(gateway, node)
            self.agents.hurry()
            self.agents.wait_for_turns(3)
            self.assert_named(gateway, *nodes)
            self.assert_blames_only(gateway)

    def test_a_gateway_is_cut_from_one_node(self):
        with self.usual_cluster():
            self.cut_gateway_from("coordinator-3", [self.holder])

    def test_a_gateway_is_cut_from_three_nodes(self):
        with self.usual_cluster():
            others = [node for node in NODES if node != self.holder]
            self.cut_gateway_from("coordinator-1", [self.holder, *others[:2]])

    def test_a_coordinator_hears_neither_peer(self):
        with self.usual_cluster(), self.cluster.fault("cut coordinator-2 from its peers", 15) as network:
            network.cut("coordinator-2", "coordinator-1")
            network.cut("coordinator-2", "coordinator-3")
            self.assert_named(*COORDINATORS)

    def test_all_coordinators_return_with_new_addresses(self):
        with self.usual_cluster():
            for host in COORDINATORS:
                self.cluster.end(host)
                self.cluster.network.renumber(host)
            time.sleep(3)
            for host in COORDINATORS:
                self.cluster.start(host)


class Paths(HostsTest):
    def assert_proxy_leaves_one_gateway(self):
        """The agents go on while the fault lasts."""
        self.cluster.wait("two ready gateways", lambda: self.ready_gateways() == 2)
        self.agents.wait_for_turns(2)

    def ready_gateways(self):
        return self.cluster.metric_of(PROXY, "millrace_proxy_gateways_ready")

    def test_a_gateways_path_drops_large_packets(self):
        with self.usual_cluster(), self.cluster.fault("drop large packets of coordinator-2") as network:
            network.cut("coordinator-2", match=LARGE)
            self.assert_proxy_leaves_one_gateway()
            self.cluster.wait("the proxy's warning", lambda: "drops large packets" in self.cluster.log(PROXY))
            self.assert_named("coordinator-2", "large")

    def test_a_gateways_path_drops_large_packets_in_one_direction(self):
        with self.usual_cluster():
            for sender, receiver in ((PROXY, "coordinator-1"), ("coordinator-1", PROXY)):
                with self.cluster.fault(f"drop large packets from {sender} to {receiver}") as network:
                    network.drop(sender, receiver, LARGE)
                    self.assert_proxy_leaves_one_gateway()
                self.cluster.wait("three ready gateways", lambda: self.ready_gateways() == 3)

    def test_a_stream_leaves_a_gateway_whose_events_are_dropped(self):
        self.create(Layout())
        self.cluster.start_all()
        self.cluster.wait("three ready gateways", lambda: self.ready_gateways() == 3)
        turns = [Turn() for _ in COORDINATORS]
        with ThreadPoolExecutor(len(turns)) as pool:
            streams = [
                pool.submit(turn.send, self.cluster.url, [5, 6, 7], 600, self.cluster.layout.layers) for turn in turns
            ]
            self.cluster.wait("tokens", lambda: all(turn.stream.ids for turn in turns))
            for gateway in COORDINATORS[:2]:
                # Events are larger than this, and the answers to small probes are not.
                self.cluster.network.drop(gateway, PROXY, f"th sport {HTTP_PORT} meta length > 250")
            for stream in streams:
                stream.result()
        print(f"\n    stall {max(turn.stall_s for turn in turns):.1f} s")
        self.assert_right(turns)
        self.assertGreater(self.cluster.metric_of(PROXY, "millrace_proxy_streams_resumed_total"), 0)

    def test_large_udp_is_dropped_suddenly(self):
        with self.usual_cluster(), self.cluster.fault("drop UDP over 1,400 bytes") as network:
            network.drop(match=f"{UDP} meta length > 1400")
            self.agents.wait_for_turns(4)

    def test_one_node_loses_2_percent_of_its_packets(self):
        with self.usual_cluster(), self.cluster.fault(f"2 % loss on {self.holder}") as network:
            network.cut(self.holder, match="numgen random mod 100 < 2")
            self.agents.wait_for_turns(4)

    def test_one_data_port_is_closed(self):
        with self.usual_cluster(fails_transfers=True), self.cluster.fault("close decode-2's data port", 10) as network:
            network.drop(receiver="decode-2", match=f"th dport {DATA_PORT}")
            self.assert_named("decode-2", "data port")


class LostNodes(HostsTest):
    def assert_loss_is_explained(self):
        """Only the lost node had the newcomer's history."""
        newcomer = self.agents.newcomer
        timings = newcomer.turns[-1].stream.timings
        self.assertGreater(timings["cache_miss"]["tokens"].get("node_lost", 0), 0.9 * newcomer.first_tokens, timings)

    def test_a_node_vanishes_for_20_s(self):
        with self.usual_cluster(loses_node=True), self.cluster.fault(f"cut {self.holder}", 20) as network:
            network.cut(self.holder)
            self.agents.hurry()
            self.assert_named(self.holder)
            self.agents.wait_for_newcomer()
            self.agents.wait_for_turns()
        self.assert_loss_is_explained()

    def test_a_node_receives_nothing_for_20_s(self):
        with self.usual_cluster(loses_node=True), self.cluster.fault(f"deafen {self.holder}", 20) as network:
            network.drop(receiver=self.holder)
            self.agents.hurry()
            self.assert_named(self.holder)
            self.agents.wait_for_newcomer()
            self.agents.wait_for_turns()
        self.assert_loss_is_explained()

    def test_a_killed_node_returns_with_a_new_address(self):
        with self.usual_cluster(loses_node=True):
            self.cluster.end(self.holder)
            self.agents.hurry()
            self.cluster.network.renumber(self.holder)
            time.sleep(9)
            self.cluster.start(self.holder)
            self.cluster.wait_until_ready()

    def test_a_short_stream_of_a_killed_node_resumes(self):
        self.create(Layout())
        self.cluster.start_all()
        stalls = []
        for number in range(3):
            turn = Turn()
            with ThreadPoolExecutor(1) as pool:
                stream = pool.submit(turn.send, self.cluster.url, [5 + number] * 200, 600, self.cluster.layout.layers)
                self.cluster.wait("tokens", lambda turn=turn: len(turn.stream.ids) > 2)
                node = self.cluster.wait("its node", self.decoding_node)
                self.cluster.end(node)
                self.assertFalse(stream.done(), "the stream ended before its node")
                stream.result()
            self.assert_right([turn])
            stalls.append(f"{turn.stall_s:.2f}")
            self.cluster.start(node)
            self.cluster.wait_until_ready()
        print(f"\n    stalls of {', '.join(stalls)} s")

    def test_the_request_of_a_client_that_vanishes_ends(self):
        self.create(Layout())
        self.cluster.start_all()
        connection = http.client.HTTPConnection(self.cluster.url.partition("://")[2])
        self.addCleanup(connection.close)
        # It would run for much longer than any wait, as would the request of a client that has only paused.
        body = {"prompt": [5] * 200, "max_tokens": 200_000, "ignore_eos": True, "stream": True}
        connection.request("POST", "/v1/completions", json.dumps(body))
        response = connection.getresponse()
        self.assertTrue(response.readline().startswith(b"data: "))
        self.cluster.wait("its node", self.decoding_node)

        began = time.monotonic()
        self.cluster.network.cut(CLIENT, PROXY)
        self.cluster.wait("the request's end", lambda: not self.decoding_node())
        print(f"\n    ended after {time.monotonic() - began:.0f} s")

    def decoding_node(self):
        return next((node for node in NODES if self.cluster.metric_of(node, "millrace_node_running")), None)


class Layouts(HostsTest):
    """Each test has a cluster of its own."""

    def assert_drains_without_loss(self):
        with self.at_work():
            self.drain_holder()

    def test_nodes_cannot_reach_each_other(self):
        self.create(Layout())
        for node, other in itertools.combinations(NODES, 2):
            self.cluster.network.cut(node, other, UDP)
        self.cluster.start_all()
        self.assert_named("no node can reach another")
        self.warm_up()
        with self.at_work(fails_transfers=True):
            self.agents.wait_for_turns(2)
        with self.at_work(loses_node=True):
            self.drain_holder()

    def test_large_udp_is_dropped_from_the_start(self):
        self.create(Layout())
        self.cluster.network.drop(match=f"{UDP} {LARGE}")
        self.cluster.start_all()
        self.warm_up()
        self.assert_drains_without_loss()

    def test_ipv6_only(self):
        self.start(Layout(ipv6=True))
        self.assertEqual(self.cluster.unexpected_findings(), [])
        self.assert_drains_without_loss()

    def test_kv_on_a_second_nic(self):
        self.start(Layout(kv_network=True))
        self.assertEqual(self.cluster.unexpected_findings(), [])
        self.assert_drains_without_loss()

    def test_one_node_is_five_times_slower(self):
        self.start(Layout(environments={"decode-2": {"MILLRACE_CHECKSUM_TIMING": f"{TIMING},time-scale=5"}}))
        self.start_session_on("decode-2")
        with self.at_work():
            self.assert_named("engines: decode-2 is slow")
            self.assert_blames_only("decode-2")

    def start_session_on(self, node):
        """The router may have given that node no prompt yet."""
        agent = Agent(self.cluster, f"on-{node}", 30_000)
        with self.only_usable(node):
            agent.take_turn()
        self.assert_right(agent.turns)

    def test_clocks_are_hours_apart(self):
        (library,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        offsets = {"coordinator-2": "+2h", "decode-1": "-3h", "prefill-1": "+5h"}
        fake = {"LD_PRELOAD": library, "FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1"}
        self.start(Layout(environments={host: {**fake, "FAKETIME": offset} for host, offset in offsets.items()}))
        self.assert_drains_without_loss()
        for host in offsets:
            self.assert_named("clock", host)

    def test_a_fetch_over_a_slow_link_is_given_up(self):
        self.create(Layout(nodes=("decode-1", "decode-2"), kv_network=True, layers=32))
        self.cluster.start_all()
        tokens = 30_000
        self.assertLess(self.computed_after_a_move(Agent(self.cluster, "fast", tokens)), tokens / 10)
        # The mock's KV is 256 times smaller than Llama 8B's, so this stands for 1 Gb/s.
        self.cluster.network.throttle("decode-2", switch=1, bits_per_s=4_000_000)
        slow = Agent(self.cluster, "slow", tokens)
        computed = self.computed_after_a_move(slow)
        print(f"\n    stall {slow.turns[-1].stall_s:.1f} s, {computed:,} tokens computed")
        self.assertGreater(computed, tokens / 2)
        self.assert_named("slow", "decode-1", "decode-2")

    def computed_after_a_move(self, agent):
        """The prompt tokens that decode-2 computes for a turn whose history is on decode-1."""
        before = self.cluster.computed_by("decode-2")
        for node in ("decode-1", "decode-2"):
            with self.only_usable(node):
                agent.take_turn()
        self.assert_right(agent.turns)
        return self.cluster.computed_by("decode-2") - before - ANSWER_TOKENS

    @contextlib.contextmanager
    def only_usable(self, node):
        others = [other for other in self.cluster.layout.nodes if other != node]
        for other in others:
            self.cluster.millctl(f"nodes cordon {other}")
        self.wait_for_usable_nodes(1)
        yield
        for other in others:
            self.cluster.millctl(f"nodes uncordon {other}")
        self.wait_for_usable_nodes(len(others) + 1)

    def wait_for_usable_nodes(self, count):
        def usable():
            return {self.cluster.metric_of(host, "millrace_node_usable") for host in COORDINATORS}

        self.cluster.wait(f"{count} usable nodes", lambda: usable() == {count})
