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

SUITES = [Suite(name, name, whole=(f"true {name}",), cases=(f"true {name} 1", f"true {name} 2")) for name in "ab"]


class Repository(unittest.TestCase):
    def setUp(self):
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(mock.patch.dict(os.environ, CI_BASE="", MILLRACE_TIMES=""))
        stack.enter_context(contextlib.redirect_stdout(io.StringIO()))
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

    def assert_names_files(self, inputs):
        """Through this test's own repository, so that it also works in a source archive."""
        listing = ["git", f"--git-dir={self.folder}/.git", "ls-files", "--others", "--exclude-standard"]
        for pathspec in inputs:
            self.assertTrue(subprocess.check_output([*listing, pathspec], cwd=suites.ROOT), pathspec)


class Choice(Repository):
    def plans(self, chosen=SUITES, is_whole=False):
        self.history = History(self.folder, self.folder / "passed.json")
        return [suites.plan(suite, self.history, is_whole) for suite in chosen]

    def run_ci(self, chosen=SUITES, is_whole=False):
        plans = self.plans(chosen, is_whole)
        return suites.report(plans, suites.run(plans, self.history))

    def due(self, chosen=SUITES):
        return [it.suite.name for it in self.plans(chosen) for _ in it.commands]

    def test_without_changes_nothing_runs_and_the_report_says_so(self):
        lines = [f"ci: left out of {name}: all (its inputs have not changed)" for name in "ab"]
        self.assertEqual(self.run_ci().splitlines(), lines)

    def test_a_change_runs_one_case_of_its_suite_until_it_passes(self):
        self.commit(5, a="new")
        self.assertEqual(self.due(), ["a"])
        self.assertRegex(self.run_ci(), r"ci: a: passed .*\nci: left out of a: all but `true a [12]`\n")
        self.assertEqual(self.due(), [])
        (self.folder / "a").write_text("not committed")
        self.assertEqual(self.due(), ["a"])

    def test_the_commit_chooses_the_case(self):
        self.commit(5, a="new")
        self.plans()
        chosen = set()
        for self.history.head in ("f0", "f1"):
            chosen.update(suites.plan(SUITES[0], self.history, is_whole=False).commands)
        self.assertEqual(chosen, set(SUITES[0].cases))

    def test_a_suite_that_fails_stays_due_and_hides_no_other(self):
        self.commit(5, a="new", b="new")
        chosen = [Suite("a", "a", whole=(), cases=("false",)), SUITES[1]]
        self.assertRegex(self.run_ci(chosen), r"ci: a: FAILED .*\nci: b: passed ")
        self.commit(20, other="much later")
        self.assertEqual(self.due(chosen), ["a"])

    def test_a_whole_run_leaves_out_nothing(self):
        after = self.folder / "after"
        report = self.run_ci([Suite("a", "a", whole=("false", f"touch {after}"), cases=()), SUITES[1]], is_whole=True)
        self.assertRegex(report, r"^ci: a: FAILED .*\nci: b: passed .*\n$")
        self.assertTrue(after.exists())

    def test_every_input_names_files_of_this_project(self):
        for suite in suites.SUITES:
            self.assertTrue(suite.whole, suite.name)
            self.assert_names_files(suite.inputs.split())
