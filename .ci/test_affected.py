"""The choice of slow tests, on a repository of its own."""

import affected
from affected import GROUPS, Group, run
from suites import History
from test_suites import Repository

A = Group("a tests", "a", ("job a::",))
B = Group("b tests", "b", ("job b::",))
TESTS = [f"job {module}::{number}" for module in "abc" for number in range(8)]
ENDED = "\ntest result: FAILED. 3 passed; 1 failed\n"


class Choice(Repository):
    def choices(self):
        self.history = History(self.folder, self.folder / "passed.json")
        return [affected.choose(group, TESTS, self.history) for group in (A, B)]

    def run_ci(self, has_passed=True, output=""):
        """Returns how many tests of each group ran."""
        choices = self.choices()
        affected.note(choices, [run.Result("job", has_passed, 0, 0, output)], self.history)
        return [len(choice.chosen) for choice in choices]

    def test_a_change_runs_its_group_whole_until_it_passes(self):
        self.assertEqual(self.run_ci(), [2, 2])
        self.commit(5, a="new")
        self.assertEqual(self.run_ci(), [8, 2])
        self.assertEqual(self.run_ci(), [2, 2])

    def test_the_commits_of_one_rotation_run_every_test_once(self):
        self.choices()
        chosen = []
        for self.history.head in ("f0", "f1", "f2", "f3"):
            chosen += affected.choose(A, TESTS, self.history).chosen
        self.assertEqual(sorted(chosen), TESTS[:8])

    def test_the_next_commit_cannot_rotate_a_failure_away(self):
        name = self.choices()[1].chosen[0].partition(" ")[2]
        self.run_ci(has_passed=False, output=f"test {name} ... FAILED{ENDED}")
        self.commit(5, other="newer")
        self.assertEqual(self.run_ci(), [2, 8])

    def test_a_job_that_crashes_makes_all_its_groups_due(self):
        self.run_ci(has_passed=False, output="test c::1 ... FAILED\nKilled")
        self.assertEqual(self.run_ci(), [8, 8])

    def test_a_test_in_no_group_always_runs_and_the_report_counts_the_rest(self):
        self.commit(5, a="new")
        choices = self.choices()
        job = affected.without(run.Job("job", ["tests", "slow::"]), TESTS, set(choices[1].left_out))
        self.assertEqual(job.command[:3], ["tests", "slow::", "--exact"])
        self.assertEqual([name[0] for name in job.command[3:]], list("a" * 8 + "b" * 2 + "c" * 8))
        self.assertEqual(
            affected.report(choices), "ci: left out of the b tests: 6 of 8 (their inputs have not changed)\n"
        )

    def test_a_change_to_the_router_or_the_api_leaves_the_engine_groups_to_rotation(self):
        expected = {
            "crates/core/src/route/choose.rs": ["routing clusters"],
            "crates/api/src/adapters.rs": ["API clusters"],
            "kernels/simd/src/lib.rs": ["kernel tests", "model tests", "family clusters"],
            "docs/api.md": [],
        }
        for path, due in expected.items():
            self.history = History(self.folder, None)
            self.history.base = self.history.head
            (self.folder / path).parent.mkdir(parents=True)
            self.commit(5, **{path: "new"})
            self.assertEqual([group.name for group in GROUPS if self.history.is_due(group)], due, path)

    def test_every_input_names_files_of_this_project(self):
        self.assert_names_files({pathspec for group in GROUPS for pathspec in group.inputs.split()})
