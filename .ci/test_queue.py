"""The queue's order, lanes and deadlines, with shell commands as entries."""

import contextlib
import io
import math
import os
import re
import subprocess
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from unittest import mock

import entries
import main
import suites
from record import OVERDUE_RUNS, Record
from scheduler import Entry, Scheduler, run
from sources import FUNCTION, ROOT, Checkout, Source


def entry(name, script="true", timeout_s=300, **fields):
    """The first letter of the name is the area."""
    job = run.Job(name, ["sh", "-c", script], env={"PATH": os.environ["PATH"]}, timeout_s=timeout_s)
    return Entry(job, name[0], **fields)


def result(has_passed=True, seconds=1, output="", was_stopped=False):
    return run.Result("", has_passed, seconds, 0, output, was_stopped)


class Lanes(unittest.TestCase):
    def started(self, scheduler, remaining_s=math.inf):
        return "".join(it.name for it in iter(lambda: scheduler.start_next(remaining_s), None))

    def waves(self, queue, remaining_s=math.inf):
        scheduler = Scheduler(queue)
        waves = []
        while wave := self.started(scheduler, remaining_s):
            waves.append(wave)
            for running in list(scheduler.running):
                scheduler.finish(running, result())
        return waves

    def test_three_clusters_share_the_machine_with_one_busy_cluster(self):
        queue = [entry(name, lane="shared") for name in "abcd"] + [entry(name, lane="busy") for name in "ef"]
        self.assertEqual(self.waves(queue), ["abce", "df"])

    def test_the_machine_empties_for_an_entry_that_runs_alone(self):
        self.assertEqual(self.waves([entry("a"), entry("b", lane="alone"), entry("c", lane="shared")]), ["a", "b", "c"])

    def test_the_gate_starts_first_and_only_the_gate_starts_without_time(self):
        gate = [entry(name, lane="busy", is_gate=True) for name in "gh"]
        queue = [entry("a", lane="alone", estimate_s=61), entry("b", estimate_s=60), *gate]
        self.assertEqual(self.waves(queue, 60), ["g", "hb"])
        self.assertEqual(self.waves(queue, -1), ["g", "h"])

    def test_a_test_that_needs_a_larger_turn_keeps_its_place_and_asks_once(self):
        queue = [entry(name, lane="shared", is_cluster_test=True) for name in "abcd"]
        scheduler = Scheduler(queue)
        asks = result(False, output="this test needs MILLRACE_TEST_TURN=alone")
        self.assertEqual(self.started(scheduler), "abc")
        self.assertFalse(scheduler.finish(queue[0], asks))
        for other in queue[1:3]:
            self.assertEqual(self.started(scheduler), "")
            self.assertTrue(scheduler.finish(other, result(False)))
        self.assertEqual(self.started(scheduler), "a")
        self.assertTrue(scheduler.finish(scheduler.running[0], asks))


class InFolder(unittest.TestCase):
    def setUp(self):
        self.stack = contextlib.ExitStack()
        self.addCleanup(self.stack.close)
        self.folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.path = self.folder / "record.json"
        self.stack.enter_context(mock.patch.dict(os.environ, CI_BASE="", MILLRACE_TIMES=""))
        self.printed = self.stack.enter_context(contextlib.redirect_stdout(io.StringIO()))


