"""One process's replica of the model: its buckets, its optimizers' hooks, and whether it holds the mean."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from shoal.core.state import Block, Gate, plan_blocks
from shoal.core.state.wrapped_blocks import wrapped_parameters
from shoal.core.world import Owners, Tag
from shoal.errors import UserError
from shoal.mixing import Context, Mixing
from shoal.mixing._protocol import LocalStep
from shoal.runtime.loop.consensus import sizes_of
from shoal.tensors.storage import Role, held, is_dense, role_of
from shoal.worlds.process_addresses import machine_name
from shoal.worlds.settings import WorldSettings
from shoal.wrapper import direct, start
from shoal.wrapper.background import Background
from shoal.wrapper.choice import Choice
from shoal.wrapper.digests import anywhere, differing
from shoal.wrapper.island import Island
from shoal.wrapper.mean import LoadedMean, Mean, mean_copy
from shoal.wrapper.optimizers import Places, outside_the_model, places_of, refuse_other_optimizer
from shoal.wrapper.resuming import Resuming
from shoal.wrapper.stepping import Numbered, Stepping


class Replica:
    """The state behind the wrapper, which the integrations use too. The constructor is collective.

    Args:
        places: of the parameters to train.
        chooses_route: the route of gradients is to be chosen automatically.
        init_sync: start from the first process's parameters and buffers.
    """

    def __init__(
        self,
        background: Background,
        island: Island,
        optimizers: Sequence[torch.optim.Optimizer],
        places: Places,
        *,
        choice: Choice,
        settings: WorldSettings,
        chooses_route: bool,
        bucket_bytes: int,
        drift_alarm: float,
        init_sync: bool,
    ) -> None:
        self.background, self.island, self.optimizers, self.traits = background, island, optimizers, choice.traits
        self.syncing, self.batch_weight, self.is_open = True, 1.0, True
        self.mean_hint = "do that inside `with ddp.averaged():` on all processes, or use ddp.mean_model()"
        """The remedy that `warn_local` names."""
        self.warns_on_evaluation = False
        """Set where a framework would gather the processes' results as if they came from one model."""
        self._choice, self._settings, self._bucket_bytes = choice, settings, island.bucket_bytes(bucket_bytes)
        self._loaded: LoadedMean | None = None
        self._pinned = False  # inside `averaged`
        self._reloaded = False  # parameters were loaded, and no training state yet
        self._quiet = False  # `warn_local` has warned, or is silenced
        world, model = background.world, island.model
        about = [("the mixing", f"{choice} {bucket_bytes}"), ("init_sync", str(init_sync))]
        about += [("the collective", "auto" if chooses_route else settings.collective)]
        about += [(f"the optimizer of {name}", str(n)) for name, (n, _) in sorted(places.items())]
        self._compare(about)
        start.refuse_own_tensors(background, model)
        machines = background.call(start.islands(world, machine_name()))
        choice.check_topology(world.peers, machines)
        if init_sync:  # except for parameters that another wrapper trains
            start.spread(background, {name: t for name, t in _tensors_of(model).items() if t not in wrapped_parameters})
        self._synced = {name for name, _ in model.named_parameters()}
        self._owners = Owners(world.members.epoch, world.peers, island=machines)
        sums = self._direct_sums(chooses_route)
        self.blocks: list[Block] = []
        numbered = self._add_blocks(places)
        self.steppings = [Stepping(self, *each) for each in zip(optimizers, numbered, sums, strict=True)]
        self.mean = Mean(background, island, self.blocks, self.traits, begun=sizes_of(model), alarm=drift_alarm)
        self._resuming = Resuming(
            background=background,
            island=island,
            steppings=self.steppings,
            blocks=self.blocks,
            mixing=str(choice),
            traits=self.traits,
        )
        self._hooks = [
            model.register_state_dict_pre_hook(_ModuleHook(lambda: self.warn_local("state_dict() returns"))),
            model.register_load_state_dict_pre_hook(_ModuleHook(self._before_load)),
            model.register_load_state_dict_post_hook(_ModuleHook(self._after_load)),
        ]
        if self.traits.agrees and len(world.peers) > 1:
            self._hooks.append(register_optimizer_step_post_hook(partial(refuse_other_optimizer, model, optimizers)))

    def _compare(self, about: Sequence[tuple[str, str]]) -> None:
        self.background.call(start.compare(self.background.world, self.island.model, about))

    def _direct_sums(self, chooses_route: bool) -> list[direct.DirectSum | None]:
        """Choose and print the route of gradients; for each optimizer, what sums them if the algorithm does not."""
        count = len(self.optimizers)
        if not chooses_route or not self._choice.is_plain_all_reduce:
            return [None] * count
        route = direct.choose_route(self.background, self._owners.island, count)
        self._print(route)
        if route.backend is None:
            return [None] * count
        groups = [direct.connect(self.background, self._settings, n) for n in range(count)]
        return [direct.DirectSum(self.background, group, self._settings) for group in groups]

    @property
    def is_direct(self) -> bool:
        """Whether gradients go straight through torch.distributed."""
        return self.steppings[0].direct is not None

    def _print(self, route: direct.Route) -> None:
        if self.background.world.me == self.background.world.members.leader:
            sys.stderr.write(f"shoal: {route}\n")

    def _add_blocks(self, places: Places) -> list[Numbered]:
        """Move the parameters of `places` into new buckets; returns those of each optimizer."""
        model, first = self.island.model, len(self.blocks)
        parameters = dict(model.named_parameters())
        groups = places if self.traits.owns_optimizer else {name: n for name, (n, _) in places.items()}
        specs = plan_blocks(
            model,
            [name for name, p in reversed(parameters.items()) if p.requires_grad],
            bucket_bytes=self._bucket_bytes,
            decay_of=lambda name, p: False,
            group_of=groups.get,
            held=held,
        )
        numbered: list[list[tuple[int, Block]]] = [[] for _ in self.optimizers]
        for spec in (spec for spec in specs if spec.slices[0].name in places):
            named = replace(spec, name=f"added-{len(self.blocks)}") if first else spec
            block = Block(named, self._owners, [parameters[piece.name] for piece in spec.slices], None)
            n, k = places[spec.slices[0].name]
            if self.traits.owns_optimizer:  # looked up on every use: load_state_dict replaces an optimizer's groups
                block.group = lambda optimizer=self.optimizers[n], k=k: optimizer.param_groups[k]
            numbered[n].append((len(self.blocks), block))
            self.blocks.append(block)
        return list(numbered)

    def make_mixing(self, blocks: Sequence[Block], local_step: LocalStep) -> Mixing:
        world, choice = self.background.world, self._choice
        gate = Gate(world, blocks, refuse_nonfinite=False)  # the loop does its own clipping and checks
        return choice.make(
            Context(
                world=world,
                blocks=blocks,
                gate=gate,
                topology=choice.topology,
                options=choice.options,
                local_step=local_step,
            )
        )

    def close(self, error: BaseException | None = None) -> None:
        """Remove the hooks and disconnect, reporting `error` to the peers. A mean from `hold_mean` stays."""
        self.is_open = False
        for hook in self._hooks:
            hook.remove()
        for stepping in self.steppings:
            stepping.unhook()
        if not self._pinned:
            self._loaded = None
        if error is None:
            self.background.until_done()
            self.background.close()
        else:
            self.background.leave(error)

    # ------------------------------------------------------------------------------------------------ training

    def begin_pass(self) -> None:
        """A forward pass for training begins: what the loop has written since the last step can be sent."""
        if self._pinned or not self.is_open:
            return
        self.release_mean()
        if self.traits.gradients:  # before the backward pass, so that clipping sees their mean gradients
            self._train_new_parameters()
        for stepping in self.steppings:
            stepping.begin_pass()

    def begin_evaluation(self) -> None:
        """A forward pass in evaluation mode begins."""
        if self.warns_on_evaluation and self.is_open and not torch.is_grad_enabled():
            self.warn_local("this evaluation uses")

    def prepare_step(self) -> None:
        """Catch up with what the loop has done to the model and the optimizers, before one of them steps."""
        if self._pinned:
            raise UserError("optimizer.step() while the model holds the mean", hint="leave averaged() first")
        self.release_mean()
        self._train_new_parameters()
        for stepping in self.steppings:
            for p in stepping.new_parameters():
                if p.grad is not None:
                    raise self._cannot_train(stepping.optimizer, p)
        reloaded, self._reloaded = self._reloaded, False
        describes_parameters = not self.traits.gradients and not self.traits.owns_optimizer
        if reloaded and describes_parameters and any(block.mixing_state for block in self.blocks):
            self._resuming.reset()

    def _cannot_train(self, optimizer: torch.optim.Optimizer, p: nn.Parameter) -> UserError:
        if all(p is not other for other in self.island.model.parameters()):
            return outside_the_model(optimizer, p)
        return UserError(
            f"{type(optimizer).__name__} has gained a parameter of shape {tuple(p.shape)}, which islands, "
            "asynchronous algorithms and those that replace AdamW cannot follow",
            hint="train it from the start, at first with a learning rate of 0, or use gossip, DiLoCo or all-reduce",
        )

    def _train_new_parameters(self) -> None:
        """Add buckets for parameters that were unfrozen or added, as all processes must do at the same step."""
        fixed = self.island.several or self.traits.asynchronous or self.traits.owns_optimizer
        if fixed or not any(stepping.new_parameters() for stepping in self.steppings):
            return
        model = self.island.model
        places = places_of(model, self.optimizers)
        if not places:
            return
        self._compare([(f"the optimizer of {name}", str(n)) for name, (n, _) in sorted(places.items())])
        start.spread(self.background, {n: model.get_parameter(n) for n in sorted(places) if n not in self._synced})
        for stepping, more in zip(self.steppings, self._add_blocks(places), strict=True):
            if not more:
                continue
            stepping.extend(more)
            if self._settings.collective == "engine":  # it has fixed the order of the buckets under their old keys
                for block in stepping.blocks:
                    block.key = (block.spec.name, len(self.blocks))
                stepping.restart()

    # ---------------------------------------------------------------------------------------------- the mean

    @property
    def holds_mean(self) -> bool:
        return self._loaded is not None

    @property
    def differs(self) -> bool:
        """Whether the replicas' parameters may differ from a mean that is worth having."""
        return self.traits.agrees and not self.traits.replicas_equal and len(self.background.world.peers) > 1

    def fresh_mean(self) -> Mean:
        """Collective."""
        with self._local():
            self._absorb_writes()
            self.mean.refresh()
        return self.mean

    def hold_mean(self) -> None:
        """Load the mean into the model until `release_mean`, the next training pass or the next step. Collective."""
        if self._pinned:
            return
        if self.traits.asynchronous:
            problem = "under an asynchronous algorithm, peers may average with these parameters at any time"
            raise UserError(problem, key="averaged()", hint="use mean_model() or mean_state_dict()")
        self.release_mean()
        self.fresh_mean()
        for stepping in self.steppings:
            if self.differs and self.traits.hides and anywhere(self.background, stepping.in_flight):
                stepping.send()
            stepping.settle()
        self._loaded = self.mean.load()

    def release_mean(self) -> None:
        """Undo `hold_mean`. Parameters that were written meanwhile keep their new values."""
        if self._loaded is not None and not self._pinned:
            loaded, self._loaded = self._loaded, None
            loaded.restore()
            if self.is_open:
                self.background.until_done()  # the local parameters must be restored before they are sent

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Hold the mean, whatever passes run. Collective, unless the model holds it already."""
        held_before, pinned_before = self.holds_mean, self._pinned
        if not held_before:
            self.hold_mean()
        self._pinned = True
        try:
            yield
        finally:
            self._pinned = pinned_before
            if not held_before:
                self.release_mean()

    def _local(self) -> AbstractContextManager[None]:
        return nullcontext() if self._loaded is None else self._loaded.suspended()

    def average(self, module: nn.Module) -> None:
        """Replace the floating-point tensors of another model, such as a moving average, by their mean. Collective."""
        world = self.background.world
        tensors = {name: t for name, t in _tensors_of(module).items() if role_of(t) is Role.AVERAGED}
        for name in sorted(differing(self.background, tensors)) if self.traits.agrees else ():
            mean = self.background.call(mean_copy(world, tensors[name].detach(), Tag("average", 0, (name,))))
            self.background.take([mean] if mean.device == world.device else [])
            tensors[name].data.copy_(mean)

    def warn_local(self, what: str) -> None:
        """Warn once that something which is probably meant for the mean model uses this process's replica."""
        if self.differs and not self._quiet and not self.holds_mean and any(each.t for each in self.steppings):
            self._quiet = True
            problem = f"{what} this process's replica, which differs from the mean model"
            warnings.warn(f"{problem}: to evaluate or publish the model, {self.mean_hint}", stacklevel=5)

    @contextmanager
    def quietly(self) -> Iterator[None]:
        """Use this process's replica on purpose, without `warn_local`."""
        before, self._quiet = self._quiet, True
        try:
            yield
        finally:
            self._quiet = before

    # -------------------------------------------------------------------------------------------- checkpoints

    def snapshot(self) -> dict[str, Any]:
        """The model's state as it is now; only tensors that were identical everywhere at the last mean are shared."""
        identical = self._identical_memory()
        with self.quietly():
            state = self.island.model.state_dict()
        for name, value in state.items():
            if _memory(value) not in identical:
                state[name] = deepcopy(value)
        return state

    @contextmanager
    def own_state(self) -> Iterator[dict[str, Any]]:
        """What this process has and the last mean has not: its state without frozen weights and constant buffers."""
        with self._local(), self.quietly():
            identical = self._identical_memory()
            yield {n: v for n, v in self.island.model.state_dict().items() if _memory(v) not in identical}

    def _identical_memory(self) -> set[object]:
        return {_memory(tensor) for tensor in self.mean.identical()} - {None}

    def training_state(self) -> dict[str, Any]:
        with self._local():
            return self._resuming.state()

    def load_training_state(self, state: Mapping[str, Any]) -> None:
        self.release_mean()
        self._train_new_parameters()
        self._reloaded = False
        was_direct = self.is_direct
        self._resuming.load(state)
        if was_direct and not self.is_direct:
            self._print(direct.Route(None, "the checkpoint was not written on the other route"))

    def everywhere(self, here: bool) -> bool:
        """Whether `here` is true in all processes. Collective."""
        return not anywhere(self.background, not here)

    def _before_load(self) -> None:
        if self._pinned:
            self._loaded = LoadedMean((), ())  # what is loaded stays
        self.release_mean()
        for stepping in self.steppings if self.traits.asynchronous else ():
            stepping.halt()

    def _after_load(self) -> None:
        if self.traits.asynchronous:
            for stepping in self.steppings:
                stepping.restart()
        else:
            self._reloaded = True
            self._absorb_writes(load=True)

    def _absorb_writes(self, *, load: bool = False) -> None:
        for stepping in self.steppings:
            stepping.absorb_writes(load=load)


class _ModuleHook:
    """A hook of the model that does nothing in its copies and pickles."""

    def __init__(self, call: Callable[[], None] | None = None) -> None:
        self._call = call

    def __call__(self, *args: Any) -> None:
        if self._call is not None:
            self._call()

    def __reduce__(self) -> tuple[Any, ...]:
        return _ModuleHook, ()


def _tensors_of(module: nn.Module) -> dict[str, Tensor]:
    return dict([*module.named_parameters(), *module.named_buffers()])


def _memory(value: object) -> object:
    """Identifies a tensor and its entry in a state dict, whatever that is named; None if it has no plain memory."""
    if not isinstance(value, Tensor) or not is_dense(value) or not value.numel():
        return None
    return value.data_ptr(), value.shape, value.dtype
