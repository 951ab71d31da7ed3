"""Keeps a recipe from replacing the job's model, and names the other written keys that it replaces."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from pathlib import Path

from pydantic import ValidationError

from shoal.errors import Notice
from shoal.job.model import CLIP, Model
from shoal.job.recipes import Recipe, merging
from shoal.utils import toml
from shoal.utils.files import Source
from shoal.utils.units import FILE


def checked_overrides(job: Path, recipe: Recipe, overrides: Sequence[str]) -> list[str]:
    """Those that apply `recipe` to `job`, which is compared with and without it; `overrides` apply to both.

    Raises:
        UserError: the recipe would replace the job's model, or drop its weights, adapters or loss.
    """
    applying = [*recipe.overrides, *merging.restoring_overrides(recipe, Source.read(job))]
    without = Source.read(job, overrides=overrides)
    under = Source.read(job, overrides=[*applying, *overrides])
    _check_model_is_kept(recipe, without, under)
    replaced = merging.replaced_keys(without, under).items()
    if keys := [f"{key} = {toml.inline(value)}" for key, value in replaced if not key.startswith("model.args")]:
        text = f"--recipe {recipe.name} replaces the job's {', '.join(keys)}; --set keeps a key"
        warnings.warn(text, Notice, stacklevel=2)
    return applying


def _check_model_is_kept(recipe: Recipe, source: Source, under: Source) -> None:
    own = _model(source)
    combined = _model(under)
    if own is None or combined is None or own.factory == combined.factory:
        return
    problem = f"--recipe {recipe.name} trains its own architecture from scratch ({combined.factory})"
    if own.pretrained is not None:
        hint = "choose another recipe for a pretrained model, such as fusionllm, or remove this key"
        if combined.factory == CLIP:
            hint = f'if it is a CLIP model, add factory = "{CLIP}"; otherwise choose another recipe, such as fedavg'
        raise source.error("model.pretrained", problem, hint=hint)
    default = Model()
    replaced = [key for key, value in own if value not in (getattr(default, key), getattr(combined, key))]
    for key in replaced:
        if key != "args":
            raise source.error(f"model.{key}", problem, hint="choose another recipe, or remove this key")
    if replaced:
        warnings.warn(f"{problem} and ignores model.args; set its sizes with --set model.args=…", Notice, stacklevel=2)


def _model(source: Source) -> Model | None:
    """None if the table is invalid, which loading the job reports."""
    try:
        return Model.model_validate(source.raw.get("model", {}), context=FILE)
    except ValidationError:
        return None
