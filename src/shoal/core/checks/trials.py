"""Experiments on a miniature of a job's model. Each returns what went wrong, or an empty string."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any, Literal

import torch
from torch import Tensor, nn

from shoal import models
from shoal.core import loading
from shoal.core.assembly import frozen_towers
from shoal.core.graph.loss import Loss
from shoal.core.graph.modules.eager import Runner
from shoal.core.graph.modules.recomputing import recomputing
from shoal.core.tasks import load_task
from shoal.devices.gpu import autocast
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.models import heads, hugging_face, lean, miniature
from shoal.models.adapters import lora
from shoal.models.adapters.lora_targets import Targets, matches
from shoal.models.frozen.compact import Kind, compact
from shoal.models.generation import prefix_tree
from shoal.models.losses import IGNORE, logits_of, next_token
from shoal.models.miniature import TOKENS, NoMiniature, describe
from shoal.tensors.copies import deep_copy
from shoal.tensors.storage import is_base_weight, mark_base_weight

Execution = Literal["modules", "graph"]
Result = tuple[Tensor, Tensor]
"""A loss, and all gradients as one vector."""

TOLERANCE = 1e-3
"""Relative difference that counts as rounding. Real defects are tens to thousands of times larger."""
_MARGIN, _MOST_ROUNDING = 10, 0.05
LENGTHS = (19, 21)
"""Of the two records in the trial window: longer than `miniature.WINDOW`, and enough for attention by segments."""


class Trials:
    """A miniature of the model of `job`, with the job's adapter. Use it with a forked random generator.

    Raises:
        NoMiniature: it cannot be built, or fails in its plain form.
    """

    def __init__(self, job: Job) -> None:
        self._results: dict[bool, Result] = {}
        self._is_packed = bool(job.data.pack) and job.data.source in ("records", "tokens")
        self._is_fastest = job.model.kernels == "fused"
        real, self._loss, self._data = architecture(job)
        build = partial(hugging_face.from_config, type(real))
        lengths = [t.shape[-1] for t in self._data or () if not t.is_floating_point() and t.dim() > 1]
        longest = max(lengths, default=sum(LENGTHS))
        config = miniature.configuration(real.config, build, sequence=job.data.sequence, longest=longest)
        self._tokens = min(TOKENS, getattr(config.get_text_config(), "vocab_size", None) or TOKENS)
        self._ids = torch.randint(min(4, self._tokens - 1), self._tokens, (1, sum(LENGTHS)))
        try:
            self._plain = _trainable(job, build(config))
            self._expected(packed=False)
        except Exception as error:
            raise NoMiniature(describe(error)) from error

    def causality(self) -> str:
        """Whether later tokens change the logits of earlier ones."""
        first, other = LENGTHS[0], self._ids.clone()
        other[:, first:] = other[:, first:].flip(1) % max(1, self._tokens - 5) + min(5, self._tokens - 1)
        before = self._logits(self._ids)[:, :first]
        return self._difference("changing later tokens", lambda: (self._logits(other)[:, :first],), (before,))

    def padding(self) -> str:
        """Whether the padding after a record changes its logits."""
        padded = self._ids.clone()
        padded[:, LENGTHS[0] :] = 0
        return self._difference("padding", lambda: (self._logits(padded)[:, : LENGTHS[0]],), self._alone[:1])

    def packing(self) -> str:
        """Whether records in one window have other logits than alone."""
        packed = partial(self._logits, self._ids, position_ids=_positions())
        return self._difference("packing", lambda: packed().split(LENGTHS, 1), self._alone)

    def prefixes(self) -> str:
        """Whether sequences have other gradients in a prefix tree than alone."""
        if not prefix_tree.takes_trees(self._plain.config):
            return "its attention takes no mask of a tree"
        ids = self._ids[0]
        inputs = torch.stack([ids[:12], torch.cat([ids[:4], ids[12:20]]), torch.cat([ids[:8], ids[20:24]])])[None]
        targets = inputs.roll(-1, -1)

        def run(trees: Sequence[Tensor]) -> Result:
            torch.default_generator.manual_seed(0)
            return _result(self._plain, [prefix_tree.log_probabilities(self._plain, inputs, targets, trees).sum()])

        return self._difference("sharing prefixes", partial(run, prefix_tree.trees_of(inputs, targets)), run(()))

    def kernels(self, *, fused: bool, narrow: bool, packed: bool) -> str:
        """Whether Shoal's operators change the loss or the gradients.

        Args:
            fused: use `shoal.models.lean`.
            narrow: keep the frozen weights in 16 bits.
        """

        def run() -> Result:
            return _result(model := self._variant(fused, narrow), self._loss(model, self._batch(packed)))

        return self._difference("using them", run, self._expected(packed=packed))

    def recomputation(self, *, fused: bool, narrow: bool, packed: bool) -> str:
        """Whether activation checkpointing changes the loss or the gradients."""

        def run() -> Result:
            model = self._variant(fused, narrow)
            with recomputing(model):
                loss = self._loss(model, self._batch(packed))
            return _result(model, loss)

        return self._difference("checkpointing", run, self._expected(packed=packed))

    def result_on(self, device: torch.device, precision: str, *, fused: bool, frozen: Kind | None) -> Result:
        """The result of a pass on `device`, in main memory."""
        model = self._variant(fused, frozen is not None, frozen or "published").to(device)
        batch = tuple(tensor.to(device) for tensor in self._batch(self._is_packed))
        with autocast(device, precision):
            loss = self._loss(model, batch)
        total, gradients = _result(model, loss)
        return total.float().cpu(), gradients.cpu()

    @property
    def has_experts(self) -> bool:
        return any("Experts" in type(module).__name__ for module in self._plain.modules())

    def stages(self, execution: Execution, *, fused: bool, narrow: bool, packed: bool) -> str:
        """Whether cutting the model wherever a planner may cut it changes the loss or the gradients.

        Raises:
            NoMiniature: the miniature cannot be cut in this way.
        """
        from shoal.core.graph.choice import graph_of  # torch.export takes a second to import

        model, batch = self._variant(fused, narrow), self._batch(packed)
        twice = tuple(torch.cat([tensor, tensor]) for tensor in batch)
        try:
            found = graph_of(
                model, self._loss, twice, prefer="only modules" if execution == "modules" else "only operators"
            )
        except Exception as error:
            raise NoMiniature(error.problem if isinstance(error, UserError) else describe(error)) from error
        run = partial(_by_modules, loss=self._loss) if execution == "modules" else _by_operators
        return self._difference(
            "cutting it", lambda: _result(model, run(found, model, batch)), self._expected(packed=packed)
        )

    def _difference(self, action: str, run: Callable[[], Sequence[Tensor]], expected: Sequence[Tensor]) -> str:
        """How the results of `run`, which does `action`, differ from `expected`."""
        try:
            distance = distance_between(run(), expected)
        except Exception as error:
            return f"{action} fails ({error.problem if isinstance(error, UserError) else describe(error)})"
        if distance <= TOLERANCE:
            return ""
        if distance <= _MARGIN * self._rounding:
            if distance > _MOST_ROUNDING:
                raise NoMiniature("with random weights it is too sensitive to rounding")
            return ""
        return (
            f"{action} changes the results by {100 * distance:.2g} %" if distance < 1 else f"{action} ruins the results"
        )

    @cached_property
    def _rounding(self) -> float:
        """How far the results move with the last bits of the weights. Some random models amplify that very much."""
        model = deep_copy(self._plain)
        for weight in model.parameters():
            weight.data = (
                weight.data * (1 + 2e-7 * torch.randn(weight.shape)) if weight.is_floating_point() else weight.data
            )
        torch.default_generator.manual_seed(0)
        return distance_between(_result(model, self._loss(model, self._batch(False))), self._expected(packed=False))

    @cached_property
    def _alone(self) -> tuple[Tensor, ...]:
        return tuple(self._logits(record) for record in self._ids.split(LENGTHS, 1))

    @torch.no_grad()
    def _logits(self, ids: Tensor, **inputs: Tensor) -> Tensor:
        torch.default_generator.manual_seed(0)
        return logits_of(self._plain(ids, **inputs))

    def _batch(self, packed: bool) -> tuple[Tensor, ...]:
        if self._data is not None:
            return self._data
        targets = self._ids.roll(-1, 1)
        targets[:, :3] = IGNORE
        return (self._ids, targets, _positions()) if packed else (self._ids, targets)

    def _expected(self, *, packed: bool) -> Result:
        if packed not in self._results:
            torch.default_generator.manual_seed(0)
            self._results[packed] = _result(self._plain, self._loss(self._plain, self._batch(packed)))
        return self._results[packed]

    def _variant(self, fused: bool, narrow: bool, frozen: Kind = "published") -> nn.Module:
        model = deep_copy(self._plain)
        if narrow:
            for weight, original in zip(model.parameters(), self._plain.parameters(), strict=True):
                if is_base_weight(original) and weight.is_floating_point():
                    mark_base_weight(weight)
                    weight.data = weight.data.bfloat16()
            model = compact(model, frozen)
        lean.apply(model, fused=fused, fastest=self._is_fastest)
        torch.default_generator.manual_seed(0)
        return model


def architecture(job: Job) -> tuple[Any, Loss, tuple[Tensor, ...] | None]:
    """The job's model without memory, and its loss; and unless it is a language model, a batch with small token ids."""
    if load_task(job).continues_text:
        folder = {} if job.model.pretrained is None else {"folder": published.model_folder(job)}
        args, context = {**job.model.args, **folder}, {"sequence": job.data.sequence}
        return (
            models.build(job.model.factory, args, seed=0, context=context, within=torch.device("meta")),
            next_token,
            None,
        )
    loaded = loading.preview(job)
    batch = loaded.corpus.train.batch([0])
    small = tuple(
        t.float() if t.is_floating_point() else torch.where(t < TOKENS, t, t % TOKENS).to(t.dtype) for t in batch
    )
    return getattr(loaded.model, "get_base_model", lambda: loaded.model)(), loaded.loss, small


