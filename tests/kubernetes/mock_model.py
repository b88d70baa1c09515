"""The model of the mock nodes."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from shell import CHECKOUT, run

sys.path.append(str(CHECKOUT / "tests/harness"))

import mock_text

NAME = "mock"
REPOSITORY = "test/mock"
CONTEXT_TOKENS = 262_144


def files() -> dict[str, bytes]:
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, NAME)
        # In another process, because its module `cluster` is not this folder's.
        script = f"import mock_cluster as m; m.write_model(m.Path({str(folder)!r}), {CONTEXT_TOKENS})"
        run("env", f"PYTHONPATH={CHECKOUT}/tests/load", sys.executable, "-Bc", script)
        mock_text.add_to(folder)
        return {file.name: file.read_bytes() for file in folder.iterdir()}
