"""A checkpoint's model that answers in this process, within the memory of its device."""

from __future__ import annotations

import gc
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property, partial

import torch
from torch import nn

from shoal.core import loading, prompts
from shoal.core.constraints import Constraints
from shoal.core.inputs import Outline, OutlinedCorpus
from shoal.core.state.checkpoint import Found
from shoal.core.tasks import load_task
from shoal.core.world import Peer
from shoal.devices.gpu import Gpu, autocast, gpu_of, in_turn, is_out_of_memory
from shoal.errors import Notice, ShoalError, UserError
from shoal.export import export
from shoal.inference.answer_weights import Use, Weights, choose_placement
from shoal.job import Job, published
from shoal.models.frozen.compact import compact
from shoal.models.generation.batching import Batching, Draft, next_tokens
from shoal.models.generation.decoding import Decoder, Prompt, answering
from shoal.processes.answerer import Answerer, Replies
from shoal.runtime.loop.chat_session import Reply, missing_base
from shoal.runtime.step.compute import precision
from shoal.tasks._base import Prediction, Predictor
from shoal.tensors import placeholders
from shoal.tensors.storage import is_base_weight

BATCH_TOKENS = 8192
"""The most tokens in the cache of a batch, unless a GPU's memory decides."""
HALVINGS = 4
"""How often the batches and the passes are halved when a GPU runs out of memory."""


