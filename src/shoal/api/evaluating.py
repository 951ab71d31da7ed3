"""`shoal.evaluate`: the scores of a published model, or of a run."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Any

from shoal.api import loaded_model, starting
from shoal.api.run import Data, PathLike
from shoal.launcher.model_source import is_model
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting


def evaluate(
    model: PathLike,
    data: Data | None = None,
    *,
    limit: int | None = None,
    sequence: int | None = None,
    quiet: bool = False,
) -> dict[str, Any]:
    """Score a language model on raw text, print the table, and return what ``shoal evaluate --json`` prints.

    Args:
        model: a name on the Hugging Face Hub, or the folder of a model, an adapter or a run.
        data: text files, a dataset on the Hub, or texts. For a run, as in `Run.evaluate`.
        limit: the most passages of 4 kB that are drawn from a longer text (default: 250).
        sequence: tokens per window (default: the model's context, up to 2,048).

    Raises:
        UserError: the model cannot be loaded or predicts no text, or the data has none.
    """
    name = os.fspath(model)
    if not is_model(name):
        with starting.open(name, quiet=quiet) as run:
            return run.evaluate(data, limit=limit, sequence=sequence)
    from shoal.evaluation.published import evaluate_model
    from shoal.integrations import in_memory

    loaded_model.check_positive(limit=limit, sequence=sequence)
    with tempfile.TemporaryDirectory() as folder, waiting("reading the data", silent=quiet) as tell:
        paths = () if data is None else in_memory.paths_of(data, Path(folder))
        evaluation = evaluate_model(name, paths, tell, limit=limit, sequence=sequence)
    if not quiet:
        echo("\n".join(evaluation.lines()).rstrip())
    return evaluation.to_json()
