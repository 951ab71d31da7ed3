"""Generates text on the workers: for a task's batches, for the sample that a run prints, and for ``shoal chat``.

Each stage keeps the key-value cache of its own layers, so after the prompt only one token's activations travel per
pass and answer. The last stage draws the tokens and sends them to all peers.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn

from shoal.core.plan import Route
from shoal.core.world import Peer, Tag, Work, World, dense
from shoal.data import Corpus
from shoal.data.shards import ShardedCorpus
from shoal.data.text import TextCorpus
from shoal.errors import UserError
from shoal.hub.transformers_private import adapter_off
from shoal.job import Job
from shoal.job.phases import is_phase
from shoal.models.generation.decoding import BATCH, TRAINING_BATCH, Decoder, Prompt, answering, batches
from shoal.models.generation.generate import evaluating
from shoal.models.generation.sampling import FAILED, Draws
from shoal.models.losses import IGNORE
from shoal.runtime.step.evaluate import forward
from shoal.runtime.step.module_stage import ModuleStage
from shoal.runtime.step.pipeline import Pipeline, Sending
from shoal.runtime.step.stage import Inputs, Stage
from shoal.utils.text import printable

SAMPLE = "sample"
ROLLOUT = "rollout"
_PROBLEM = "rollout-problem"
_PROBLEM_BYTES = 256
_CODE = "def "
_OPENING_TOKENS = 12
_TEMPERATURE = 0.8


@dataclass(slots=True)
class Completion:
    """The tokens so far, and why this worker's stage could not compute the next one. The last has the `draws`."""

    tokens: list[int] = field(default_factory=list[int])
    problem: str = ""
    draws: Draws = field(default_factory=Draws)


Drawn = Callable[[Mapping[int, Sequence[int]]], Awaitable[bool]]
"""Is given the tokens so far of the answers that have just got one, by their index. False ends all answers."""


def problem_of(answers: Sequence[Completion]) -> str:
    return next((answer.problem for answer in answers if answer.problem), "")


def longest_context(job: Job) -> int:
    """The most tokens of a prompt and its answer, or of a batch of them. The workers' memory was planned for training,
    not for a cache."""
    return max(4096, 2 * job.data.sequence)


def can_generate(route: Route) -> bool:
    """Whether `route` runs the model's own code. An operator graph is fixed to the shape of training batches."""
    return route.segments[0].span is not None or not route.segments[0].ops


async def roll_out(pipeline: Pipeline, model: nn.Module, prompts: Sequence[Prompt], tag: Tag) -> list[Completion]:
    """Answer `prompts` for the task. All stages of the pipeline replica call it.

    Raises:
        UserError: the model cannot generate.
    """
    route = pipeline.route
    answers = await generate(pipeline, model, prompts, tag, route=route, peers=route.devices, for_training=True)
    if not all(prompt.ending(answer.tokens) for prompt, answer in zip(prompts, answers, strict=True)):
        problem = await _first_problem(pipeline, Tag(_PROBLEM, tag.step), problem_of(answers))
        raise UserError(f"the model cannot generate: {problem}", key="model.task", value=pipeline.job.model.task)
    return answers


async def _first_problem(pipeline: Pipeline, tag: Tag, own: str) -> str:
    """Exchange the causes of a failed answer among the replica's devices, so that all report the same one."""
    world = pipeline.world
    devices = list(dict.fromkeys(pipeline.route.devices))
    encoded = torch.tensor([*own.encode()[:_PROBLEM_BYTES].ljust(_PROBLEM_BYTES)], dtype=torch.uint8)
    send = Sending(world, None)
    for device in devices:
        if device != world.me:
            send(device, tag, dense(encoded))
    problems = []
    for device in devices:
        text = encoded if device == world.me else (await world.recv(tag, source=device)).one(encoded)
        problems.append(printable(bytes(text.tolist()).decode(errors="replace").strip()))
    await send.done()
    return next(filter(None, problems), "")


async def generate(
    pipeline: Pipeline,
    model: nn.Module,
    prompts: Sequence[Prompt],
    tag: Tag,
    *,
    route: Route,
    peers: Sequence[Peer],
    drawn: Drawn | None = None,
    for_training: bool = False,
) -> list[Completion]:
    """Answer `prompts` on the stages of `route`. An error in the model ends the answers, not the run.

    Args:
        model: holds this worker's stages.
        peers: all of them call this: the devices of `route`, and any others that wait for them.
        drawn: is called by the last stage.
        for_training: use the cache that was planned for the task, and count the passes as work.
    """
    with evaluating(model):
        return await _answer(
            pipeline, model, prompts, tag, route=route, peers=peers, drawn=drawn, for_training=for_training
        )


