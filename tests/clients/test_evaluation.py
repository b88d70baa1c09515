"""Whole lm-eval tasks in batches of 64, under a memory cap."""

import json
from pathlib import Path

import evaluation
import pressure
import pytest
from conftest import MODEL


def test_lm_eval_gives_the_scores_of_transformers():
    with pressure.CappedCluster(3072) as cluster:
        pressure.serve(cluster, Path.home() / ".cache/millrace/models" / MODEL, "--dtype f32")
        arguments = f"model=model,base_url={cluster.url}/v1/completions,max_retries=1"
        results = evaluation.evaluate("local-completions", arguments)
    for task, expected in json.loads(evaluation.EXPECTED.read_text()).items():
        assert results[task] == pytest.approx(expected, abs=0.005), task
