"""The base of the tests in this folder."""

from __future__ import annotations

import sys
import unittest
from collections import Counter
from pathlib import Path
from typing import Sequence

sys.path.extend(str(Path(__file__).resolve().parents[1] / folder) for folder in ("harness", "load"))

import client
import pressure
from cluster import Cluster
from mock_cluster import write_model
from scripted_agent import Agent, Script

__all__ = ["Agent", "ClusterTest", "Script", "client", "pressure", "write_model"]


class ClusterTest(unittest.TestCase):
    """Each test gets an empty cluster, and a model with a real vocabulary's size."""

    # The memory of each process; 0 for no limit.
    cap_mib = 0
    maxDiff = 4000

    def setUp(self) -> None:
        self.cluster = pressure.CappedCluster(self.cap_mib) if self.cap_mib else Cluster()
        self.addCleanup(self.cluster.close)
        self.model = pressure.wide_model(self.cluster.folder / "model")

    def assert_served(self, replies: Sequence[pressure.Reply]) -> None:
        self.assertEqual(Counter(reply.outcome() for reply in replies).most_common(5), [("ok", len(replies))])

    def until_metric(self, name: str, value: float) -> None:
        self.cluster.wait(f"{name} = {value}", lambda: self.cluster.metric("coordinator", name) == value)