class Order(InFolder):
    def setUp(self):
        super().setUp()
        self.git("init", "--quiet")
        self.write(code="old", tests="kept old")
        self.git("add", ".")
        self.git("commit", "--quiet", "--message", "base")
        self.write()

    def git(self, *words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", "-C", self.folder, *identity, *words], check=True)

    def write(self, **files):
        for name, text in files.items():
            (self.folder / name).write_text(text)
        self.checkout = Checkout(self.folder, "HEAD")

    def run_once(self, queue, day="1", **results):
        self.record = Record(self.path, queue, self.checkout)
        ordered = {it.name: it for it in self.record.ordered(day)}
        for name, outcome in results.items():
            self.record.note(ordered[name], outcome)
        self.record.save()
        return ordered

    def test_failed_then_edited_or_new_then_changed_then_longest_unrun(self):
        queue = [entry("recent"), entry("old"), entry("changed", inputs="code"), entry("failed"), entry("edited")]
        self.run_once(queue, **{it.name: result() for it in queue})
        self.run_once(queue, recent=result(), changed=result(), failed=result(False))
        self.write(code="new")
        queue[-1:] = [entry("new"), entry("edited", source=Source("tests", "new"))]
        for _ in range(2):
            self.assertEqual(list(self.run_once(queue)), ["failed", "edited", "new", "changed", "old", "recent"])
        self.assertIn("WARNING: failed last time, and was left: failed", self.record.report())

    def test_without_a_record_edited_tests_go_first_and_then_the_areas_take_turns(self):
        self.path.write_text("{ torn")
        self.write(tests="kept new")
        queue = [entry(area + number, source=Source("tests", "kept")) for area in "abc" for number in "123"]
        order = list(self.run_once([*queue, entry("a4", source=Source("tests", "new"))]))
        self.assertEqual(order[0], "a4")
        for start in (1, 4, 7):
            self.assertEqual({name[0] for name in order[start : start + 3]}, set("abc"))

    def test_the_commit_does_not_change_the_order_and_the_days_reach_every_entry(self):
        self.path = None
        queue = [entry(area + number) for area in "abc" for number in "12"]
        before = list(self.run_once(queue).values())
        self.git("commit", "--quiet", "--amend", "--message", "another hash")
        self.write()
        self.assertEqual(list(self.run_once(queue).values()), before)
        self.assertEqual(len({next(iter(self.run_once(queue, str(day)))) for day in range(60)}), len(queue))

    def test_an_entry_that_is_always_left_is_reported_and_then_goes_first(self):
        queue = [entry("starved"), entry("changed", inputs="code")]
        for number in range(OVERDUE_RUNS):
            self.write(code=str(number))
            self.assertEqual(list(self.run_once(queue, changed=result())), ["changed", "starved"])
        self.assertIn(f"WARNING: left in {OVERDUE_RUNS} runs in a row: starved", self.record.report())
        self.write(code="again")
        self.assertEqual(list(self.run_once(queue)), ["starved", "changed"])

    def test_only_a_pass_moves_the_slice_and_a_failure_keeps_the_estimate(self):
        outcomes = [result(seconds=10), result(False, 600), result(False, 100, was_stopped=True), result()]
        runs = [self.run_once([entry("a")], a=outcome)["a"] for outcome in outcomes]
        self.assertEqual([it.job.env["MILLRACE_SLICE"] for it in runs], ["0", "1", "1", "1"])
        self.assertEqual([round(it.estimate_s) for it in runs], [30, 12, 12, 116])


class WholeRun(InFolder):
    def ci(self, queue, *flags, scripts=None, **constants):
        """Returns the exit status and the last line. The commands of the build run `scripts`, or else succeed."""
        shell = entries.shell

        def scripted(command):
            return replace(shell((scripts or {}).get(command, "true")), name=command)

        patched = mock.patch.multiple(main, list_entries=lambda _: queue, SUITES=(), CLOSING_S=0, **constants)
        with patched, mock.patch.object(entries, "shell", scripted):
            status = main.main(["ci", f"--repository={self.folder}", f"--record={self.path}", *flags])
        return status, self.printed.getvalue().splitlines()[-1]

    def left(self):
        return re.findall(r"ci: left: (\w+)", self.printed.getvalue())

    def test_the_budget_leaves_an_entry_that_outlasts_its_estimate(self):
        queue = [entry("hangs", "sleep 600", estimate_s=0), entry("long", "false"), entry("gate", is_gate=True)]
        self.assertEqual(self.ci(queue, AFTER_BUILD_S=1), (0, "3 passed, 0 failed"))
        self.assertEqual(self.left(), ["hangs", "long"])

    def test_an_entry_past_its_own_timeout_fails_and_hides_no_other(self):
        queue = [entry("hangs", "sleep 600", timeout_s=0.1), entry("gate", "false", is_gate=True), entry("other")]
        self.assertEqual(self.ci(queue), (2, "3 passed, 2 failed"))
        self.assertEqual(self.left(), [])

    def test_a_case_that_selects_no_test_fails(self):
        self.assertEqual(self.ci([entry("a", "python3 -m unittest -k absent json")]), (2, "2 passed, 1 failed"))

    def test_only_the_gate_runs_after_an_hour(self):
        queue = [entry("gate", is_gate=True), entry("other", estimate_s=0)]
        self.assertEqual(self.ci(queue, "--elapsed=3600"), (0, "3 passed, 0 failed"))
        self.assertEqual(self.left(), ["other"])
        self.assertIn("exceeded the budget", self.printed.getvalue())

    def test_a_gate_or_a_build_that_hangs_fails_at_the_limit(self):
        queue = [entry("gate", "sleep 600", timeout_s=math.inf, is_gate=True)]
        self.assertEqual(self.ci(queue, LIMIT_S=1)[0], 2)
        self.assertEqual(self.ci([], scripts={"make build-tests": "sleep 600"}, LIMIT_S=0.3), (2, "1 passed, 1 failed"))

    def test_a_download_that_hangs_is_ended(self):
        optional = {"make setup-test": "sleep 600"}
        self.assertEqual(self.ci([entry("a")], scripts=optional, DOWNLOAD_GRACE_S=0), (0, "3 passed, 0 failed"))
        needed = {"python3 deploy/fetch.py --models": "sleep 600"}
        self.assertEqual(self.ci([entry("a")], scripts=needed, DOWNLOAD_TIMEOUT_S=0.1), (2, "0 passed, 1 failed"))

    def test_a_cluster_test_gets_the_turn_that_it_asks_for(self):
        script = '[ "$MILLRACE_TEST_TURN" = busy ] || { echo this test needs MILLRACE_TEST_TURN=busy; false; }'
        self.assertEqual(self.ci([entry("a", script, lane="shared", is_cluster_test=True)]), (0, "3 passed, 0 failed"))


class Entries(unittest.TestCase):
    def test_the_queue_takes_the_tests_that_are_neither_quick_nor_ignored(self):
        names = "a::b a::slow::c e2e::d::quick::e e2e::d::f"
        script = f'echo "e2e::g: test"; [ "$1" = --ignored ] || printf "%s: test\\n" {names}'
        self.assertEqual(entries.slow_tests(entries.shell(script)), ["a::slow::c", "e2e::d::f"])

    def test_a_function_ends_where_its_indentation_does(self):
        text = "mod slow {\n    async fn a() {\n        x;\n\n        y;\n    }\n\n    fn b() {}\n}\n"
        bodies = [match[0].split() for match in FUNCTION.finditer(text)]
        self.assertEqual(bodies, [["async", "fn", "a()", "{", "x;", "y;"], ["fn", "b()", "{}"]])

    def test_suites_name_targets_folders_and_releases_that_exist(self):
        targets = re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
        self.assertIn(suites.NEWEST_RELEASE, suites.RELEASES)
        for suite in suites.SUITES:
            self.assertTrue(suite.cases or suite.rest, suite.name)
            for command in [*suite.whole, *(case.command for case in suite.cases)]:
                self.assertIn(command.split()[1], targets)
            for pattern in suite.inputs.split():
                self.assertTrue(any(ROOT.glob(pattern.partition("*")[0] + "*")), pattern)
