"""The scaling rules of pretraining, and the size that fits a time."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from shoal.errors import UserError
from shoal.models.pretraining import lfm2
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import dial, scaling
from shoal.preparation.pretraining.scaling import Recipe
from shoal.preparation.pretraining.settings import recipe_for, stand_in
from shoal.utils.files import Source


def given(*overrides: str) -> Draft:
    return Draft(Source.parse('name = "new"', file="", overrides=overrides))


def test_any_size_gets_a_shape_of_that_size() -> None:
    for parameters in np.geomspace(scaling.SMALLEST, scaling.LARGEST, 60):
        shape = scaling.shape_for(parameters)
        tolerance = 0.08 if parameters < 2e6 else 0.03 if shape.width >= 768 else 0.02  # widths are aligned
        assert shape.parameters == pytest.approx(parameters, rel=tolerance)
        assert shape.heads * shape.head_width == shape.width
        assert shape.width <= shape.mlp_width <= 5 * shape.width


def test_the_rows_of_large_models_fill_the_blocks_of_k_quants() -> None:
    for parameters in np.geomspace(120e6, scaling.LARGEST, 60):
        shape = scaling.shape_for(parameters)
        assert shape.width % 256 == shape.mlp_width % 256 == 0


@pytest.mark.system
@pytest.mark.parametrize(("parameters", "vocab"), [(60e3, None), (124e6, 50_257)])
def test_the_count_is_that_of_transformers(parameters: float, vocab: int | None) -> None:
    shape = scaling.shape_for(parameters, vocab)
    with torch.device("meta"):
        model = lfm2(**stand_in(given(), recipe_for(given(), shape)).model.args)
    assert sum(parameter.numel() for parameter in model.parameters()) == shape.parameters


def test_at_its_reference_the_recipe_is_that_of_nanochat() -> None:
    recipe = recipe_for(given(), scaling.shape_for(135e6))
    shape = recipe.shape
    assert (shape.layers, shape.width, shape.head_width, shape.vocab) == (12, 768, 128, 32_768)
    assert (recipe.window, recipe.tokens_per_step, recipe.warmup) == (2048, 2**19, 40)
    assert recipe.tokens == pytest.approx(12 * shape.matrix_parameters, rel=0.001)
    assert recipe.learning_rate * 0.2 * 768**0.5 == pytest.approx(0.02, rel=0.02)  # in its scale of Muon's update


@pytest.mark.parametrize(
    ("parameters", "settings", "minutes"),
    [
        (1e6, (), 10),
        (124e6, (), 10),
        (560e6, (), 18),
        (560e6, ('run.checkpoint_interval="5 min"',), 5),
        (560e6, ("run.checkpoint_every=100",), 0),
    ],
)
def test_a_large_model_is_saved_less_often_unless_the_user_decides(
    parameters: float, settings: tuple[str, ...], minutes: int
) -> None:
    job = stand_in(given(*settings), recipe_for(given(), scaling.shape_for(parameters)))
    assert job.run.checkpoint_interval == 60 * minutes


def test_the_recipe_adapts_to_the_users_settings() -> None:
    settings = given("data.sequence=100", "batch.size=7", "model.args.num_hidden_layers=9")
    recipe = recipe_for(settings, scaling.shape_for(1e6), 70_000)
    assert (recipe.window, recipe.batch, recipe.steps, recipe.shape.layers) == (100, 7, 100, 9)


@pytest.mark.parametrize("time_s", [180, 3600, 36_000])
@pytest.mark.parametrize("peak_flops", [1e11, 1e14])
def test_the_size_fits_the_time_although_small_models_use_a_device_badly(time_s: float, peak_flops: float) -> None:
    def step_time(settings: Draft, recipe: Recipe) -> float:
        return recipe.flops_per_step / (peak_flops * min(1.0, recipe.shape.width / 1024))

    parameters = dial.parameters_for(time_s, given(), step_time, vocab=None, tokens=None)
    recipe = recipe_for(given(), scaling.shape_for(parameters))
    step_s = step_time(given(), recipe)
    filled = dial.fit_steps_to_time(time_s, recipe, step_s)
    assert dial.run_seconds(filled.steps, step_s) == pytest.approx(time_s, rel=0.01)
    assert filled.tokens == pytest.approx(recipe.tokens, rel=0.5)


@pytest.mark.parametrize("text", ["124M", "124m", "124 M", "0.124B", "1.24e8", "124,000,000", "124_000_000"])
def test_a_size_is_read_as_people_write_it(text: str) -> None:
    assert dial.dial_of(size=text, time=None, tokens=text) == dial.Dial(parameters=124_000_000, tokens=124_000_000)


@pytest.mark.parametrize(("text", "seconds"), [("3m", 180), ("90 min", 5400), ("1.5h", 5400), ("2d", 172_800)])
def test_a_time_is_read_as_people_write_it(text: str, seconds: float) -> None:
    assert dial.dial_of(size=None, time=text, tokens=None).time_s == seconds


@pytest.mark.parametrize(
    ("flag", "text"),
    [
        ("size", "124"),
        ("size", "large"),
        ("size", "1e999"),
        ("size", "1,5B"),
        ("tokens", "0"),
        ("tokens", "3 GB"),
        ("time", "10"),
        ("time", "500ms"),
    ],
)
def test_a_wrong_value_is_refused_by_its_flag(flag: str, text: str) -> None:
    with pytest.raises(UserError) as refusal:
        dial.dial_of(**{"size": None, "time": None, "tokens": None, flag: text})
    assert refusal.value.key == f"--{flag}"
