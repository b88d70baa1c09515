"""The choice of heavy suites, on a repository of its own."""

import contextlib
import io
import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import suites
from suites import History, Suite

SUITES = [Suite(name, "true {}", name, slice_s=200, slices=("1", "2", "3")) for name in ("a", "b")]


class Rotation(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, CI_BASE=""))
        self.printed = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.git("init", "--quiet")
        self.commit(1, a="old", b="old")
        self.commit(5, other="new")

    def git(self, *words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", "-C", self.folder, *identity, *words], check=True)

    def commit(self, day, **files):
        for name, text in files.items():
            (self.folder / name).write_text(text)
        self.git("add", *files)
        with mock.patch.dict(os.environ, GIT_COMMITTER_DATE=f"2026-01-{day:02}T12:00:00Z"):
            self.git("commit", "--quiet", "--message", "change")

    def plan(self, chosen=SUITES):
        self.history = History(self.folder, self.folder / "passed.json")
        return suites.plan([it for suite in chosen for it in self.history.slices(suite)], self.history.head)

    def run_ci(self, elapsed_s=0, chosen=SUITES):
        return suites.run(self.plan(chosen), self.history, elapsed_s)

    def due(self, chosen=SUITES):
        return sorted(it.key for it in self.plan(chosen) if it.is_due)

    def test_without_changes_every_slice_gets_its_turn(self):
        seen = []
        for _ in range(3):
            seen += [it.key for it in self.plan()]
            self.assertTrue(self.run_ci())
        self.assertEqual(sorted(seen), ["a 1", "a 2", "a 3", "b 1", "b 2", "b 3"])

    def test_new_machines_rotate_by_the_commit(self):
        slices = [it for suite in SUITES for it in History(self.folder, None).slices(suite)]
        self.assertEqual(len({it.key for commit in range(30) for it in suites.plan(slices, str(commit))}), 6)

    def test_a_change_makes_its_suite_due_until_it_passes(self):
        self.commit(5, a="new")
        self.assertEqual(self.due(), ["a 1", "a 2", "a 3"])
        self.assertTrue(self.run_ci())
        self.assertEqual(self.due(), [])
        (self.folder / "a").write_text("not committed")
        self.assertEqual(self.due(), ["a 1", "a 2", "a 3"])

    def test_a_slice_that_fails_or_is_deferred_stays_due(self):
        self.commit(5, a="new")
        failing = [Suite("a", "false", "a", slice_s=1)]
        self.assertFalse(self.run_ci(chosen=failing))
        self.assertEqual(self.due(failing), ["a"])
        self.assertTrue(self.run_ci(elapsed_s=suites.DUE_LIMIT_S))
        self.assertIn("DEFERRED", self.printed.getvalue())
        self.commit(20, other="much later")
        self.assertEqual(len(self.due()), 2)

    def test_every_input_names_files_of_this_project(self):
        clone = os.environ.get("GIT_CLONE") or suites.ROOT
        for suite in suites.all_suites():
            self.assertTrue(suite.slices, suite.name)
            for pathspec in suite.inputs.split():
                self.assertTrue(subprocess.check_output(["git", "-C", clone, "ls-files", pathspec]), pathspec)
