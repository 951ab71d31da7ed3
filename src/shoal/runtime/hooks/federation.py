"""What a worker adds to `shoal.mixing.federated`: a privacy budget that outlasts epochs and runs, and reports."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from shoal.core.plan import Plan
from shoal.core.privacy.noise import Budget
from shoal.core.world import Work
from shoal.job import Job
from shoal.mixing import traits_of
from shoal.mixing.federated import Federated, Options
from shoal.runtime.loop.epoch_loop import LoopHook, Training
from shoal.runtime.loop.lifecycle import BudgetChecked
from shoal.runtime.loop.report_fields import PrivacyFields
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.trainer import StepHook
from shoal.utils import registry


class BatchLimit(StepHook):
    """Trains on only as many samples as the algorithm allows this worker."""

    def __init__(self, mixing: Federated) -> None:
        self._mixing = mixing

    def select(self, samples: Sequence[int]) -> Sequence[int]:
        return samples[: self._mixing.batch_limit]


class Federation(LoopHook):
    """The federated algorithm of one epoch.

    Args:
        open_budget: given ε and δ, returns this worker's budget; the same in all epochs.

    Raises:
        UserError: the ledger of the privacy budget cannot be read.
    """

    def __init__(self, training: Training, mixing: Federated, open_budget: Callable[[float, float], Budget]) -> None:
        self._training = training
        self._mixing = mixing
        self._history = history = training.history
        self.global_model = mixing.global_model
        privacy = mixing.options.privacy
        mixing.budget = None if privacy is None else open_budget(privacy.epsilon, privacy.delta)
        mixing.on_round = history.attendance.add_round

    async def begin_epoch(self, done: int) -> None:
        training = self._training
        await self._mixing.enter(done)
        await self._report(done)
        if has_sites(training.job):
            # The global model is unchanged during the first round, in which the members bring their held-out data.
            training.baseline_due = done < min(self._mixing.options.period, training.job.run.steps)
            if training.baseline_due:
                self._history.outdate_evaluation()

    async def begin_waiting(self, done: int) -> None:
        await self._mixing.open(done)  # members that come may be further in the same round

    async def after_step(self, done: int) -> None:
        if self._mixing.awaited(done - 1) == done - 1:
            await self._report(done)

    def round_interrupted(self, done: int) -> bool:
        return self._mixing.round_interrupted(done)

    async def _report(self, done: int) -> None:
        """Show what the last round has brought, and end the run if the privacy budgets allow no other."""
        mixing = self._mixing
        training = self._training
        for texts, show in ((mixing.notices, training.tell), (mixing.warnings, training.run_options.tell)):
            while texts:
                show(Report(kind="note", fields={"step": done, "text": texts.pop(0)}))
        self._history.record(BudgetChecked(exhausted=mixing.exhausted))
        if mixing.exhausted:
            training.stopping.last_step = done - 1
        budget = mixing.budget
        privacy = mixing.options.privacy
        period = mixing.options.period
        if budget is None or privacy is None or not mixing.world.numeric:
            return
        steps = mixing.context.steps or done
        rounds = 0 if done == steps else -(-steps // period) - done // period
        work = Work("budget", lane="update", slow=True)
        own, left = await mixing.world.run(lambda: (budget.spent, budget.releases_left(privacy.noise, rounds)), work)
        exhausted = mixing.exhausted
        spent = [own]
        if mixing.options.secure:
            spent.append(await mixing.world.run(partial(budget.spent_towards_member, mixing.options.fewest), work))

        def then(rows: list[list[float]]) -> None:
            epsilon, *towards_member = max(rows)
            fields: PrivacyFields = {
                "step": done,
                "epsilon": epsilon,
                "own": own,
                "limit": budget.limit,
                "delta": budget.delta,
                "rounds_left": left,
                "exhausted": exhausted,
            }
            if towards_member:
                fields["member_epsilon"] = towards_member[0]
            training.tell(Report(kind="privacy", fields=fields))

        training.meter.gather("privacy", done, spent, then)


def has_sites(job: Job) -> bool:
    """Whether each member brings data of its own."""
    return job.data.private and job.data.split is None and isinstance(job.options.get("mixing"), Options)


def members_needed(job: Job, t: int, *, min_members: int, assembled: bool) -> int:
    """The members that an elastic run needs for step `t`.

    A run with private data needs enough for a round to count. It also needs `min_members` until they have `assembled`,
    after each start, and during the first round. Later a majority of them is enough: with fewer, two groups that have
    lost each other could both finish, with different models.
    """
    options = job.options.get("mixing")
    if not has_sites(job) or not isinstance(options, Options):
        return 1
    if assembled and t >= options.period:
        return max(options.fewest, min_members // 2 + 1)
    return max(options.fewest, min_members)


def refuse_unfederated_plan(job: Job, plan: Plan, *, pooled: bool) -> None:
    """Raise `UserError` if a federated job would send local state outside its rounds."""
    if job.data.private:  # a joining member did not make the plan
        named = [(registry.split(sync.mixing)[0], registry.options("mixing", sync.mixing)) for sync in plan.sync]
        if plan.pipelined or plan.experts or not all(traits_of(*each).federated for each in named):
            problem = "this run's plan would send activations or gradients of private data to other members"
            raise job.error("data.private", problem, hint='it needs the plan "data-parallel" and mixing "federated"')
    if (pooled or plan.experts) and traits_of(job.mixing.name, job.options.get("mixing")).federated:
        leak = "replicates checkpoints, with local models," if pooled else "sends activations to experts"
        hint = 'write "data-parallel"'
        raise job.error("plan.name", f"this plan {leak} on other members, which federated training forbids", hint=hint)
