"""The pool of run.py, with shell commands as jobs."""

import contextlib
import io
import tempfile
import unittest

import run
from run import Job


def shell(name, script):
    return Job(name, ["sh", "-c", script])


class Pool(unittest.TestCase):
    def summary(self, jobs, beside):
        with contextlib.redirect_stdout(io.StringIO()):
            return run.summary(run.run_pool(jobs, beside)).splitlines()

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
            self.assertEqual(self.summary([job], beside), ["0 passed, 0 failed"])
