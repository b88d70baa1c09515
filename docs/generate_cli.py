"""Writes docs/cli.md and a page for each program in docs/cli from their --help.

The binaries are those in MILLRACE_BIN, or in target/release.
"""

from __future__ import annotations

import argparse
import difflib
import os
import re
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Iterator

DOCS = Path(__file__).resolve().parent
PROGRAMS = ["millctl", "coordinator", "prefill-node", "decode-node", "millproxy", "millload"]
# An option that this many commands of a program have, word for word, is described once.
SHARED_MIN = 3
TIMEOUT_S = 60
# Wider than any paragraph of help.
UNWRAPPED_COLUMNS = 10_000
INTRO = """\
# CLI reference

`make docs` generates these pages from the programs' `--help`; to change them, edit the doc comments of their arguments.
Every command takes `-h` and `--help`, and every program `-V` and `--version`. For the commands that run nodes, `-h`
shows only the common flags. Help is 100 columns wide, or as wide as `COLUMNS` says, and never wider than the terminal.

| Program | Purpose |
|---|---|
"""


class Failure(Exception):
    """A program did not run, or its help has a form that this script does not know."""


@dataclass(frozen=True)
class Option:
    """A flag or positional argument, such as `-o, --output <OUTPUT>`, with its help on one line."""

    syntax: str
    text: str

    @property
    def name(self) -> str:
        return self.syntax.split(", ")[-1].split()[0]


@dataclass
class Command:
    """What the help of one program or subcommand says."""

    name: str
    about: list[str] = field(default_factory=list)
    usage: list[str] = field(default_factory=list)
    subcommands: list[str] = field(default_factory=list)
    options: list[Option] = field(default_factory=list)
    examples: list[str] = field(default_factory=list)


