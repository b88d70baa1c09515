"""The pool of run.py, with shell commands as jobs."""

import contextlib
import io
import os
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path

import run
from run import Job


def shell(name, script):
    return Job(name, ["sh", "-c", script])


class Pool(unittest.TestCase):
    def summary(self, jobs, beside):
        with contextlib.redirect_stdout(io.StringIO()):
            return run.summary(run.run_pool([*jobs, beside])).splitlines()

    def test_a_failure_hides_no_other_job(self):
        failing = "echo 'test a::b ... FAILED <0.1s>'; echo 'test result: FAILED. 2 passed; 1 failed'; exit 101"
        jobs = [shell("first", failing), shell("crash", "kill -9 $$"), Job("absent", ["/absent"])]
        jobs.append(shell("python", r"printf 'Ran 4 tests in 0.1s\n\nOK\n'"))
        lines = self.summary(jobs, shell("clusters", "echo 'test result: ok. 1 passed; 0 failed'"))
        others = [f"FAILED {name}: see its output above" for name in ("crash", "absent")]
        self.assertEqual(lines, ["FAILED first: a::b", *others, "7 passed, 3 failed"])

    def test_the_clusters_get_the_lock_once_the_other_jobs_have_ended(self):
        with tempfile.TemporaryDirectory() as folder:
            locked = f'flock --nonblock "$MILLRACE_TEST_LOCK" true || touch {folder}/refused; touch {folder}/tried'
            beside = shell("clusters", f'{locked}; flock "$MILLRACE_TEST_LOCK" cat {folder}/refused {folder}/ended')
            job = shell("job", f"until [ -e {folder}/tried ]; do sleep 0.01; done; touch {folder}/ended")
            self.assertEqual(self.summary([job], beside), ["2 passed, 0 failed"])

    def test_a_background_job_takes_no_core_from_the_others(self):
        with tempfile.TemporaryDirectory() as folder:
            # Each job ends only once all have begun.
            cores = len(os.sched_getaffinity(0))
            script = f"mktemp -p {folder}; until [ $(ls {folder} | wc -l) = {cores + 1} ]; do sleep 0.01; done"
            jobs = [replace(shell("job", script), timeout_s=60)] * cores
            background = replace(jobs[0], name=f"{run.BACKGROUND}job")
            self.assertEqual(self.summary(jobs, background), [f"{cores + 1} passed, 0 failed"])

    def test_a_job_that_outlasts_the_timeout_fails_with_that_reason(self):
        result = run.execute(Job("endless", ["sleep", "600"], timeout_s=0.05))
        self.assertFalse(result.has_passed)
        self.assertIn("timed out", result.output)

    def test_a_filter_that_matches_no_test_fails(self):
        self.assertFalse(run.execute(shell("python", r"printf '\nRan 0 tests in 0.0s\n\nOK\n'")).has_passed)

    def test_ci_runs_every_test_that_needs_no_cluster_and_some_that_do(self):
        for test, expected in [
            ("route::a", ["quick"]),
            ("route::slow::a", ["marked", "long"]),
            ("slow::a", ["marked", "long"]),
            ("slow::extended_a", ["long"]),
            ("e2e::upgrade::quick::a", ["quick"]),
            ("e2e::upgrade::a", ["marked", "long"]),
            ("e2e::lora::ci_a", ["marked", "long"]),
            ("e2e::lora::a", ["long"]),
        ]:
            tiers = [tier for tier in ("quick", "marked", "long") if run.is_in_tier(tier, test)]
            self.assertEqual(tiers, expected, test)

    def test_a_run_ends_with_its_slowest_tests(self):
        output = "".join(f"test a::t{number} ... ok <{number}.0s>\n" for number in range(12))
        lines = run.costs([run.Result("job", True, 20.0, 31.0, output)]).splitlines()
        self.assertEqual([lines[1], lines[-2]], ["  11.0 s  job: a::t11", "   2.0 s  job: a::t2"])
        self.assertEqual(lines[-1], "all jobs took 31 s of CPU")

    def test_an_orphan_in_another_session_ends_with_its_job(self):
        for ending in ("true", "kill $PPID; sleep 600"):
            with self.subTest(ending), tempfile.TemporaryDirectory() as folder:
                script = f"cd {folder}; (trap '' INT TERM; env -i setsid sleep 600 & echo $! >pid); {ending}"
                self.assertEqual(run.execute(shell("job", script)).has_passed, ending == "true")
                self.assertFalse(Path("/proc", Path(folder, "pid").read_text().strip()).exists())

    def test_the_record_has_each_job_and_its_long_tests(self):
        output = "test a::short ... ok <0.002s>\ntest a::long ... ok <12.340s>\nturn of e2e::b: 7.5 s, shared\n"
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "times.tsv")
            run.record_times([run.Result("job", True, 20.0, 31.0, output)], path)
            rows = path.read_text().splitlines()
        self.assertEqual(rows, ["job\t20.0\t31.0", "job: a::long\t12.3\t", "job: e2e::b\t7.5\t"])
