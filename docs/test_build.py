"""The link checks of build.py find what is broken, in a small repository of their own."""

import subprocess
import tempfile
import unittest
from pathlib import Path

import build

GOOD = {
    "README.md": "# Home\n\n[A](docs/a.md#set---flag-twice-1) [all](docs/SUMMARY.md) [out](https://example.com/x.md)\n",
    "docs/SUMMARY.md": "# Manual\n\n[Home](../README.md)\n\n# Part\n\n- [A](a.md)\n",
    "docs/a.md": "# A\n\n## Set `--flag` twice\n\n## Set `--flag` twice\n\n[up](../README.md#home) [chart](../v.yaml)\n"
    "`[code](absent.md)`\n\n```text\n# Comment\n[code](absent.md)\n```\n",
    "v.yaml": "# See docs/a.md, `millctl docs a` and https://example.com/docs/other.md.\n",
}


class Links(unittest.TestCase):
    def repository(self, **more):
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        root = Path(scratch.name).resolve()
        subprocess.run(["git", "init", "--quiet", root], check=True)
        (root / "docs").mkdir()
        for name in {*GOOD, *more}:
            (root / name).write_text(GOOD.get(name, "") + more.get(name, ""))
        return root

    def test_good_links_pass_in_the_repository_and_in_the_site(self):
        root = self.repository()
        self.assertEqual(list(build.check_repository(root)), [])
        html = build.build(root, build.find_mdbook())
        self.assertEqual(list(build.check_site(html)), [])
        self.assertTrue(list(html.glob("searchindex*")))

    def test_each_broken_reference_is_reported(self):
        more = {
            "docs/a.md": "\n[x](gone.md) [y](#comment)\n",
            "docs/b.md": "# B\n",
            "main.rs": "//! `../docs/old.md`, docs/a.md#absent and `millctl docs lost`\n",
        }
        wanted = [
            "docs/a.md: gone.md: no such file",
            "docs/a.md: #comment: no such anchor",
            "docs/b.md: not in docs/SUMMARY.md",
            "main.rs: docs/old.md: no such file",
            "main.rs: docs/a.md#absent: no such anchor",
            "main.rs: docs/lost.md: no such file",
        ]
        self.assertCountEqual(build.check_repository(self.repository(**more)), wanted)

    def test_a_page_that_only_the_repository_has_is_reported_in_the_site(self):
        root = self.repository(**{"docs/a.md": "\n[notes](../NOTES.md)\n", "NOTES.md": "# Notes\n"})
        self.assertEqual(list(build.check_repository(root)), [])
        html = build.build(root, build.find_mdbook())
        self.assertEqual(list(build.check_site(html)), ["site: docs/a.html: ../NOTES.html: no such file"])
