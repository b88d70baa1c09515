"""The search for seeds, with a shell script as the simulator."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import search


class Search(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.simulator = Path(folder.name, "simulator")
        self.list = Path(folder.name, "seeds.txt")
        self.list.write_text("--seed 1")

    def run_search(self, cases, *flags):
        self.simulator.write_text(f'#!/bin/sh\ncase "$*" in *--typo*) exit 2;; *"--seeds 0") ;; {cases};; esac')
        self.simulator.chmod(0o755)
        with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            return search.main([str(self.simulator), f"--list={self.list}", "--seed=5", *flags])

    @mock.patch.object(search, "FAILURES_MAX", 1)
    def test_a_failure_joins_the_list_once(self):
        for _ in range(2):
            self.assertEqual(self.run_search('*"--seed 7 "*) kill -9 $$', "--minutes=5", "--world=--tiers"), 1)
            self.assertEqual(self.list.read_text(), "--seed 1\n--tiers --seed 7 --steps 10000\n")

    def test_a_world_that_the_deadline_stops_is_no_failure(self):
        self.assertEqual(self.run_search("*) sleep 600", "--minutes=0.003"), 0)
        self.assertEqual(self.list.read_text(), "--seed 1")

    def test_a_mistyped_flag_is_refused_and_not_recorded(self):
        with self.assertRaises(SystemExit):
            self.run_search("*) true", "--minutes=5", "--world=--typo")
        self.assertEqual(self.list.read_text(), "--seed 1")
