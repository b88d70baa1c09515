#!/usr/bin/env python3
"""Builds the manual as an mdBook site in target/site/html, and checks its links.

It checks every relative link and anchor in the repository's Markdown and in the built site, and every page that a
source file names. Links to other hosts are not followed. The exit code is 1 for a broken link, 2 if nothing was built.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from functools import lru_cache
from html.parser import HTMLParser
from pathlib import Path
from typing import Callable, Iterator
from urllib.parse import unquote, urlsplit

CHECKOUT = Path(__file__).resolve().parent.parent
MDBOOK_VERSION = "0.5.2"
MDBOOK_PACKAGE = f"https://conda.anaconda.org/conda-forge/linux-64/mdbook-{MDBOOK_VERSION}-hb17b654_0.conda"
# Of the program in that package.
MDBOOK_SHA256 = "524ba84a7efd4b54e59e9fb46758b1ef92494e2ac4f8c8de5ba31188492363bf"
# What the releases stored names the pages of their time.
UNCHECKED = ("tests/data/", "docs/test_build.py")
FENCE = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"`[^`]*`")
LINK = re.compile(r"\]\(([^)\s]+)\)")
NAMED_PATH = re.compile(r"(?<![\w/-])(?:\.\./)*(docs/[\w/-]+\.md(?:#[\w-]+)?)")
NAMED_COMMAND = re.compile(r"`millctl docs ([a-z][\w/-]*)`")


class Failure(Exception):
    """The site cannot be built."""


def find_mdbook() -> Path:
    """The pinned mdBook: from PATH, from the cache, or newly installed there."""
    if on_path := shutil.which("mdbook"):
        version = subprocess.run([on_path, "--version"], capture_output=True, text=True, check=False).stdout
        if version.split()[-1:] == [f"v{MDBOOK_VERSION}"]:
            return Path(on_path)
    cached = Path.home() / f".cache/millrace/mdbook-{MDBOOK_VERSION}"
    if not cached.is_file():
        install_mdbook(cached)
    return cached


def install_mdbook(target: Path) -> None:
    if not shutil.which("micromamba"):
        raise Failure(f"install micromamba, or run `cargo install --locked mdbook --version {MDBOOK_VERSION}`")
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        prefixes = ["--root-prefix", scratch, "--prefix", f"{scratch}/env"]
        if subprocess.run(["micromamba", "create", "-qy", *prefixes, MDBOOK_PACKAGE], check=False).returncode:
            raise Failure(f"micromamba could not install {MDBOOK_PACKAGE}")
        program = Path(scratch, "env/bin/mdbook")
        if (found := hashlib.sha256(program.read_bytes()).hexdigest()) != MDBOOK_SHA256:
            raise Failure(f"mdbook from {MDBOOK_PACKAGE} has sha256 {found}, not {MDBOOK_SHA256}")
        program.replace(target)


def repository_files(root: Path) -> list[Path]:
    """Tracked files, and new ones that git does not ignore."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=root, text=True).split("\0")
    return [root / name for name in names if (root / name).is_file() and not name.startswith(UNCHECKED)]


def markdown_links(page: Path) -> list[str]:
    return LINK.findall(CODE_SPAN.sub("", FENCE.sub("", page.read_text(encoding="utf-8"))))


@lru_cache(maxsize=None)
def markdown_anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the page's headings."""
    headings = re.findall(r"^#+ +(.*)$", FENCE.sub("", page.read_text(encoding="utf-8")), re.MULTILINE)
    slugs = Counter(re.sub(r"[^\w -]", "", LINK.sub("", text).lower()).replace(" ", "-") for text in headings)
    return {f"{slug}-{repeat}" if repeat else slug for slug, count in slugs.items() for repeat in range(count)}


class HtmlPage(HTMLParser):
    """The links and anchors of one built page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: list[str] = []
        self.anchors: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attrs if name == "id" and value)
        self.links += [value for name, value in attrs if name in ("href", "src") and value and tag != "base"]


def target_of(page: Path, link: str) -> Path | None:
    """The file that a link on `page` names, or None if it is on another host."""
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return None
    return Path(os.path.normpath(page.parent / unquote(url.path))) if url.path else page


def why_broken(page: Path, link: str, anchors_of: Callable[[Path], set[str]]) -> str | None:
    target, anchor = target_of(page, link), unquote(urlsplit(link).fragment)
    if target is None:
        return None
    if not target.is_file():
        return "no such file"
    if anchor and anchor not in anchors_of(target):
        return "no such anchor"
    return None


def check_repository(root: Path) -> Iterator[str]:
    """Broken links in Markdown, missing pages that any file names, and pages that the table of contents lacks."""
    contents = root / "docs/SUMMARY.md"
    listed = {contents, *(target_of(contents, link) for link in markdown_links(contents))}
    for path in repository_files(root):
        name, text = path.relative_to(root), path.read_text(encoding="utf-8", errors="replace")
        named = NAMED_PATH.findall(text) + [f"docs/{page}.md" for page in NAMED_COMMAND.findall(text)]
        links = {link: root / "README.md" for link in named}
        if path.suffix == ".md":
            links.update((link, path) for link in markdown_links(path))
            if name.parts[0] == "docs" and path not in listed:
                yield f"{name}: not in docs/SUMMARY.md"
        for link, base in links.items():
            if reason := why_broken(base, link, markdown_anchors):
                yield f"{name}: {link}: {reason}"


def check_site(html: Path) -> Iterator[str]:
    pages = {path: HtmlPage(path) for path in html.rglob("*.html")}
    for path, page in pages.items():
        for link in sorted(set(page.links)):
            if reason := why_broken(path, link, lambda target: pages[target].anchors if target in pages else set()):
                yield f"site: {path.relative_to(html)}: {link}: {reason}"


def stage(root: Path, book: Path) -> None:
    """Copies the listed pages and the files that they link to, in the repository's layout."""
    contents = root / "docs/SUMMARY.md"
    pages = {contents, *filter(None, (target_of(contents, link) for link in markdown_links(contents)))}
    linked = {target_of(page, link) for page in pages if page.is_file() for link in markdown_links(page)}
    for path in filter(None, pages | linked):
        if path.is_file() and root in path.parents:
            copy = book / "src" / path.relative_to(root)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy)
    summary = LINK.sub(lambda link: f"]({os.path.normpath('docs/' + link[1])})", contents.read_text(encoding="utf-8"))
    (book / "src/SUMMARY.md").write_text(f"{summary}\n---\n\n[All pages](docs/SUMMARY.md)\n", encoding="utf-8")
    for name in ("book.toml", "site.css"):
        shutil.copyfile(CHECKOUT / "docs" / name, book / name)


def build(root: Path, mdbook: Path) -> Path:
    """Returns the folder of the built site."""
    book = root / "target/site"
    shutil.rmtree(book, ignore_errors=True)
    stage(root, book)
    done = subprocess.run([mdbook, "build", book], capture_output=True, text=True, check=False)
    if done.returncode or "WARN" in done.stderr:
        raise Failure(f"mdbook build:\n{done.stderr}")
    return book / "html"


def main() -> int:
    argparse.ArgumentParser(description=__doc__).parse_args()
    problems = list(check_repository(CHECKOUT))
    try:
        if not problems:
            html = build(CHECKOUT, find_mdbook())
            problems = list(check_site(html))
            print(f"docs: the site is in {html / 'index.html'}")
    except Failure as error:
        print(f"docs: {error}", file=sys.stderr)
        return 2
    for problem in problems:
        print(f"docs: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
