"""The budgets of CI's jobs."""

import tempfile
import unittest
from pathlib import Path

import budgets

BUDGETS = {"build": 1000, "a": 100, "b": 50, "c": 20, "short": 1}


def failing(taken):
    return [line.split()[0] for line in budgets.overruns(taken, BUDGETS)]


class Budgets(unittest.TestCase):
    def test_a_job_fails_when_it_doubles_its_budget(self):
        self.assertEqual(failing({**BUDGETS, "a": 199}), [])
        self.assertEqual(failing({**BUDGETS, "a": 200}), ["a"])
        self.assertEqual(failing({"a": 200}), ["a"])

    def test_a_slower_machine_has_larger_budgets_also_with_a_warm_cache(self):
        slow = {job: 3 * seconds for job, seconds in BUDGETS.items()}
        self.assertEqual(failing({**slow, "build": 5}), [])
        self.assertEqual(failing({**slow, "b": 300}), ["b"])

    def test_a_faster_machine_has_the_same_budgets(self):
        fast = {job: seconds / 4 for job, seconds in BUDGETS.items()}
        self.assertEqual(failing({**fast, "a": 150}), [])

    def test_short_and_new_jobs_have_the_smallest_budget(self):
        self.assertEqual(failing({**BUDGETS, "short": 19, "new": 19}), [])
        self.assertEqual(failing({**BUDGETS, "short": 20, "new": 20}), ["short", "new"])

    def test_the_rows_of_single_tests_are_no_jobs(self):
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "times.tsv")
            path.write_text("name\tseconds\tcpu_seconds\njob\t20.0\t31.0\njob: a::long\t12.3\t\n")
            self.assertEqual(budgets.cpu_seconds(path), {"job": 31.0})
