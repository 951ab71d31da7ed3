"""Whether this machine's versions of Shoal and torch can take part in a run."""

from __future__ import annotations

from pydantic import BaseModel, ConfigDict

import shoal
from shoal.core.checks.machines import is_same_pass, reference_pass
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job
from shoal.runtime.step.handshake import torch_release
from shoal.utils.installation import full_version, pip_command


class Versions(BaseModel):
    """The part of a run's manifest that has one form in every version, and is read first.

    `shoal` is a `full_version`, and only for messages.
    """

    model_config = ConfigDict(strict=True, frozen=True)
    protocol: int = 1
    shoal: str
    torch: str


def check_protocol(remote: Versions) -> None:
    """Raise a `UserError` unless this version of Shoal can train with the run's."""
    if remote.protocol != shoal.PROTOCOL:
        problem = (
            f"this run uses shoal {remote.shoal} (protocol {remote.protocol}),"
            f" and here is {full_version()} (protocol {shoal.PROTOCOL})"
        )
        hint = f"install version {remote.shoal} from the same clone or wheel as the host"
        if remote.protocol < shoal.PROTOCOL:
            hint = f"ask the host to update Shoal and continue with --resume, or {hint}"
        raise UserError(problem, hint=hint)


def check_torch(release: str, reference: list[float], job: Job, plan: Plan) -> None:
    """Raise a `UserError` unless this machine's torch can train with the run's `release`.

    Args:
        reference: the result of `reference_pass` with that release.
    """
    if release == torch_release():
        return
    if plan.runs_operator_graph:
        reason = "the run's stages are captured operators, which differ between releases"
    elif not is_same_pass(reference_pass(job), reference):
        reason = "a small forward pass has other results here; the releases of transformers may differ too"
    else:
        return
    problem = f"this run uses torch {release}, but this machine has {torch_release()}, and {reason}"
    raise UserError(problem, hint=pip_command("install", f"torch=={release}.*"))