def _trainable(job: Job, model: nn.Module) -> nn.Module:
    """`model` with random weights that 16 bits hold exactly, and the job's adapter as if it had been trained."""
    miniature.randomise(model)
    for weight in model.parameters():
        weight.data = weight.data.bfloat16().float() if weight.is_floating_point() else weight.data
    if (adapt := job.model.adapt).name == "lora":
        targets = list(filter(Targets(model).named, adapt.targets or ()))  # a miniature lacks most layers
        paths = [path for path, _ in model.named_modules()]
        named = [name for name in adapt.modules_to_save or () if any(matches(path, name) for path in paths)]
        settings = adapt.model_dump(include={"routers", "experts"})
        settings["spared"] = frozen_towers(job, model)
        settings["whole"] = heads.trained_whole(model, classifier=False, fresh=(), named=named)
        model = lora.adapt(model, rank=2, alpha=2.0, dropout=0.0, targets=targets or None, freeze_a=False, **settings)
        for factor in lora.factors(model)["B"]:
            nn.init.normal_(factor, std=0.05)
    return model.train()


def _positions() -> Tensor:
    return torch.cat([torch.arange(length) for length in LENGTHS])[None]


def _result(model: nn.Module, loss: Sequence[Any]) -> Result:
    trained = [p for _, p in sorted(model.named_parameters(), key=lambda named: named[0]) if p.requires_grad]
    gradients = torch.autograd.grad(loss[0], trained, materialize_grads=True)
    return loss[0].detach().reshape(()), torch.cat([gradient.flatten() for gradient in gradients])