class LocalModel(Answerer):
    """A checkpoint's model in this process, on the GPU if that is possible.

    Args:
        checkpoint: None for the pretrained model that the job names.
        peer: as for `shoal.export.export.export`.

    Raises:
        TooLarge: before any weight is read.
        UserError: the checkpoint cannot be used.
    """

    def __init__(self, job: Job, checkpoint: Found | None, peer: Peer | None = None, use: Use = Use.CHAT) -> None:
        job = published.pinned(job, weights=True)
        self._build: Callable[[Job], nn.Module] = _as_published
        if checkpoint is not None:
            peers = export.peers_of(job, checkpoint, peer)
            self._build = lambda job: export.trained(job, checkpoint, peers).model
        self.placement, model = choose_placement(job, self._build, use)
        if self.placement.notice:
            warnings.warn(self.placement.notice, Notice, stacklevel=2)
        self.use = use
        self.step = 0 if checkpoint is None else checkpoint.step
        self.device = self.placement.device
        self._job = self.placement.job
        self._in_float16 = self.placement.in_float16
        self._weights = Weights(self.placement)
        self._models = {False: self._load(model)}
        """By whether it is the `initial` one."""
        self._predictor: Predictor | None = None
        self._constraints = Constraints(partial(prompts.tokenizer_of, job))
        self._outboxes = dict[Draft, tuple[deque[Reply | Exception], int]]()
        """For each unfinished answer, the queue of its request and its index there."""
        self._batching = Batching(model, BATCH_TOKENS, in_float64=job.run.precision == "float64")
        self._layout = self.placement.layout
        self._halvings = 0
        self._limit_batches(0)

    @property
    def model(self) -> nn.Module:
        return self._model(is_initial=False)

    @property
    def initial(self) -> nn.Module:
        """A second model, as it was before the first step. With an adapter, the two share their frozen weights."""
        return self._model(is_initial=True)

    def _model(self, *, is_initial: bool) -> nn.Module:
        """Two models that share no weights and do not fit together replace each other."""
        if is_initial in self._models:
            return self._models[is_initial]
        if self._job.model.adapt.name == "none" and not self.placement.fits_twice:
            self._models.clear()
            self._predictor = None
            self._weights = Weights(self.placement)
            self._limit_batches(self._halvings)
            gc.collect()
        self._models[is_initial] = self._load(self._unread_initial() if is_initial else self._build(self._job))
        return self._models[is_initial]

    def _unread_initial(self) -> nn.Module:
        has_adapter = self._job.model.adapt.name != "none"
        with warnings.catch_warnings(action="ignore", category=Notice):  # the run has shown them
            model = loading.skeleton(self._job, weights=not has_adapter, corpus=loading.outline(self._job)).model
        if has_adapter:
            loaded = dict(self.model.named_parameters())
            shared = {each: loaded[name] for name, each in model.named_parameters() if _is_frozen_base(each)}
            placeholders.replace(model, lambda parameter: shared.get(parameter, parameter))
        return model

    def _load(self, model: nn.Module) -> nn.Module:
        export.download(self._job, model)
        return self._weights.load(model)

    def _limit_batches(self, halvings: int) -> None:
        """Drop all caches, and use the GPU's working memory, halved this often."""
        self._halvings = halvings
        tokens = None
        if (layout := self.placement.layout) is not None:
            self._layout = replace(layout, working_bytes=layout.working_bytes / 2**halvings)
            self.most_answers = self._layout.answers
            tokens = self._layout.batch_tokens
        self._batching.restart(BATCH_TOKENS if tokens is None else tokens, self.most_answers)

    def _widen(self) -> None:
        self._in_float16 = False
        warnings.warn("this model overflows in float16, so it answers in float32", Notice, stacklevel=2)

    @contextmanager
    def computing(self, model: nn.Module | None = None) -> Iterator[None]:
        """The context in which any one thread can call `model`, by default the trained one."""
        if self._in_float16:
            lowered = autocast(self.device, "float16")
        else:
            lowered = nullcontext() if self.device.type == "cpu" else precision(self._job, self.device)
        with self._present(self.model if model is None else model), torch.no_grad(), lowered:
            yield

    @contextmanager
    def _present(self, model: nn.Module) -> Iterator[None]:
        with in_turn(self.device):
            if self._gpu is not None:
                self._gpu.select()
            with self._weights.present(model):
                yield

    @cached_property
    def _gpu(self) -> Gpu | None:
        return gpu_of(self.device)

    def predictor(self) -> Predictor:
        """The task's predictor for the trained model."""
        if self._predictor is None:
            model = self.model
            with self._present(model):
                predict = load_task(self._job).predictor(model, self.device)

            def predictions(text: str) -> Sequence[Prediction]:
                with self._present(model):
                    return predict(text)

            self._predictor = predictions
        return self._predictor

    def submit(self, prompts: Sequence[Prompt]) -> Replies:
        outbox = deque[Reply | Exception]()
        drafts = [self._batching.add(prompt) for prompt in prompts]
        self._outboxes |= {draft: (outbox, index) for index, draft in enumerate(drafts)}
        try:
            while outbox or any(draft in self._outboxes for draft in drafts):
                reply = outbox.popleft() if outbox else None
                if isinstance(reply, Exception):
                    raise reply
                yield reply
        finally:
            for draft in drafts:
                self._remove(draft)

    def advance(self) -> None:
        batch = self._batching.next_pass()
        try:
            tokens = self._next_tokens(batch) if batch else []
        except Exception as error:  # the model's own code may raise anything, and other passes may work
            self._recover(batch, error)
            return
        for draft, token in zip(batch, tokens, strict=True):
            outbox, index = self._outboxes[draft]
            draft.tokens.append(token)
            reply = Reply(index=index, token=token, ending=draft.prompt.ending(draft.tokens), step=self.step)
            outbox.append(ShoalError(draft.problem) if draft.problem else reply)
            if draft.problem or reply.ending:
                self._remove(draft)

    def _recover(self, batch: Sequence[Draft], error: Exception) -> None:
        """Try again with less memory if that was lacking. Otherwise end the answers of `batch` with `error`."""
        if self._layout is not None and is_out_of_memory(error):
            if self._halvings < HALVINGS:
                self._limit_batches(self._halvings + 1)
                return
            self._limit_batches(0)
            problem = f"the GPU ran out of memory at {max(draft.length for draft in batch):,} tokens"
            error = UserError(problem, hint="shorten the prompt or the answer, or close other programs on the GPU")
        for draft in batch:
            self._outboxes[draft][0].append(error)
            self._remove(draft)

    def _remove(self, draft: Draft) -> None:
        self._batching.remove(draft)
        self._outboxes.pop(draft, None)

    def _next_tokens(self, batch: Sequence[Draft]) -> list[int]:
        first = batch[0].prompt
        is_initial = first.base and bool(missing_base(self._job))
        model = self._model(is_initial=is_initial)
        if is_initial:
            first = replace(first, base=False)  # any adapter stays on
        create = partial(
            Decoder,
            model,
            device=self.device,
            on_overflow=self._widen if self._in_float16 else None,
            pass_tokens=self._layout and self._layout.pass_tokens(max(draft.length for draft in batch)),
        )
        with answering(model, first), self.computing(model):
            return next_tokens(batch, create, self._constraints.of)


def _as_published(job: Job) -> nn.Module:
    """The job's pretrained model, unread. It keeps 16-bit weights unless ``model.adapt.frozen`` widens them."""
    outline = Outline(vocab=prompts.tokenizer_of(job).vocab, labels=None, pad=None, largest_token=0, has_prompts=False)
    model = loading.skeleton(job, corpus=OutlinedCorpus(outline)).model
    if job.model.adapt.name != "none" or job.model.adapt.frozen != "published":
        return model
    placeholders.narrow(model.requires_grad_(False))
    return compact(model, "published")


def _is_frozen_base(parameter: nn.Parameter) -> bool:
    return not parameter.requires_grad and (placeholders.is_placeholder(parameter) or is_base_weight(parameter))
