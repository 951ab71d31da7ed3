"""The texts that a run generates from a held-out prompt or the user's, before, during and after training.

A new adapter can be switched off, so the text from before training need not delay the first step. It is generated at
the end, at the same time as the other: by a second member, or by the stages of a pipeline in turns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace

from torch import nn

from shoal.core.assembly import keeps_base_model
from shoal.core.decisions import read, to_payload, validated
from shoal.core.plan import Plan
from shoal.core.world import Peer, Tag, World
from shoal.data import Corpus
from shoal.job import Job
from shoal.job.phases import is_phase
from shoal.models.generation.decoding import Prompt
from shoal.runtime.loop.gathering import gather, small
from shoal.runtime.loop.report_fields import SampleFields
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.generation import (
    SAMPLE,
    Completion,
    can_generate,
    complete_with,
    generate,
    generate_together,
    problem_of,
    sample_prompts,
)
from shoal.runtime.step.setup import Parts

BASE_SAMPLE = "base-sample"
TOO_LARGE = 'the model is too large for one worker; set plan.execution = "modules" to get one'


@dataclass(frozen=True, slots=True)
class _Sample:
    """The prompt with its answer; empty if there is no answer, because of `problem` if that is known."""

    text: str = ""
    problem: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampler:
    """One worker's part in the samples. All workers call the same methods.

    Args:
        model: the local part of the mean model.
        tell: reports a sample, if this worker reports to a user.
        warn: reports why there is none.
    """

    world: World
    job: Job
    plan: Plan
    parts: Parts
    corpus: Corpus
    model: nn.Module
    tell: Callable[[Report], None]
    warn: Callable[[Report], None]

    async def before_training(self) -> None:
        if not keeps_base_model(self.job):
            self._show(0, await self._generate(0, self._leader, base=False))

    async def at_evaluation(self, done: int) -> None:
        """Only the last sample says why there is none."""
        sample = await self._generate(done, self._leader, base=False)
        self._show(done, replace(sample, problem=""), is_interim=True)

    async def after_training(self, done: int) -> None:
        if not done or not keeps_base_model(self.job):
            self._show(done, await self._generate(done, self._leader, base=False))
            return
        world = self.world
        leader = self._leader
        second = self._second()
        before, after = await self._generate_both(done, second)
        tag = Tag(BASE_SAMPLE, done)
        if world.me == second != leader:
            await world.send(leader, tag, to_payload(asdict(before), counted=False))
            return
        if world.me == leader != second:
            before = validated(second, tag, _Sample, read(await world.recv(tag, source=second), {}))
        if before.problem != after.problem or before.text:
            self._show(0, before)
        self._show(done, after)

    @property
    def _prompts(self) -> list[Prompt]:
        return sample_prompts(self.world, self.job, self.corpus)

    @property
    def _leader(self) -> Peer:
        """A member generates its own samples if its prompt is private, and in a club, where all want to see them."""
        is_own = self.job.data.private or (is_phase(self.job) and self.parts.trainer.holds_whole_model)
        return self.world.me if is_own and self.world.open else self.world.peers[0]

    def _second(self) -> Peer:
        """The member that generates with the base model: another one if it is more than half as fast as the leader."""
        leader = self._leader
        if self.job.data.private or not self.parts.trainer.holds_whole_model:  # federation; pipelines and experts
            return leader
        shares = {route.devices[0]: route.share for route in self.plan.routes}
        leaders_share = shares.pop(leader, 0)
        fastest = max(shares, key=shares.__getitem__, default=leader)
        return fastest if 2 * shares.get(fastest, 0) > leaders_share else leader

    async def _generate_both(self, done: int, second: Peer) -> tuple[_Sample, _Sample]:
        """The samples of the base model and of the trained one."""
        pipeline = self.parts.trainer.pipeline
        is_leaders_stage = self.plan.pipelined and not self.plan.pooled and self._leader in pipeline.route.devices
        if not is_leaders_stage or not can_generate(pipeline.route) or len(self._prompts) != 1:
            return await self._generate(0, second, base=True), await self._generate(done, self._leader, base=False)
        (prompt,) = self._prompts
        prompts = {Tag(SAMPLE, 0): replace(prompt, base=True), Tag(SAMPLE, done): prompt}
        before, after = await generate_together(pipeline, self.model, prompts)
        return self._decoded([prompt], [before]), self._decoded([prompt], [after])

    async def _generate(self, step: int, owner: Peer, *, base: bool) -> _Sample:
        """Generate through the pipeline of `owner`, or with its model gathered there."""
        world = self.world
        trainer = self.parts.trainer
        pipeline = trainer.pipeline
        devices = trainer.holders(owner)
        if world.me not in devices:
            return _Sample()
        prompts = [replace(prompt, base=base) for prompt in self._prompts]
        answers = list[Completion]()
        if (self.plan.pipelined or trainer.holds_whole_model) and can_generate(pipeline.route):
            tag = Tag(SAMPLE, step)
            answers = await generate(pipeline, self.model, prompts, tag, route=pipeline.route, peers=devices)
        elif not small(self.job, self.plan, devices, pipeline.captured):
            return _Sample(problem=TOO_LARGE if world.me == owner else "")
        elif (whole := await gather(world, self.job, self.plan, devices, self.model, step)) is not None:
            answers = [await complete_with(world, whole, prompt) for prompt in prompts]
        return self._decoded(prompts, answers)

    def _decoded(self, prompts: Sequence[Prompt], answers: Sequence[Completion]) -> _Sample:
        if problem_of(answers) or not any(answer.tokens for answer in answers):
            return _Sample(problem=problem_of(answers))
        texts = (self.corpus.decode([*prompt.ids, *each.tokens]) for prompt, each in zip(prompts, answers, strict=True))
        return _Sample(text="\n\n".join(texts))

    def _show(self, step: int, sample: _Sample, *, is_interim: bool = False) -> None:
        if sample.problem:
            self.warn(Report(kind="note", fields={"step": step, "text": f"no sample: {sample.problem}"}))
        elif sample.text:
            prompts = self._prompts
            shared = self.corpus.decode(prompts[0].ids) if len(prompts) == 1 else ""
            fields: SampleFields = {"step": step, "prompt": shared, "text": sample.text}
            if is_interim:
                fields["is_interim"] = True
            self.tell(Report(kind="sample", fields=fields))
