"""Three local tasks for lm-eval: multiple choice, perplexity and generation.

usage: evaluation.py MODEL        (needs lm-eval, transformers and torch; the tests need only lm-eval)

Run as a program, it writes transformers' results in f32 to `EXPECTED`.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from typing import Any

EXPECTED = Path(__file__).resolve().parents[1] / "data/smollm2-135m-lm-eval.json"
BATCH_SIZE = 64
DOCUMENTS = [
    {
        "question": f"Count: {number}, {number + 1},",
        "options": [str(number + 2), "mill"],
        "text": f"The mill ground {number} sacks of grain.",
    }
    for number in range(BATCH_SIZE)
]
TASKS: dict[str, dict[str, Any]] = {
    "multiple_choice": {"doc_to_text": "question", "doc_to_choice": "options", "doc_to_target": 0},
    "loglikelihood_rolling": {"doc_to_text": "", "doc_to_target": "text"},
    "generate_until": {
        "doc_to_text": "question",
        "doc_to_target": " {{options[0]}}",
        # As many stop strings as HumanEval has.
        "generation_kwargs": {"until": [",", "\n", ".", ";", "!"], "max_gen_toks": 3, "do_sample": False},
    },
}


def evaluate(model: str, arguments: str) -> dict[str, list[Any]]:
    """The log likelihoods or texts of each task."""
    from lm_eval import simple_evaluate
    from lm_eval.tasks import TaskManager

    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder) / "data.jsonl"
        data.write_text("\n".join(map(json.dumps, DOCUMENTS)))
        files = {"data_files": {"test": str(data)}, "cache_dir": folder}
        source = {"dataset_path": "json", "dataset_kwargs": files, "test_split": "test"}
        tasks = [{"task": kind, "output_type": kind, **source, **fields} for kind, fields in TASKS.items()]
        run = simple_evaluate(
            model,
            arguments,
            tasks,
            batch_size=BATCH_SIZE,
            task_manager=TaskManager(include_defaults=False),
            bootstrap_iters=0,
            torch_random_seed=None,
        )

    results = {kind: [one for sample in run["samples"][kind] for one in sample["filtered_resps"]] for kind in TASKS}
    results["multiple_choice"] = [round(score, 4) for score, _ in results["multiple_choice"]]
    results["loglikelihood_rolling"] = [round(score, 4) for score in results["loglikelihood_rolling"]]
    return results


if __name__ == "__main__":
    EXPECTED.write_text(json.dumps(evaluate("hf", f"pretrained={sys.argv[1]},dtype=float32,device=cpu")) + "\n")
