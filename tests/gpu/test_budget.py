"""A micro-batch on a GPU costs no more operators, bytes and waits than it does with peft."""

from __future__ import annotations

import json
import sys

import pytest

import forks
from shoal.cluster.cards import OPERATORS_PER_NEW_LAYER

pytestmark = pytest.mark.system

SIZES = {
    "vocab_size": 8192,
    "num_hidden_layers": 32,
    "hidden_size": 256,
    "intermediate_size": 896,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
}


def test_a_micro_batch_stays_within_its_budget() -> None:
    ran = forks.run([sys.executable, "-m", "gpu.counting", json.dumps(SIZES), "128"])
    assert ran.returncode == 0, ran.stderr
    counts = json.loads(ran.stdout)
    for kind in ("published", "nf4"):
        own, reference = counts[f"shoal {kind}"], counts[f"peft {kind}"]
        assert 0 < own["operators"] <= reference["operators"], counts
        assert 0 < own["bytes"] <= reference["bytes"], counts
        assert own["synchronisations"] <= reference["synchronisations"] + 1, counts  # it counts the labelled positions


def test_predictions_assume_the_operators_that_a_new_model_has() -> None:
    ran = forks.run([sys.executable, "-m", "gpu.counting"])
    assert ran.returncode == 0, ran.stderr
    assert json.loads(ran.stdout) == pytest.approx(OPERATORS_PER_NEW_LAYER, rel=0.1)


def test_a_round_of_streamed_deltas_takes_few_operators_whatever_the_buckets() -> None:
    ran = forks.run([sys.executable, "-m", "gpu.delta_counting", json.dumps([[2, 2, 0], [2, 20, 0], [4, 9, 0.5]])])
    assert ran.returncode == 0, ran.stderr
    few, many, group = json.loads(ran.stdout)
    assert few == many
    assert 0 < many["operators"] <= 300
    assert many["synchronisations"] == 1
    assert group["operators"] <= 300
    assert group["synchronisations"] <= 2
