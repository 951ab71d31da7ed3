"""The report of a worker's start, its progress reports, and the warnings that come with them."""

from __future__ import annotations

from collections.abc import Callable

from shoal.core.tasks import task_of
from shoal.core.world import Peer
from shoal.data.accounting import accounting_of
from shoal.errors import UserError
from shoal.job import Job
from shoal.runtime.loop.contributions import contribution, contribution_fields, workload
from shoal.runtime.loop.cross_check import bounded_mean, has_majority
from shoal.runtime.loop.divergence import Losses
from shoal.runtime.loop.epoch import Epoch, RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.report_fields import RefusedFields, StartFields, StepFields
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.meter import Meter
from shoal.runtime.step.setup import Parts
from shoal.utils.text import names


def start_fields(job: Job, epoch: Epoch, first_step: int) -> StartFields:
    """The fields of the report that announces a worker's first epoch."""
    plan = epoch.plan
    loaded = epoch.parts.loaded
    task = task_of(job)
    accounting = None if loaded is None else accounting_of(loaded.corpus)
    tokens = plan.tokens_per_sample
    if loaded is not None and epoch.parts.trainer.pipeline.costs is None:
        tokens = loaded.corpus.tokens_per_sample
    return {
        "peers": list(plan.peers),
        "steps": job.run.steps,
        "first_step": first_step,
        "parameters": sum(piece.numel for spec in plan.blocks for piece in spec.slices),
        "tokens_per_step": job.batch.size * tokens,
        "task": task,
        "samples_per_step": job.batch.size,
        "baselines": {} if loaded is None else dict(loaded.corpus.baselines()),
        "data": None if accounting is None else accounting.to_json(lengths=False),
        **epoch.fields,
    }


class StepReporter:
    """One worker's part in the progress reports.

    Args:
        tell: as `Training.tell`.
    """

    def __init__(
        self, epoch: Epoch, run_options: RunOptions, history: History, meter: Meter, tell: Callable[[Report], None]
    ) -> None:
        self._epoch = epoch
        self._world = epoch.world
        self._run_options = run_options
        self._history = history
        self._meter = meter
        self._tell = tell
        self._spares: tuple[Peer, ...] = ()
        """The members that reports do not wait for. The first one does, since they may have trained before."""
        self._frozen = _untrained(epoch, requires_grad=False)

    def report(self, done: int, parts: Parts) -> None:
        """Sum the losses since the last report over all workers, in the background, and report them."""
        world = self._world
        peers = world.peers
        pipeline = parts.trainer.pipeline
        tally, began = self._history.interval.close()
        values = [tally.loss, tally.weight, float(world.sent_bytes), float(world.received_bytes)]
        if world.open:  # elastic members may be steps apart, so each measures its own throughput
            values.append(tally.weight / tally.seconds if tally.seconds > 0 else 0.0)
            values += contribution(tally)
        first = self._history.interval.first_step
        watch = self._history.watch
        watched = [first.loss, first.weight, float(watch.failed_steps), float(watch.scored_steps)]
        counter = pipeline.trained
        predictions = counter.take()

        def report_sums(rows: list[list[float]]) -> None:
            self._history.interval.confirm()
            self._judge(done, parts, [Losses(*row[:2], *row[-len(watched) :]) for row in rows])
            rows = [row[: -len(watched)] for row in rows]
            sums = [sum(column) for column in zip(*rows, strict=True)]
            loss, weight, sent, received, *rate = sums[: len(values)]
            seconds = world.now() - began
            mean_rate = weight / seconds if seconds > 0 else None
            fields: StepFields = {
                "step": done,
                "steps": self._history.job.run.steps,
                "loss": loss / weight if weight else None,
                "targets": weight,
                "tokens_per_s": rate[0] if rate else mean_rate,
                "sent_bytes": int(sent),
                "received_bytes": int(received),
                "seconds": world.now(),
            }
            if has_majority(self._epoch.plan, parts):  # streamed deltas
                fields["loss"] = bounded_mean([(row[0], row[1]) for row in rows])
            if world.open:  # an elastic run shows what each member contributes
                contributions = {peer: row[5 : len(values)] for peer, row in zip(peers, rows, strict=True)}
                shares = contribution_fields(contributions, world.me)
                if shares and pipeline.generates:  # rollouts
                    shares["alone_s"] = None  # a larger batch decodes faster per token, by an unknown factor
                world.event("contributions", step=done, own_flops=tally.flops, **shares)
                fields = {**fields, **shares}
                if flops := workload(self._epoch.plan, pipeline):
                    fields["workload"] = flops
                fields["progress"] = self._epoch.progress
                if self._epoch.unmeasured:
                    fields["unmeasured"] = list(self._epoch.unmeasured)
            if (local_workers := self._run_options.local_workers) is not None:
                local_rows = [row for peer, row in zip(peers, rows, strict=True) if peer in local_workers]
                fields["local_sent_bytes"] = int(sum(row[2] for row in local_rows))
                fields["local_received_bytes"] = int(sum(row[3] for row in local_rows))
            self._tell(Report(kind="step", fields=fields).with_fields(counter.fields(sums[len(values) :])))

        self._meter.gather("metric", done, [*values, *predictions, *watched], report_sums, spares=self._spares)
        self._spares = self._epoch.plan.idle
        self._refuse_unfrozen(done)

    def _judge(self, done: int, parts: Parts, rows: list[Losses]) -> None:
        if parts.loaded is not None:
            is_judged = not parts.loaded.task.objective
            watch = self._history.watch
            watch.observe_losses(done, rows, self._history.job, is_judged=is_judged, is_elastic=self._world.open)

    def warn_refused(self, done: int, parts: Parts) -> None:
        """Warn once about each peer whose contributions this worker has excluded from a mean."""
        for peer, reason in parts.gate.refused.items():
            if self._history.is_new_warning("refused", peer):
                text = f"{peer} sent what cannot be averaged, and is left out whenever it does: {reason}"
                fields: RefusedFields = {"step": done, "source": peer, "by": self._world.me, "text": text}
                self._run_options.tell(Report(kind="refused", fields=fields))

    def _refuse_unfrozen(self, done: int) -> None:
        """Raise a `UserError` if the model has unfrozen parameters, since they are in no bucket."""
        if unfrozen := sorted(self._frozen & _untrained(self._epoch, requires_grad=True)):
            problem = f"by step {done} the model has unfrozen {names(unfrozen)}, which this run cannot train"
            hint = "let the factory leave requires_grad on, and the model's forward switch it off until then"
            raise UserError(problem, key="model.factory", hint=hint)


def _untrained(epoch: Epoch, *, requires_grad: bool) -> set[str]:
    """The names of the parameters that no worker trains, and that have this flag."""
    if (loaded := epoch.parts.loaded) is None:
        return set()
    flagged = {name for name, p in loaded.model.named_parameters() if p.requires_grad == requires_grad}
    return flagged - {piece.name for spec in epoch.plan.blocks for piece in spec.slices}
