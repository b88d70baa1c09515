"""One disaggregated cluster with SmolLM2-135M-Instruct in f32, on loopback, for all tests."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

# Before any client is imported: nothing may leave this machine.
os.environ.update(
    DO_NOT_TRACK="1",
    HF_DATASETS_OFFLINE="1",
    HF_HUB_DISABLE_TELEMETRY="1",
    HF_HUB_OFFLINE="1",
    LANGSMITH_TRACING="false",
    LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS="True",
    LITELLM_LOCAL_MODEL_COST_MAP="True",
    NO_PROXY="127.0.0.1",
    OPENAI_AGENTS_DISABLE_TRACING="1",
    OPENAI_API_KEY="EMPTY",
    OTEL_SDK_DISABLED="true",
    PYDANTIC_AI_NO_BANNER="1",
)

MODEL = "smollm2-135m-instruct"


@pytest.fixture(scope="session")
def url(tmp_path_factory):
    yield from cluster_of(MODEL, tmp_path_factory.mktemp("cluster"))


def cluster_of(name: str, folder: Path) -> Iterator[str]:
    """Yields the address of a cluster that serves one of the models that `make setup-test` fetches."""
    model = Path.home() / ".cache/millrace/models" / name
    assert model.exists(), f"{model} is missing; `make setup-test` fetches it"
    command = [Path(os.environ["MILLRACE_BIN"]) / "millctl", "local", "up", "--model", model, "--dir", folder / "dir"]
    command += [
        "--http",
        "127.0.0.1:0",
        "--dtype",
        "f32",
        "--coordinators",
        "1",
        "--prefill",
        "1",
        "--decode",
        "1",
        "--route",
        "split",
    ]
    environment = {**os.environ, "XDG_STATE_HOME": str(folder / "state")}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as cluster:
        try:
            word, address = cluster.stdout.readline().split()
            assert word == "ready"
            yield address.rstrip("/")
        finally:
            cluster.terminate()
