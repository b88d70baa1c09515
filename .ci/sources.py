"""Finds the text of a test, and tells what has changed in the checkout."""

from __future__ import annotations

import hashlib
import re
import subprocess
from dataclasses import dataclass
from fnmatch import translate
from pathlib import Path
from typing import Iterator

ROOT = Path(__file__).resolve().parents[1]
# A formatted Rust or Python function: its first line, and the following lines that are empty or indented further.
FUNCTION = re.compile(r"^( *)(?:async )?(?:fn|def) (\w+)\(.*(?:\n+\1[ )].*)*", re.MULTILINE)


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


@dataclass(frozen=True)
class Source:
    """The text that defines a test, and its file. Both are empty if they are unknown."""

    path: str = ""
    text: str = ""

    @staticmethod
    def read(path: Path) -> Source:
        return Source(str(path.relative_to(ROOT)), path.read_text(encoding="utf-8"))


def definitions(path: Path) -> Iterator[tuple[str, Source]]:
    """The name and the text of each function in a file, except Rust's public ones."""
    file = Source.read(path)
    for match in FUNCTION.finditer(file.text):
        yield match[2], Source(file.path, match[0])


def matching(files: list[str], inputs: str) -> list[str]:
    """The files that are, or are below, one of the space-separated patterns."""
    patterns = [translate(word + ending) for word in inputs.split() for ending in ("", "/*")]
    return list(filter(re.compile("|".join(patterns)).match, files)) if patterns else []


class Checkout:
    """A work tree, compared with the commit `base`. Without git or that commit, nothing counts as changed."""

    def __init__(self, folder: Path, base: str) -> None:
        self.folder = folder
        self.base = base
        self.has_base = bool(self.git("rev-parse", "--verify", f"{base}^{{commit}}"))
        untracked = self.paths("ls-files", "--others", "--exclude-standard")
        self.changed = self.paths("diff", "--name-only", base) + untracked if self.has_base else []
        files = sorted(name for name in self.paths("ls-files") + untracked if (folder / name).is_file())
        self.file_digests = {name: digest((folder / name).read_bytes()) for name in files}
        self.input_digests: dict[str, str] = {}

    def git(self, *words: str) -> str:
        done = subprocess.run(["git", "-C", str(self.folder), *words], capture_output=True, check=False)
        return done.stdout.decode(errors="replace") if done.returncode == 0 else ""

    def paths(self, *words: str) -> list[str]:
        return self.git(*words, "-z").split("\0")[:-1]

    def digest(self, inputs: str) -> str:
        if inputs not in self.input_digests:
            rows = [name + self.file_digests[name] for name in matching(list(self.file_digests), inputs)]
            self.input_digests[inputs] = digest("".join(rows).encode())
        return self.input_digests[inputs]

    def has_changed(self, inputs: str) -> bool:
        return bool(matching(self.changed, inputs))

    def is_edited(self, source: Source) -> bool:
        return source.path in self.changed and source.text not in self.git("show", f"{self.base}:{source.path}")