def help_of(binaries: Path, name: str) -> str:
    program, *words = name.split()
    # Help shows the values of variables, so the programs get none but the loader's, and no terminal.
    environment = {key: value for key, value in os.environ.items() if key == "LD_LIBRARY_PATH"}
    environment["COLUMNS"] = str(UNWRAPPED_COLUMNS)
    try:
        done = subprocess.run(
            [str(binaries / program), *words, "--help"],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            timeout=TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(f"{error}; build the programs, or set MILLRACE_BIN to their directory") from error
    if done.returncode:
        raise Failure(f"`{name} --help` exited with {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def parse_options(block: str) -> Iterator[Option]:
    """Reads both of clap's layouts: the help beside its option, and below it."""
    for entry in re.split(r"^(?= {2}\S| {6}--)", block, flags=re.MULTILINE)[1:]:
        syntax, text = re.split(r" {2,}|\n", entry.lstrip() + "\n", maxsplit=1)
        values = re.findall(r"^ +- ([\w-]+)(?:: +(.*))?$", text, re.MULTILINE)
        listed = "; ".join(f"`{value}`: {meaning}" if meaning else f"`{value}`" for value, meaning in values)
        text = re.sub(r"\s*Possible values:(\n +- .*)+", f" ({listed})".replace("\\", r"\\"), text)
        option = Option(syntax, re.sub(r"\[env: (\w+)=\]", r"[env: \1]", " ".join(text.split())))
        if option.name not in ("--help", "--version"):
            yield option


def parse(name: str, text: str) -> Command:
    command = Command(name)
    # A block is an unindented line, and the indented or empty lines after it.
    for block in re.split(r"^(?=\S)", text, flags=re.MULTILINE)[1:]:
        title, _, body = block.partition("\n")
        if title.startswith("Usage: "):
            command.usage = [line.strip() for line in block[len("Usage: ") :].strip().splitlines()]
        elif title == "Commands:":
            command.subcommands = [word for word in re.findall(r"^  (\S+)", body, re.MULTILINE) if word != "help"]
        elif title in ("Example:", "Examples:"):
            command.examples += [line.strip() for line in body.strip().splitlines()]
        elif title == "Arguments:" or (title.endswith(":") and body.lstrip().startswith("-")):
            command.options += parse_options(body)
        elif not body.strip():
            command.about.append(title)
        else:
            raise Failure(f"`{name} --help` has an unknown section: {title}")
    if not command.usage:
        raise Failure(f"`{name} --help` has no usage line")
    return command


def walk(binaries: Path, name: str) -> Iterator[Command]:
    """A command and all below it."""
    command = parse(name, help_of(binaries, name))
    yield command
    for subcommand in command.subcommands:
        yield from walk(binaries, f"{name} {subcommand}")


def shared_options(commands: list[Command]) -> list[Option]:
    """The most frequent form of each frequent option, so that a name in the shared table has one meaning."""
    shared: dict[str, Option] = {}
    for option, count in Counter(option for command in commands for option in command.options).most_common():
        if count >= SHARED_MIN and option.name.startswith("--"):
            shared.setdefault(option.name, option)
    return sorted(shared.values(), key=lambda option: option.name)


def prose(text: str) -> str:
    """Escapes what Markdown would take for markup, outside code spans."""
    parts = re.split(r"(`[^`]*`)", text)
    return "".join(part if part.startswith("`") else re.sub(r"([<*])", r"\\\1", part) for part in parts)


def link(title: str, heading: str) -> str:
    return f"[{title}](#{heading.replace(' ', '-')})"


def table(options: list[Option]) -> str:
    rows = [(f"`{option.syntax}`", prose(option.text)) for option in options]
    lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in rows]
    return "\n".join(["| Option | Meaning |", "|---|---|", *lines])


def section(command: Command, shared: list[Option], earlier: list[Command]) -> Iterator[str]:
    """The paragraphs of one command. One with the options of an earlier program refers to that."""
    yield f"{'#' * len(command.name.split())} {command.name}"
    yield from (prose(paragraph.rstrip(".") + ".") for paragraph in command.about)
    if command.subcommands:
        yield "Commands: " + ", ".join(link(word, f"{command.name} {word}") for word in command.subcommands) + "."
    if command.options or command.examples or not command.subcommands:
        yield "\n".join(["```text", *command.usage, *(f"$ {example}" for example in command.examples), "```"])
    twin = next((other for other in earlier if other.options == command.options), None)
    if twin and command.options:
        yield f"The options are those of [{twin.name}]({twin.name}.md)."
        return
    if own := [option for option in command.options if option not in shared]:
        yield table(own)
    if names := [f"`{option.name}`" for option in command.options if option in shared]:
        yield f"{link('Shared options', command.name.split()[0] + ' shared options')}: {', '.join(names)}."


def program_page(commands: list[Command], earlier: list[Command]) -> str:
    root, *below = commands
    shared = shared_options(commands)
    paragraphs = list(section(root, shared, earlier))
    if shared:
        paragraphs += [f"## {root.name} shared options", "Each command lists those that it takes.", table(shared)]
    for command in below:
        paragraphs += section(command, shared, earlier)
    return "\n\n".join(paragraphs) + "\n"


def pages(binaries: Path) -> dict[str, str]:
    """The text of the index and of each program's page, by path below docs/."""
    made = {"cli.md": INTRO}
    earlier: list[Command] = []
    for program in PROGRAMS:
        commands = list(walk(binaries, program))
        made[f"cli/{program}.md"] = program_page(commands, earlier)
        made["cli.md"] += f"| [{program}](cli/{program}.md) | {prose(commands[0].about[0].rstrip('.'))} |\n"
        earlier.append(commands[0])
    return made


def difference(name: str, fresh: str) -> str:
    stored = (DOCS / name).read_text(encoding="utf-8") if (DOCS / name).exists() else ""
    return "".join(difflib.unified_diff(stored.splitlines(True), fresh.splitlines(True), name, "--help"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing; fail with a diff if a page is stale")
    args = parser.parse_args()
    try:
        fresh = pages(Path(os.environ.get("MILLRACE_BIN") or DOCS.parent / "target/release").resolve())
    except Failure as error:
        print(f"generate_cli: {error}", file=sys.stderr)
        return 2
    if not args.check:
        (DOCS / "cli").mkdir(exist_ok=True)
        for name, text in fresh.items():
            (DOCS / name).write_text(text, encoding="utf-8")
        return 0
    if stale := "".join(difference(name, text) for name, text in fresh.items()):
        sys.stdout.write(stale)
        print("generate_cli: the CLI reference is stale; run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