async def generate_together(pipeline: Pipeline, model: nn.Module, prompts: Mapping[Tag, Prompt]) -> list[Completion]:
    """Answer several prompts on this replica's stages, which each work on one answer while the others are elsewhere."""
    answer = partial(_answer, pipeline, model, route=pipeline.route, peers=pipeline.route.devices, drawn=None)
    with evaluating(model):
        tasks = [pipeline.world.spawn(answer([prompt], tag), tag.kind) for tag, prompt in prompts.items()]
        return [(await task)[0] for task in tasks]


async def _answer(
    pipeline: Pipeline,
    model: nn.Module,
    prompts: Sequence[Prompt],
    tag: Tag,
    *,
    route: Route,
    peers: Sequence[Peer],
    drawn: Drawn | None,
    for_training: bool = False,
) -> list[Completion]:
    world = pipeline.world
    last = route.segments[-1].device
    answers = [Completion() for _ in prompts]
    send = Sending(world, None)
    lent: dict[str, Tensor] = {}
    passes = itertools.count()
    is_wanted = True
    for group in _groups(pipeline, model, prompts, for_training=for_training):
        batch = _Batch(pipeline, model, {index: prompts[index] for index in group}, answers)
        while is_wanted and (written := batch.unfinished()):
            here = Tag(tag.kind, tag.step, (*tag.part, next(passes)))
            outputs = None
            if world.me in route.devices:
                amount = batch.amount() if for_training else 0.0
                label = "generate" if for_training else SAMPLE
                outputs = await forward(
                    pipeline, here, model, send, batch.compute, samples=0, lent=lent, amount=amount, label=label
                )
            if outputs:
                tokens = outputs[SAMPLE].tolist()
                longer = {index: [*written[index], token] for index, token in zip(written, tokens, strict=True)}
                is_wanted = FAILED not in tokens and (drawn is None or await drawn(longer))
                for peer in sorted({*peers} - {last}):
                    send(peer, here, dense(torch.tensor([*tokens, is_wanted])))
            else:
                message = await world.recv(here, source=last)
                *tokens, is_wanted = message.one(torch.zeros(len(written) + 1, dtype=torch.int64)).tolist()
            for index, token in zip(written, tokens, strict=True):
                if token != FAILED:
                    answers[index].tokens.append(token)
    await send.done()
    return answers


def _groups(pipeline: Pipeline, model: nn.Module, prompts: Sequence[Prompt], *, for_training: bool) -> list[list[int]]:
    job = pipeline.job
    loaded = pipeline.loaded
    planned = loaded.task.cached_tokens(loaded.corpus) if for_training and loaded is not None else 0
    return batches(
        model,
        prompts,
        planned or longest_context(job),
        in_float64=job.run.precision == "float64",
        most_prompts=TRAINING_BATCH if planned else BATCH,
    )


