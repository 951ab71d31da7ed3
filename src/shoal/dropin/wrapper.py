"""The wrapper that a training loop puts around its model.

    model = shoal.DecentralizedDataParallel(model, optimizer, mixing="gossip", topology="one-peer-exponential")
    for x, y in batches:                       # each process reads its own
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()

started as ``torchrun --nproc-per-node 2 train.py``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Unpack

import torch
from torch import Tensor, nn

from shoal.core.state import Block, Gate, plan_blocks
from shoal.core.world import Owners
from shoal.dropin import start
from shoal.dropin.background import Background
from shoal.dropin.choice import choose
from shoal.dropin.island import island_of
from shoal.dropin.mean import Mean
from shoal.dropin.optimizers import places_of
from shoal.dropin.places import find
from shoal.dropin.resuming import Resuming
from shoal.dropin.stepping import Stepping
from shoal.errors import UserError
from shoal.mixing import Context, Mixing
from shoal.mixing._protocol import LocalStep
from shoal.runtime.worker.consensus import sizes_of
from shoal.runtime.worlds.process import run_process
from shoal.runtime.worlds.process_addresses import machine_name
from shoal.runtime.worlds.settings import WorldKeywords, WorldSettings
from shoal.topology import Topology
from shoal.utils.registry import Chosen
from shoal.utils.tensors import held

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh

Optimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer]


class DecentralizedDataParallel(nn.Module):
    """A model whose copies in several processes are trained together, in the loop that is there already.

    The first process's parameters and buffers are given to all. From then on ``optimizer.step()`` is a step of the
    mixing; everything else of the loop stays as it is. `forward` never communicates, so any process may evaluate at any
    time. All processes must call ``step()`` equally often; one without data calls it without a backward pass.

    Names are those of the wrapped module: ``state_dict`` has no prefix, and attributes that the wrapper does not have
    are the module's.

    Args:
        module: on its device, in its dtype, already compiled or frozen as it is to be. An island of several processes:
            wrapped in torch's DistributedDataParallel or sharded by ``fully_shard``, over the mesh's second dimension.
        optimizer: one, or several with disjoint parameters, each with its own count of steps. Any optimizer will do,
            also one that is not elementwise.
        mixing: a name of ``shoal list mixing``, except those that are optimizers themselves or let workers rest.
        topology: a name of ``shoal list topology``, a table as in a job (``{"name": "base-k-plus-1", "k": 2}``), or an
            object; "one-peer-exponential" where the mixing needs one, "complete" where it needs one that never changes.
        options: of the mixing.
        process_group: train with its members; a device mesh of one dimension will do. None: with all processes. A
            device mesh of two dimensions: islands, and the processes of an island, which are one worker together.
        bucket_bytes: size of a block, which is the unit of traffic.
        collective: ``"ring"`` (the bits of the worker) or ``"engine"`` (Gloo; NCCL on GPUs).
        transport: a name of ``shoal list transport``.
        seed: of topologies that draw.
        threads: of torch, for the mixing's own computations; as many as this process uses now.
        peer_deadline: seconds after which a process from which nothing is heard is given up.
        wait_deadline: seconds that any single wait for a process that is alive may take.
        start_deadline: seconds in which all processes must have come.
        drift_alarm: warn, once, if a mean finds processes further apart than this share of the parameters' norm.

    Raises:
        UserError: something does not fit, or the processes hold different models.
        PeerLost: a process did not come. Afterwards, from ``backward()`` and ``step()``: it died, fell silent, failed
            or finished; the error names it and the step.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizers,
        *,
        mixing: str = "gossip",
        topology: Chosen | Topology | None = None,
        options: Mapping[str, Any] | None = None,
        process_group: ProcessGroup | DeviceMesh | None = None,
        bucket_bytes: int = 4 * 1024 * 1024,
        drift_alarm: float = 0.1,
        **chosen: Unpack[WorldKeywords],
    ) -> None:
        super().__init__()
        if isinstance(module, DecentralizedDataParallel):
            hint = "give the plain model, which is its .module after close()"
            raise UserError("the model is already wrapped in DecentralizedDataParallel", hint=hint)
        self.module = module
        optimizers = [optimizer] if isinstance(optimizer, torch.optim.Optimizer) else list(optimizer)
        self._island = within = island_of(module, process_group)
        model = within.model
        start.refuse_graphs(model)
        place = places_of(model, optimizers)
        settings = WorldSettings(**{"threads": torch.get_num_threads(), **chosen})
        me, peers, coordinator = find(process_group, settings.start_deadline)
        choice = choose(mixing, topology, options or {}, optimizers, peers, averaged_inside=within.several)
        device = _device_of(model)
        self._syncing, self._is_mean, self._batch_weight = True, False, 1.0
        self._mean: Mean | None = None
        self._drift_alarm, self._begun = drift_alarm, sizes_of(model)
        self._background = Background(
            partial(run_process, settings=settings, me=me, peers=peers, coordinator=coordinator, device=device)
        )
        self._world = world = self._background.world
        about = [("the mixing", f"{choice} {bucket_bytes}")]
        about += [(f"the optimizer of {name}", str(n)) for name, (n, _) in sorted(place.items())]
        self._background.call(start.compare(world, model, about))
        island = self._background.call(start.islands(world, machine_name()))
        choice.check_topology(world.peers, island)
        self._background.call(start.spread(world, model))
        owners = Owners(world.members.epoch, world.peers, island=island)
        groups = place if choice.traits.owns_optimizer else {name: n for name, (n, _) in place.items()}
        specs = plan_blocks(
            model,
            [name for name, p in reversed(list(model.named_parameters())) if p.requires_grad],
            bucket_bytes=within.bucket_bytes(bucket_bytes),
            decay_of=lambda name, p: False,
            group_of=groups.get,
            held=held,
        )
        parameters = dict(model.named_parameters())
        self._blocks = [
            Block(spec, owners, [parameters[s.name] for s in spec.slices], None)
            for spec in specs
            if spec.slices[0].name in place
        ]
        if choice.traits.owns_optimizer:
            for block in self._blocks:
                n, k = place[block.spec.slices[0].name]
                # Looked up every time: loading a state puts other groups in their places.
                block.group = lambda optimizer=optimizers[n], k=k: optimizer.param_groups[k]
        self._traits = choice.traits

        def make(blocks: Sequence[Block], local_step: LocalStep) -> Mixing:
            gate = Gate(world, blocks, refuse_nonfinite=False)  # clipping and refusing are the loop's own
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

        self._steppings = [
            Stepping(
                self._background,
                each,
                [(k, block) for k, block in enumerate(self._blocks) if place[block.spec.slices[0].name][0] == n],
                make,
                within,
                lambda: self._syncing,
                lambda: self._batch_weight,
            )
            for n, each in enumerate(optimizers)
        ]
        self._resuming = Resuming(
            background=self._background,
            island=within,
            steppings=self._steppings,
            blocks=self._blocks,
            mixing=str(choice),
            traits=choice.traits,
        )

    # ------------------------------------------------------------------------------------------- as a module

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name == "module":
                raise
            return getattr(self._island.model, name)

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        return self._island.model.named_parameters(*args, **kwargs)

    def named_buffers(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, Tensor]]:
        return self._island.model.named_buffers(*args, **kwargs)

    def state_dict(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """The module's own, without a prefix; of a sharded model it has DTensors."""
        return self._island.model.state_dict(*args, **kwargs)

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        """As the module's own, on all processes at the same step: what is in flight is of the old parameters.

        Raises:
            UserError: `assign` is set.
        """
        if assign:
            raise UserError("load_state_dict(assign=True)", hint="load into the module before wrapping it, or copy")
        for stepping in self._steppings:
            stepping.halt()
        found = self._island.model.load_state_dict(state_dict, strict)
        for stepping in self._steppings:
            stepping.restart()
        return found

    # ------------------------------------------------------------------------------------------ the own part

    @property
    def peers(self) -> tuple[str, ...]:
        """All processes of this training, this one included, in the order of ranks."""
        return self._world.peers

    @property
    def me(self) -> str:
        return self._world.me

    @property
    def own_checkpoint(self) -> bool:
        """Must every process save a checkpoint of its own?

        Yes where this mixing leaves each a model of its own, or where each remembers what its codec has left out.
        """
        return not self._traits.replicas_equal or any(block.mixing_state for block in self._blocks)

    @property
    def steps(self) -> tuple[int, ...]:
        """How often each of the optimizers has stepped."""
        return tuple(stepping.t for stepping in self._steppings)

    @property
    def batch_weight(self) -> float:
        """Of this process's gradients in all-reduce's mean, until it is set anew; set it before ``backward()``.

        Where the loss is a mean over fewer samples or tokens in one process than in another, their number: then
        ``p.grad`` is that of the mean over all of them. Only ratios count. With 0 a process is left out.
        """
        return self._batch_weight

    @batch_weight.setter
    def batch_weight(self, weight: float | Tensor) -> None:
        if not 0.0 <= float(weight) < math.inf:
            raise UserError("not a weight", key="batch_weight", value=float(weight), hint="give a number from 0 on")
        self._batch_weight = float(weight)

    @property
    def consensus_distance(self) -> float | None:
        """Root mean square distance of the processes' parameters from their mean, when that was last made; and of
        buffers that differ, unless they are a batch norm's statistics.

        None before that, and if they are not meant to agree.
        """
        return None if self._mean is None else self._mean.distance

    @property
    def drift(self) -> float | None:
        """The same as a share of the mean's norm; see `drift_alarm`."""
        return None if self._mean is None else self._mean.drift

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Backward passes inside only accumulate: no gradient travels. Changes no result; see `Stepping`."""
        before, self._syncing = self._syncing, False
        try:
            with self._island.no_sync():
                yield
        finally:
            self._syncing = before

    def average_gradients(self) -> None:
        """Under a mixing of gradients (all-reduce): afterwards ``p.grad`` is their mean over processes.

        ``backward()`` does that by itself. In a step in which this process has no batch, call this where the others
        call that, so that clipping and unscaling find here what they find there. Under gossip it does nothing.
        """
        for stepping in self._steppings:
            stepping.launch()
        for stepping in self._steppings:
            stepping.exchange()

    def mean_model(self) -> nn.Module:
        """The mean of all processes' models, buffers included, in evaluation mode: what to evaluate and to hand out.

        All processes must call it at the same step. It is a model of its own: training reads none of it, and nothing
        has to be reverted. The next call fills the same one anew.

        Raises:
            UserError: the model is sharded, and no second one can be made of it.
        """
        mean = self._fresh_mean()
        if mean.model is None:
            hint = "load mean_state_dict() into another model that is sharded alike"
            raise UserError("a sharded model cannot be copied", hint=hint)
        return mean.model

    def mean_state_dict(self) -> dict[str, Any]:
        """The state of `mean_model`, sharded where `state_dict` is. All processes must call it at the same step.

        Its tensors are filled anew by the next call.
        """
        return self._fresh_mean().state_dict()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Inside, the model itself holds the mean of all, buffers included: to evaluate or save it in code that has
        only the one model. Afterwards it has its own bits again. All processes enter it at the same step.

        It may be nested. ``optimizer.step()`` is refused inside.
        """
        if self._is_mean:
            yield
            return
        if self._traits.asynchronous:
            problem = "others average with this process's parameters at any time"
            raise UserError(problem, key="averaged()", hint="use mean_model() or mean_state_dict()")
        mean = self._fresh_mean()
        for stepping in self._steppings:
            stepping.settle()
            stepping.paused = True
        self._is_mean = True
        try:
            with mean.in_place():
                yield
        finally:
            self._background.until_done()  # the parameters are their own again before anybody sends them
            self._is_mean = False
            for stepping in self._steppings:
                stepping.paused = False

    def _fresh_mean(self) -> Mean:
        for stepping in self._steppings:
            stepping.check_written()
        if self._mean is None:
            with torch.inference_mode(False):  # it outlives the caller's mode, outside which its tensors are written
                self._mean = Mean(
                    self._background,
                    self._island,
                    self._blocks,
                    self._traits,
                    begun=self._begun,
                    alarm=self._drift_alarm,
                )
        self._mean.refresh()
        return self._mean

    def training_state(self) -> dict[str, Any]:
        """What a checkpoint needs beside ``state_dict()`` and the optimizers' own: the peers, the mixing and its
        vectors, and the steps done.

        For ``torch.save``, and to be read with ``weights_only=True``. With replicas that differ (gossip) every process
        saves its own. Waits for what the others have told it of the last step.
        """
        return self._resuming.state()

    def load_training_state(self, state: Mapping[str, Any]) -> None:
        """Go on where `training_state` was taken; after ``load_state_dict``, on all processes.

        If it is of other peers or another mixing, that one's vectors are of no use: all start from the mean of the
        parameters that they have loaded, and a warning says so.

        Raises:
            UserError: it is of another number of optimizers.
        """
        self._resuming.load(state)

    def close(self) -> None:
        """Say goodbye to the others; model and optimizer are plain ones again. A program may end without it.

        Raises:
            PeerLost: somebody was lost before this process's last messages had left.
        """
        for stepping in self._steppings:
            stepping.unhook()
        self._background.close()

    def __enter__(self) -> DecentralizedDataParallel:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        if error is None:
            self.close()
        else:
            for stepping in self._steppings:
                stepping.unhook()
            self._background.leave(error)

    def __deepcopy__(self, memo: dict[int, Any]) -> DecentralizedDataParallel:
        raise UserError("DecentralizedDataParallel cannot be copied: it is a process's place among others", hint=_PLAIN)

    def __reduce_ex__(self, protocol: Any) -> Any:
        raise UserError("DecentralizedDataParallel cannot be saved: it is a process's place among others", hint=_PLAIN)


_PLAIN = "copy or save the plain model, its .module, or state_dict()"


def _device_of(module: nn.Module) -> torch.device:
    devices = {p.device for p in module.parameters()}
    if len(devices) != 1:
        listed = ", ".join(sorted(map(str, devices)))
        raise UserError(f"the model's parameters are on {listed or 'no device'}", hint="put the model on one device")
    return devices.pop()
