"""From a user's options to the settings of a job, for a launch and for the commands that only plan."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from shoal.utils.progress import Tell

if TYPE_CHECKING:
    from shoal.cluster import Cluster
    from shoal.job import Job

PLANNING = "planning the run"


def all_overrides(
    job: Path, overrides: Sequence[str] | None, *, steps: int | None = None, recipe: str | None = None
) -> list[str]:
    """The overrides of a job in order: the recipe's and those that keep written keys, then ``--set``, then ``--steps``.

    Raises:
        UserError: there is no such recipe, or it would replace the job's model.
    """
    from shoal.job import recipes
    from shoal.launcher.recipe_check import checked_overrides
    from shoal.utils.files import job_file_of

    return [
        *(checked_overrides(job_file_of(job), recipes.load(recipe), overrides or ()) if recipe else ()),
        *(overrides or []),
        *([f"run.steps={steps}"] if steps is not None else []),
    ]


def function_name(text: str) -> str:
    """``folder.file:function`` for ``folder/file.py:function`` below the working folder; any other `text` as it is."""
    file, _, function = text.rpartition(":")
    path = Path(os.path.abspath(file))
    if path.suffix != ".py" or not path.is_relative_to(Path.cwd()):
        return text
    return f"{'.'.join(path.relative_to(Path.cwd()).with_suffix('').parts)}:{function}"


def settled(job: Job, cluster: Cluster, *, tell: Tell) -> Job:
    """Resolve a policy and the "auto" settings with `shoal.analysis.predict.settle`, imported only if needed."""
    from shoal.job import AUTO

    if AUTO not in (job.mixing.bucket, job.plan.fuse) and not job.mixing.undecided:
        return job
    from shoal.analysis.predict import settle

    tell(0, 0, "measuring the model")
    chosen = settle(job, cluster, progress=tell)
    tell(0, 0, PLANNING)
    return chosen
