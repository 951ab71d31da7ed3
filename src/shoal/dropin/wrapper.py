"""The model wrapper for an existing training loop.

    model = shoal.DecentralizedDataParallel(model, optimizer, mixing="gossip", topology="one-peer-exponential")
    for x, y in batches:                       # each process reads its own data
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()

Start it like a DDP script: ``torchrun --nproc-per-node 2 train.py``.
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
    """Data-parallel training like ``DistributedDataParallel`` (DDP), with a choice of synchronisation algorithm.

    As with DDP, the constructor broadcasts the first rank's parameters and buffers, each process reads its own data,
    and the rest of the training loop is unchanged. The differences from DDP are:

    * The wrapper takes the optimizer and hooks into ``optimizer.step()``. All processes must call ``step()`` equally
      often; one without data calls it without a backward pass.
    * With gossip, the default, gradients stay local and each rank averages parameters with its neighbours, so replicas
      differ slightly: evaluate and export `mean_model`. With ``mixing="all-reduce"``, ``p.grad`` is the mean over
      ranks after ``backward()``, as in DDP.
    * `forward` never communicates or broadcasts buffers, so any rank may evaluate at any time.
    * ``state_dict`` keys have no ``module.`` prefix, and other attributes are forwarded to the module.
    * ``init_process_group`` is optional.

    Args:
        module: the model, already moved, cast, compiled and frozen as needed. With a 2-D `process_group`, first apply
            DDP or ``fully_shard`` over the mesh's second dimension.
        optimizer: an optimizer, not necessarily elementwise, or several with disjoint parameters, each with its own
            step count.
        mixing: the synchronisation algorithm, from ``shoal list mixing``. Unsupported ones, such as those that let
            workers skip steps, are refused with the reason.
        topology: a name from ``shoal list topology``, a dict (``{"name": "base-k-plus-1", "k": 2}``) or a `Topology`.
            The default is "one-peer-exponential", or "complete" if the algorithm needs a static graph.
        options: the algorithm's options, as in a job's ``[mixing]`` table.
        process_group: a process group or 1-D device mesh to train with; all processes by default. A 2-D mesh is
            (islands, ranks per island), and each island acts as one worker.
        bucket_bytes: size of a parameter bucket, the unit of communication; like DDP's ``bucket_cap_mb``.
        collective: ``"ring"`` (bit-identical to ``shoal train``) or ``"engine"`` (Gloo; NCCL on GPUs).
        transport: a name from ``shoal list transport``.
        seed: the seed of random topologies.
        threads: torch threads for the algorithm's computations; by default the process's current number.
        peer_deadline: seconds of silence after which a process counts as failed.
        wait_deadline: timeout in seconds of any single wait for a live process.
        start_deadline: timeout in seconds of the rendezvous.
        drift_alarm: warn once if `drift` exceeds this.

    Raises:
        UserError: the arguments are incompatible, or the processes hold different models.
        PeerLost: a process did not join. ``backward()`` and ``step()`` also raise it, naming the process and the step,
            when a process dies, falls silent, fails or finishes early.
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
            hint = "pass the plain model, which is the wrapper's .module after close()"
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
                # Looked up on every use: the optimizer's load_state_dict replaces its groups.
                block.group = lambda optimizer=optimizers[n], k=k: optimizer.param_groups[k]
        self._traits = choice.traits

        def make(blocks: Sequence[Block], local_step: LocalStep) -> Mixing:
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
        """The module's state, without DDP's ``module.`` prefix. A sharded model's has DTensors."""
        return self._island.model.state_dict(*args, **kwargs)

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        """Load the module's state and drop any exchange in flight. All processes must call this at the same step.

        Raises:
            UserError: `assign` is set.
        """
        if assign:
            raise UserError("load_state_dict(assign=True) is not supported", hint="omit it, or load before wrapping")
        for stepping in self._steppings:
            stepping.halt()
        found = self._island.model.load_state_dict(state_dict, strict)
        for stepping in self._steppings:
            stepping.restart()
        return found

    # ---------------------------------------------------------------------------------------- synchronisation

    @property
    def peers(self) -> tuple[str, ...]:
        """Names of all participating processes, including this one, in rank order."""
        return self._world.peers

    @property
    def me(self) -> str:
        return self._world.me

    @property
    def own_checkpoint(self) -> bool:
        """Whether every process must save its own checkpoint, rather than only rank 0 as with DDP.

        True if replicas differ, or if the algorithm keeps per-process state such as error feedback.
        """
        return not self._traits.replicas_equal or any(block.mixing_state for block in self._blocks)

    @property
    def steps(self) -> tuple[int, ...]:
        """Number of steps taken by each optimizer."""
        return tuple(stepping.t for stepping in self._steppings)

    @property
    def batch_weight(self) -> float:
        """This process's weight in the gradient mean of all-reduce. Set it before ``backward()``; it persists.

        By default all ranks weigh equally, as in DDP. With a mean loss and unequal batches, set it to the local number
        of samples or tokens to get the gradient of the global mean. Only ratios matter; 0 excludes the process.
        """
        return self._batch_weight

    @batch_weight.setter
    def batch_weight(self, weight: float | Tensor) -> None:
        if not 0.0 <= float(weight) < math.inf:
            raise UserError("invalid weight", key="batch_weight", value=float(weight), hint="use a finite number >= 0")
        self._batch_weight = float(weight)

    @property
    def consensus_distance(self) -> float | None:
        """RMS distance of the replicas from their mean, when the mean was last computed.

        It covers parameters, and buffers other than batch norm statistics. None before the first mean, or if the
        algorithm does not aim for consensus.
        """
        return None if self._mean is None else self._mean.distance

    @property
    def drift(self) -> float | None:
        """`consensus_distance` divided by the mean's norm; see `drift_alarm`."""
        return None if self._mean is None else self._mean.drift

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally, like DDP's ``no_sync``. It saves traffic and changes no result.

        Unlike in DDP, the last backward pass may be inside too: ``step()`` then synchronises the gradients, except
        within an island.
        """
        before, self._syncing = self._syncing, False
        try:
            with self._island.no_sync():
                yield
        finally:
            self._syncing = before

    def average_gradients(self) -> None:
        """Under all-reduce and other gradient algorithms, set ``p.grad`` to the mean over processes.

        ``backward()`` does this itself. A process without a batch calls this instead, so that clipping and unscaling
        see the same gradients on every rank. Under gossip it does nothing.
        """
        for stepping in self._steppings:
            stepping.launch()
        for stepping in self._steppings:
            stepping.exchange()

    def mean_model(self) -> nn.Module:
        """The mean of all replicas, including buffers, in evaluation mode. Use it to evaluate and export.

        All processes must call this at the same step. The result is a separate copy that does not affect training; the
        next call overwrites it.

        Raises:
            UserError: the model is sharded and cannot be copied.
        """
        mean = self._fresh_mean()
        if mean.model is None:
            hint = "load mean_state_dict() into another model with the same sharding"
            raise UserError("a sharded model cannot be copied", hint=hint)
        return mean.model

    def mean_state_dict(self) -> dict[str, Any]:
        """The state of `mean_model`, sharded like `state_dict`. All processes must call this at the same step.

        The next call overwrites its tensors.
        """
        return self._fresh_mean().state_dict()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Temporarily load the mean, including buffers, into the model itself, for code that cannot use `mean_model`.

        All processes must enter at the same step. On exit the local values are restored exactly. The context may be
        nested; ``optimizer.step()`` raises inside it.
        """
        if self._is_mean:
            yield
            return
        if self._traits.asynchronous:
            problem = "under an asynchronous algorithm, peers may average with these parameters at any time"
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
            self._background.until_done()  # the local parameters must be restored before they are sent
            self._is_mean = False
            for stepping in self._steppings:
                stepping.paused = False

    def _fresh_mean(self) -> Mean:
        for stepping in self._steppings:
            stepping.check_written()
        if self._mean is None:
            with torch.inference_mode(False):  # its tensors are later written outside the caller's inference mode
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
        """The third part of a checkpoint, with the model's and optimizers' state: peers, algorithm state, step counts.

        Waits for the last step's messages. Save it with ``torch.save``, on every process if `own_checkpoint` is true;
        it loads with ``weights_only=True``.
        """
        return self._resuming.state()

    def load_training_state(self, state: Mapping[str, Any]) -> None:
        """Resume from `training_state`. Call this on all processes, after ``load_state_dict``.

        If it was saved with other peers or another algorithm, the algorithm's state is discarded with a warning, and
        all processes start from the mean of the parameters they loaded.

        Raises:
            UserError: the number of optimizers differs, or the processes loaded different steps.
        """
        self._resuming.load(state)

    def close(self) -> None:
        """Disconnect from the other processes and remove all hooks. Calling it before exit is optional.

        Raises:
            PeerLost: a peer failed before this process's last messages were sent.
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
        raise UserError("DecentralizedDataParallel cannot be copied: it holds open connections", hint=_PLAIN)

    def __reduce_ex__(self, protocol: Any) -> Any:
        raise UserError("DecentralizedDataParallel cannot be saved: it holds open connections", hint=_PLAIN)


_PLAIN = "copy or save the plain model, its .module, or state_dict()"


def _device_of(module: nn.Module) -> torch.device:
    devices = {p.device for p in module.parameters()}
    if len(devices) != 1:
        listed = ", ".join(sorted(map(str, devices)))
        raise UserError(f"the model's parameters are on {listed or 'no device'}", hint="put the model on one device")
    return devices.pop()