def distance_between(got: Sequence[Tensor], expected: Sequence[Tensor]) -> float:
    """The largest relative difference; not a number if a value is not."""
    errors = [(a - b).norm() / b.norm().clamp(min=1e-12) for a, b in zip(got, expected, strict=True)]
    return float(torch.stack(errors).max())


def _by_modules(found: Any, model: nn.Module, batch: tuple[Tensor, ...], *, loss: Loss) -> Any:
    """The loss of a pipeline with one stage for each interval of the module graph `found`."""
    cuts, passed = found.graph.cuts, list[Tensor]()
    spans = [cuts.span(k, k + 1, parameters=(), borrowed=(), by_block=False) for k in range(len(cuts.intervals))]
    runner = Runner(spans[0])
    for span in spans:
        torch.default_generator.manual_seed(0)
        passed = runner.for_span(span)(model, lambda: loss(model, batch), passed, lambda name: None)
    return passed


def _by_operators(found: Any, model: nn.Module, batch: tuple[Tensor, ...]) -> Any:
    """The loss of a pipeline with one stage for each layer of the operator graph `found`."""
    from shoal.core.graph.operators.program import Pass

    graph, parameters, buffers = found.graph, dict(model.named_parameters()), dict(model.named_buffers())
    values: dict[str, Tensor] = dict(parameters)
    how = Pass(samples=len(batch[0]), seed=lambda name: None)
    for layer in graph.layers:
        own = [name for name in layer.ops if graph.by_name[name].kind not in ("placeholder", "variable")]
        program = found.program(own, own, device=torch.device("cpu"))
        values |= program(how, values=values, parameters=parameters, buffers=buffers, batch=batch)
    return values[graph.loss], values[graph.weight]
