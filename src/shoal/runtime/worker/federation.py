"""What a worker adds to `shoal.mixing.federated`: a privacy budget that outlasts epochs and runs, and notices."""

from __future__ import annotations

from shoal.core.plan import Plan
from shoal.core.privacy.noise import Budget
from shoal.job import Job
from shoal.mixing import Mixing, traits_of
from shoal.mixing.federated import Federated
from shoal.runtime.worker.epoch import History, RunOptions


class Federation:
    """The federated algorithm of one epoch.

    Raises:
        UserError: the ledger of the privacy budget cannot be read.
    """

    def __init__(self, mixing: Federated, run_options: RunOptions, history: History) -> None:
        self.mixing = mixing
        privacy, folder, world = mixing.options.privacy, run_options.folder, mixing.world
        if privacy is not None and history.budget is None:
            history.budget = Budget(privacy.epsilon, privacy.delta, folder and folder.ledger(world.me))
        mixing.budget = history.budget

    def take_notices(self) -> list[str]:
        notices, self.mixing.notices = self.mixing.notices, []
        return notices


def federation_of(mixing: Mixing, run_options: RunOptions, history: History) -> Federation | None:
    return Federation(mixing, run_options, history) if isinstance(mixing, Federated) else None


def refuse_unfederated_plan(job: Job, plan: Plan, *, pooled: bool) -> None:
    """Raise `UserError` if a federated job would send local state outside its rounds."""
    if (pooled or plan.experts) and traits_of(job.mixing.name, job.options.get("mixing")).federated:
        what = "replicates checkpoints, with local models," if pooled else "sends activations to experts"
        hint = 'write "data-parallel"'
        raise job.error("plan.name", f"this plan {what} on other members, which federated training forbids", hint=hint)
