"""Two routine jobs on three machines, with a tiny real model: neither may fail a request or end an answer early."""

from __future__ import annotations

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Iterator

from release import CHART, Release
from rollouts import WATCH_S, weights
from shell import CHECKOUT, check, wait_for

DATA = CHECKOUT / "tests/data"
BASE, TUNED = "test/tiny", "test/tiny-tuned"
OUTPUT_TOKENS = 48
POOLS = ("prefill", "decode")
TINY: dict[str, object] = {
    "models": {"mock": None, "tiny": {"huggingFace": BASE, "dtype": "f32", "lora": {"cacheSize": "100MiB"}}},
    **{f"{pool}.{field}": [] for pool in POOLS for field in ("extraArgs", "extraEnv")},
}


def repositories() -> dict[str, dict[str, bytes]]:
    """The fine-tune differs in the lowest bit of one weight, so that it has the same answers."""
    folders = (DATA / "tiny-llama-gqa-tied", DATA / "byte-tokenizer")
    base = {file.name: file.read_bytes() for folder in folders for file in folder.iterdir()}
    tuned = bytearray(base["model.safetensors"])
    tuned[8 + int.from_bytes(tuned[:8], "little")] ^= 1
    return {BASE: base, TUNED: {**base, "model.safetensors": bytes(tuned)}}


def pending_decode_pool(release: Release) -> None:
    """New weights roll out while no machine takes the decode pool's new pod."""
    release.upgrade({**TINY, "prefill.replicas": 3, "decode.replicas": 2})
    before = weights(release, "serving")["fingerprint"]
    tuned: dict[str, object] = {"models.tiny.huggingFace": TUNED}

    with asking(release, "tiny"):
        release.helm("upgrade", "millrace", CHART, *release.values({**tuned, "decode.nodeSelector": {"gpu": "none"}}))
        wait_for("half of the prefill pool", lambda: len(weights(release, "standby")["nodes"]) == 2)
        time.sleep(WATCH_S)
        serving = weights(release, "serving")
        roles = [sum(role in name for name in serving["nodes"]) for role in POOLS]
        check(serving["fingerprint"] == before and roles == [2, 2], f"while a pod is pending, these serve: {serving}")

        release.upgrade(tuned)
    after = weights(release, "serving")
    check(after["fingerprint"] != before and len(after["nodes"]) == 5, f"after the rollout, these serve: {after}")


def deleted_adapter(release: Release) -> None:
    """A trainer deletes its adapter's directory, a new image replaces every pod, and the release is reinstalled."""
    release.upgrade({**TINY, **mount_trainer(release)})
    release.millctl("lora", "add", "policy", "/trainer")
    check(answer(release, "policy") != answer(release, "tiny"), "the adapter changes nothing")

    release.kubectl("delete", "configmap", "trainer")
    before = set(release.pods("prefill,decode"))
    with asking(release, "policy"):
        release.upgrade({"image.tag": "next"})
    check(not before & set(release.pods("prefill,decode")), "an old pod is left")
    check(release.millctl("lora", "list")["adapters"][0]["missing_on"] == [], "a new pod lacks the adapter")

    expected = answer(release, "policy")
    release.helm("uninstall", "millrace", "--cascade=foreground", "--wait")
    release.upgrade({})
    check(answer(release, "policy") == expected, "the adapter has not outlasted its nodes")


def mount_trainer(release: Release) -> dict[str, object]:
    """Creates the ConfigMap `trainer` with an adapter. Returns the settings that mount it at /trainer."""
    files = [f"--from-file={file}" for file in (DATA / "lora/plain").glob("adapter_*")]
    release.kubectl("create", "configmap", "trainer", *files)
    mounts: dict[str, object] = {}
    for component in ("coordinator", *POOLS):
        mounts[f"{component}.extraVolumes"] = [{"name": "trainer", "configMap": {"name": "trainer", "optional": True}}]
        mounts[f"{component}.extraVolumeMounts"] = [{"name": "trainer", "mountPath": "/trainer"}]
    return mounts


def answer(release: Release, model: str) -> list[int]:
    prompt = list(range(5, 45))
    status, response = release.complete(
        model=model, prompt=prompt, max_tokens=OUTPUT_TOKENS, ignore_eos=True, return_token_ids=True
    )
    check(status == 200, f"a request failed: {status} {response}")
    return list(response["choices"][0]["token_ids"])


@contextlib.contextmanager
def asking(release: Release, model: str) -> Iterator[None]:
    """Repeats one request until the block ends, and once more after it. Every answer must be whole and the same."""
    expected = answer(release, model)
    check(len(expected) == OUTPUT_TOKENS, f"the first answer has {len(expected)} tokens")
    is_over = threading.Event()

    def ask() -> list[list[int]]:
        answers = []
        while not is_over.wait(0.2):
            answers.append(answer(release, model))
        return [*answers, answer(release, model)]

    with ThreadPoolExecutor(1) as pool:
        asker = pool.submit(ask)
        try:
            yield
        finally:
            is_over.set()
        answers = asker.result()
    check(all(each == expected for each in answers), "an answer has changed or ended early")
    print(f"  {len(answers)} answers were whole and unchanged")