class _Batch:
    """This worker's part of a batch of answers.

    Args:
        prompts: by their index in `answers`.
    """

    def __init__(
        self, pipeline: Pipeline, model: nn.Module, prompts: Mapping[int, Prompt], answers: Sequence[Completion]
    ) -> None:
        self._pipeline = pipeline
        self._model = model
        self._prompts = prompts
        self._answers = answers
        self._decoders: dict[int, Decoder] = {}

    def unfinished(self) -> dict[int, list[int]]:
        """The tokens so far of the answers that go on."""
        written = {index: self._answers[index].tokens for index in self._prompts}
        return {index: tokens for index, tokens in written.items() if not self._prompts[index].ending(tokens)}

    def amount(self) -> float:
        """The training samples that have as many tokens as the next pass."""
        assert self._pipeline.loaded is not None
        tokens = len(self.unfinished())
        if not self._decoders:
            tokens = sum(map(len, {prompt.ids for prompt in self._prompts.values()}))
        return tokens / self._pipeline.loaded.corpus.tokens_per_sample

    def compute(self, stage: Stage, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The stage's activations for the next tokens, or these tokens at the last stage."""
        written = self.unfinished()
        prompts = [self._prompts[index] for index in written]
        draw = partial(self._next_tokens, stage, written)
        outputs, problem = stage_pass(self._pipeline, self._model, stage, values, prompts, draw)
        if problem:
            self._answers[next(iter(written))].problem = problem
        return outputs

    def _next_tokens(self, stage: Stage, written: Mapping[int, Sequence[int]]) -> list[int]:
        pipeline = self._pipeline
        if stage.place not in self._decoders:
            layers = layers_of(pipeline, stage)
            shares = pipeline.loaded is not None and pipeline.loaded.task.shares_prefixes
            decoder = Decoder(self._model, self._prompts, pipeline.world.device, layers, shares_prefixes=shares)
            self._decoders[stage.place] = decoder
            for index, draws in decoder.draws.items():
                self._answers[index].draws = draws
        return [*self._decoders[stage.place].next_tokens(written).values()]


def layers_of(pipeline: Pipeline, stage: Stage) -> Sequence[str] | None:
    """The argument `layers` of the stage's `Decoder`."""
    span = stage.segment.span
    return span.own if span is not None and len(pipeline.devices) > 1 else None


def stage_pass(
    pipeline: Pipeline,
    model: nn.Module,
    stage: Stage,
    values: Mapping[str, Tensor],
    prompts: Sequence[Prompt],
    draw: Callable[[], list[int]],
) -> tuple[dict[str, Tensor], str]:
    """The outputs of `stage` when `draw` calls the model for `prompts`, and the cause if that fails.

    A stage that fails sends empty activations, which later ones pass on.
    """

    def tokens() -> dict[str, Tensor]:
        return {SAMPLE: torch.tensor(draw())}

    def outputs() -> dict[str, Tensor]:
        if isinstance(stage, ModuleStage):
            return stage.infer(values, Inputs(samples=1, batch=(), seed=lambda _: None, step=0), model, tokens)
        with torch.no_grad(), nullcontext() if pipeline.offload is None else pipeline.offload.present(model, SAMPLE):
            return tokens()

    problem = ""
    if not any(values[edge.value].shape == (0,) for edge in stage.input_edges):
        try:
            with pipeline.precision(), adapter_off(model) if prompts[0].base else nullcontext():
                return outputs(), ""
        except Exception as error:  # the model's own code may raise anything
            problem = f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"
    if stage.last:
        return {SAMPLE: torch.full((len(prompts),), FAILED)}, problem
    return {edge.value: torch.empty(0, dtype=getattr(torch, edge.dtype)) for edge in stage.output_edges}, problem


def sample_prompts(world: World, job: Job, corpus: Corpus) -> list[Prompt]:
    """Those of ``run.prompts``, or else the first held-out question or the opening of a held-out text.

    A fine-tuned model answers greedily, so that samples before and after training can be compared. One that is being
    pretrained would only repeat itself, so it draws its tokens, with the same seed each time.
    """
    prompt = partial(Prompt, max_tokens=job.run.sample, context=corpus.tokens_per_sample)
    text = getattr(corpus, "whole", corpus)
    is_text = isinstance(text, TextCorpus | ShardedCorpus)
    if job.model.pretrained is None or is_phase(job) or not is_text:
        prompt = partial(prompt, temperature=_TEMPERATURE, seed=world.rng(SAMPLE).initial_seed())
    if is_text and job.model.uses_transformers:
        prompt = partial(prompt, stop=tuple(text.end))
    if job.run.prompts:
        begin = text.tokenizer.begin if is_text else ()
        return [prompt(ids=ids) for each in job.run.prompts if (ids := (*begin, *corpus.encode(each)))]
    if not is_text or (job.model.pretrained is None and job.data.source == "stdlib"):
        return [prompt(ids=tuple(corpus.encode(_CODE)))]
    dataset = corpus.held_out if len(corpus.held_out) else corpus.train
    inputs, targets, *_ = dataset.batch([0])
    first_target = int((targets[0] != IGNORE).int().argmax())
    length = first_target + 1 if first_target else _OPENING_TOKENS
    return [prompt(ids=tuple(inputs[0, :length].tolist()))]


async def complete_with(world: World, model: nn.Module, prompt: Prompt) -> Completion:
    """The answer of a whole `model` that is not the one of this worker's stages."""
    answer = Completion()
    decoder = Decoder(model, {0: prompt}, next(model.parameters()).device)
    next_tokens = torch.no_grad()(partial(decoder.next_tokens, {0: answer.tokens}))
    with answering(model, prompt):
        while not prompt.ending(answer.tokens):
            answer.tokens.append((await world.run(next_tokens, Work(SAMPLE, slow=True)))[0])
    return answer
