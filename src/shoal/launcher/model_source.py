"""Opens a run so that its model can answer: for ``shoal chat``, ``evaluate`` and ``serve``, and the Python API."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from shoal.errors import UserError
from shoal.hub import repositories
from shoal.launcher.startup import fork_server
from shoal.utils.waiting import starting

if TYPE_CHECKING:
    from shoal.inference.answering import ModelSource


def is_model(name: str) -> bool:
    """Whether `name` is a model or an adapter, in a folder or on the Hub, and not a run."""
    if any((Path(name).expanduser() / file).is_file() for file in ("config.json", repositories.ADAPTER_CONFIG)):
        return True
    return repositories.is_name(name, Path.cwd()) and not Path(name).parent.is_dir() and not name.startswith("runs/")


@contextmanager
def model_source(
    run: Path, *, step: int | None, peer: str | None, stages: bool | None, silent: bool, is_command: bool = True
) -> Iterator[ModelSource]:
    """Open `run`. Any workers that are started for it end with this context.

    Args:
        is_command: as for `ModelSource`.

    Raises:
        UserError: it is no run, its base model is missing, or the options conflict.
    """
    if stages and (step is not None or peer is not None):
        problem = "the stages answer with the best or the newest state"
        raise UserError(problem, key="--stages", hint="leave it out, or --step and --peer")
    with ExitStack() as stack:
        server = stack.enter_context(fork_server(starting(silent=silent))) if stages else None
        with starting(silent=silent):
            from shoal.analysis.report.measured import run_folder
            from shoal.inference.answering import ModelSource
            from shoal.preparation.prepare import read
            from shoal.preparation.relocation import check_base_model

        prepared = read(run_folder(run))
        check_base_model(prepared.job, prepared.folder)
        yield ModelSource(
            prepared=prepared, stack=stack, step=step, peer=peer, stages=stages, server=server, is_command=is_command
        )
