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
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn

from shoal.devices.gpu import has_float64, has_streams, is_gpu
from shoal.devices.torch_private import checkpoint_prefix, non_persistent_buffers, set_non_persistent_buffers
from shoal.errors import UserError
from shoal.topology import Topology
from shoal.utils.registry import Chosen
from shoal.utils.schema import nearest
from shoal.worlds.process import run_process
from shoal.worlds.settings import WorldSettings
from shoal.wrapper import ddp_interface, start
from shoal.wrapper.background import Background
from shoal.wrapper.choice import choose
from shoal.wrapper.island import Shards, island_of
from shoal.wrapper.optimizers import optimizers_of, places_of, refuse_sharded_state
from shoal.wrapper.places import find
from shoal.wrapper.replica import Replica

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh

Optimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer]

COLLECTIVES = ("auto", "ring", "engine")


class DecentralizedDataParallel(ddp_interface.Unsupported, nn.Module):
    """Data-parallel training like ``DistributedDataParallel`` (DDP), with a choice of synchronisation algorithm.

    As with DDP, the constructor broadcasts the first rank's parameters and buffers, each process reads its own data,
    and the rest of the training loop is unchanged. The differences from DDP are:

    * The wrapper takes the optimizer and hooks into ``optimizer.step()``. All processes must call ``step()`` equally
      often; one without data calls it without a backward pass.
    * With gossip, the default, gradients stay local and each rank averages parameters with its neighbours, so replicas
      differ slightly: evaluate and export `mean_model`. With ``mixing="all-reduce"``, ``p.grad`` is the mean over
      ranks after ``backward()``, as in DDP.
    * `forward` never waits for other processes or broadcasts buffers, so any rank may evaluate at any time.
    * ``state_dict`` keys have no ``module.`` prefix, and other attributes are forwarded to the module.
    * ``init_process_group`` is optional.

    Args:
        module: the model, already moved, cast, compiled and frozen as needed. With a 2-D `process_group`, first apply
            DDP or ``fully_shard`` over the mesh's second dimension.
        optimizer: an optimizer, not necessarily elementwise, or several with disjoint parameters, each with its own
            step count. Several wrappers may share an optimizer.
        mixing: the synchronisation algorithm, from ``shoal list mixing``. Unsupported ones, such as those that let
            workers skip steps, are refused with the reason.
        topology: a name from ``shoal list topology``, a dict (``{"name": "base-k-plus-1", "k": 2}``) or a `Topology`.
            The default is "one-peer-exponential", or "complete" if the algorithm needs a static graph.
        options: the algorithm's options, as in a job's ``[mixing]`` table.
        process_group: a process group or 1-D device mesh to train with; all processes by default. A 2-D mesh is
            (islands, ranks per island), and each island acts as one worker.
        bucket_bytes: size of a parameter bucket, the unit of communication; like DDP's ``bucket_cap_mb``.
        collective: ``"ring"`` (bit-identical to ``shoal train``), ``"engine"`` (Gloo; NCCL on GPUs), or ``"auto"``:
            uncompressed all-reduce uses torch.distributed where that is faster, within one machine, and prints its
            choice. Everything else uses the ring.
        transport: a name from ``shoal list transport``.
        seed: the seed of random topologies.
        threads: torch threads for the algorithm's computations; by default the process's current number.
        peer_deadline: seconds of silence after which a process counts as failed.
        wait_deadline: timeout in seconds of any single wait for a live process.
        start_deadline: timeout in seconds of the rendezvous.
        drift_alarm: warn once if `drift` exceeds this.
        keywords: also DDP's arguments, such as `device_ids`, `bucket_cap_mb` and `find_unused_parameters`.

    Raises:
        UserError: the arguments are incompatible, or the processes hold different models.
        PeerLost: a process did not join. ``backward()`` and ``step()`` also raise it, naming the process and the step,
            when a process dies, falls silent, fails or finishes early.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizers | None = None,
        *,
        mixing: str = "gossip",
        topology: Chosen | Topology | None = None,
        options: Mapping[str, Any] | None = None,
        process_group: ProcessGroup | DeviceMesh | None = None,
        bucket_bytes: int = 4 * 1024 * 1024,
        drift_alarm: float = 0.1,
        collective: Literal["auto", "ring", "engine"] = "auto",
        **keywords: Any,
    ) -> None:
        super().__init__()
        if isinstance(module, DecentralizedDataParallel):
            hint = "pass the plain model, which is the wrapper's .module after close()"
            raise UserError("the model is already wrapped in DecentralizedDataParallel", hint=hint)
        optimizers = optimizers_of(optimizer)
        chosen, self._ddp_arguments = ddp_interface.split_keywords(keywords)
        if collective not in COLLECTIVES:
            hint = nearest(collective, COLLECTIVES)
            raise UserError("no such collective", key="collective", value=collective, hint=hint)
        if process_group is None:
            process_group = self._ddp_arguments["device_mesh"]
        if self._ddp_arguments["bucket_cap_mb"] is not None:
            bucket_bytes = int(self._ddp_arguments["bucket_cap_mb"] * 1024 * 1024)
        self.module = module
        self.register_load_state_dict_pre_hook(DecentralizedDataParallel._add_missing_prefix)
        self._island = island = island_of(module, process_group)
        model = island.model
        set_non_persistent_buffers(self, non_persistent_buffers(model))  # `named_buffers` gives the model's
        start.refuse_graphs(model)
        places = places_of(model, optimizers)
        if not places:
            hint = "unfreeze some first"
            raise UserError("no parameter to train: all the optimizer's parameters are frozen", hint=hint)
        device = _device_of(model)
        ddp_interface.check_device_ids(self._ddp_arguments["device_ids"], device)
        self._input_device = device if self._ddp_arguments["device_ids"] and device.type != "cpu" else None
        self._ddp_arguments |= {"process_group": process_group, "device": device, "device_type": device.type}
        chosen["collective"] = "ring" if collective == "auto" else collective
        settings = WorldSettings(**{"threads": torch.get_num_threads(), **chosen})
        me, peers, coordinator = find(process_group, settings.start_deadline)
        choice = choose(mixing, topology, options or {}, optimizers, peers, averaged_inside=island.several)
        inside = island.members if island.several else ()
        refuse_sharded_state(optimizers, averages_gradients=choice.traits.gradients, island=inside)
        background = Background(
            partial(run_process, settings=settings, me=me, peers=peers, coordinator=coordinator, device=device)
        )
        self._world = background.world
        self._replica = Replica(
            background,
            island,
            optimizers,
            places,
            choice=choice,
            settings=settings,
            chooses_route=collective == "auto" and len(peers) > 1,
            bucket_bytes=bucket_bytes,
            drift_alarm=drift_alarm,
            init_sync=self._ddp_arguments["init_sync"],
        )

    # ------------------------------------------------------------------------------------------- as a module

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        _begin_forward(self._replica, training=self.module.training, with_gradients=torch.is_grad_enabled())
        if self._input_device is not None:
            args, kwargs = ddp_interface.to_device((args, kwargs), self._input_device)
        return self.module(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name in ("module", "_island", "_ddp_arguments"):
                raise
        model = self._island.model
        if name not in self._ddp_arguments or hasattr(model, name):
            return getattr(model, name)
        if name == "process_group" and self._ddp_arguments[name] is None:
            return torch.distributed.group.WORLD
        return self._ddp_arguments[name]

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        return iter(()) if _listed_as_child(kwargs) else self._island.model.named_parameters(*args, **kwargs)

    def named_buffers(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, Tensor]]:
        return iter(()) if _listed_as_child(kwargs) else self._island.model.named_buffers(*args, **kwargs)

    def named_children(self) -> Iterator[tuple[str, nn.Module]]:
        """The wrapped module; for ``torch.distributed.checkpoint``, the children that `named_parameters` names."""
        if checkpoint_prefix() == "":
            return self._island.model.named_children()
        return super().named_children()

    def state_dict(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """This replica's state, without DDP's ``module.`` prefix. A sharded model's has DTensors.

        Inside another module the keys do have that prefix, like the names of that module's parameters.
        """
        with self._replica.quietly():
            if kwargs.get("destination") is not None and kwargs.get("prefix"):
                return super().state_dict(*args, **kwargs)
            return self._island.model.state_dict(*args, **kwargs)

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        """Load the module's state, with or without DDP's prefix. All processes must call this at the same step.

        Raises:
            UserError: `assign` is set.
        """
        if assign:
            raise UserError("load_state_dict(assign=True) is not supported", hint="omit it, or load before wrapping")
        if self._has_prefix(list(state_dict)):
            state_dict = {key.removeprefix("module."): value for key, value in state_dict.items()}
        return self._island.model.load_state_dict(state_dict, strict)

    def _add_missing_prefix(self, state_dict: dict[str, Any], prefix: str, *args: Any) -> None:
        """Called when an enclosing module loads. As in `load_state_dict`, its keys may lack ``module.``."""
        keys = [key.removeprefix(prefix) for key in state_dict if key.startswith(prefix)]
        if not self._has_prefix(keys):
            path = "module." if self.module is self._island.model else "module.module."
            state_dict.update({f"{prefix}{path}{key}": state_dict.pop(prefix + key) for key in keys})

    def _has_prefix(self, keys: Sequence[str]) -> bool:
        """Whether `keys` are DDP's. A model may itself have a child named ``module``."""
        if not keys or not all(key.startswith("module.") for key in keys):
            return False
        with self._replica.quietly():
            return not set(keys) <= self._island.model.state_dict().keys()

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
        return not self._replica.traits.replicas_equal or any(block.mixing_state for block in self._replica.blocks)

    @property
    def steps(self) -> tuple[int, ...]:
        """Number of steps taken by each optimizer."""
        return tuple(stepping.t for stepping in self._replica.steppings)

    @property
    def batch_weight(self) -> float:
        """This process's weight in the gradient mean of all-reduce. Set it before ``backward()``; it persists.

        By default all ranks weigh equally, as in DDP. With a mean loss and unequal batches, set it to the local number
        of samples or tokens to get the gradient of the global mean. Only ratios matter; 0 excludes the process.
        """
        return self._replica.batch_weight

    @batch_weight.setter
    def batch_weight(self, weight: float | Tensor) -> None:
        if not 0.0 <= float(weight) < math.inf:
            raise UserError("invalid weight", key="batch_weight", value=float(weight), hint="use a finite number >= 0")
        self._replica.batch_weight = float(weight)

    @property
    def consensus_distance(self) -> float | None:
        """RMS distance of the replicas from their mean, when the mean was last computed.

        It covers parameters, and buffers other than batch norm statistics. None before the first mean, or if the
        algorithm does not aim for consensus.
        """
        return self._replica.mean.distance

    @property
    def drift(self) -> float | None:
        """`consensus_distance` divided by the mean's norm; see `drift_alarm`."""
        return self._replica.mean.drift

    @property
    def require_backward_grad_sync(self) -> bool:
        """False inside `no_sync`. As with DDP, setting it has the same effect as that context."""
        return self._replica.syncing

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, syncing: bool) -> None:
        self._replica.syncing = bool(syncing)
        self._island.set_syncing(bool(syncing))

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally, like DDP's ``no_sync``. It saves traffic and changes no result.

        Unlike in DDP, the last backward pass may be inside too: ``step()`` then synchronises the gradients, except
        within an island.
        """
        before, self.require_backward_grad_sync = self.require_backward_grad_sync, False
        try:
            yield
        finally:
            self.require_backward_grad_sync = before

    def average_gradients(self) -> None:
        """Under all-reduce and other gradient algorithms, set ``p.grad`` to the mean over processes.

        ``backward()`` does this itself. A process without a batch calls this instead, so that clipping and unscaling
        see the same gradients on every rank. Under gossip it does nothing.
        """
        for stepping in self._replica.steppings:
            stepping.launch()
        for stepping in self._replica.steppings:
            stepping.exchange()

    def mean_model(self) -> nn.Module:
        """The mean of all replicas, including buffers, in evaluation mode. Use it to evaluate and export.

        All processes must call this at the same step. The result is a separate model, which shares the memory of frozen
        parameters until peft merges an adapter into them.

        Raises:
            UserError: the model is sharded and cannot be copied.
        """
        if isinstance(self._island, Shards):
            hint = "load mean_state_dict() into another model with the same sharding"
            raise UserError("a sharded model cannot be copied", hint=hint)
        return self._replica.fresh_mean().model()

    def mean_state_dict(self) -> dict[str, Any]:
        """The state of `mean_model`, sharded like `state_dict`. All processes must call this at the same step."""
        with self._replica.quietly():
            return self._replica.fresh_mean().state_dict()

    def averaged(self) -> AbstractContextManager[None]:
        """Temporarily load the mean, including buffers, into the model itself, for code that cannot use `mean_model`.

        All processes must enter at the same step. On exit the local values are restored exactly, except in parameters
        that were written inside. The context may be nested; ``optimizer.step()`` raises inside it.
        """
        return self._replica.averaged()

    def training_state(self) -> dict[str, Any]:
        """The third part of a checkpoint, with the model's and optimizers' state: peers, algorithm state, step counts.

        Waits for the last step's messages. Save it with ``torch.save``, on every process if `own_checkpoint` is true;
        it loads with ``weights_only=True``.
        """
        return self._replica.training_state()

    def load_training_state(self, state: Mapping[str, Any]) -> None:
        """Resume from `training_state`. Call this on all processes, after ``load_state_dict``.

        If it was saved with other peers or another algorithm, the algorithm's state is discarded with a warning, and
        all processes start from the mean of the parameters they loaded.

        Raises:
            UserError: the number of optimizers differs, or the processes loaded different steps.
        """
        self._replica.load_training_state(state)

    def close(self) -> None:
        """Disconnect from the other processes and remove all hooks. Calling it before exit is optional.

        Raises:
            PeerLost: a peer failed before this process's last messages were sent.
        """
        self._replica.close()

    def __enter__(self) -> DecentralizedDataParallel:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        self._replica.close(error)

    def __deepcopy__(self, memo: dict[int, Any]) -> DecentralizedDataParallel:
        raise UserError("DecentralizedDataParallel cannot be copied: it holds open connections", hint=_PLAIN)

    def __reduce_ex__(self, protocol: Any) -> Any:
        raise UserError("DecentralizedDataParallel cannot be saved: it holds open connections", hint=_PLAIN)


_PLAIN = "copy or save the plain model, its .module, or state_dict()"


def _listed_as_child(keywords: Mapping[str, Any]) -> bool:
    """Whether ``torch.distributed.checkpoint`` asks an enclosed wrapper for its own tensors.

    It then finds the model's under ``module``, as the enclosing module names them.
    """
    return keywords.get("recurse") is False and bool(checkpoint_prefix())


def _notify(replica: Replica, *, training: bool, with_gradients: bool) -> None:
    if not training:
        replica.begin_evaluation()
    elif with_gradients:
        replica.begin_pass()


_begin_forward: Any = torch.compiler.disable(_notify)  # it must run in every call of a compiled wrapper


def replica_of(wrapped: DecentralizedDataParallel) -> Replica:
    """For the integrations. It is not a public attribute, which would hide one of the model."""
    return wrapped._replica


def _device_of(module: nn.Module) -> torch.device:
    devices = {p.device for p in module.parameters()}
    if len(devices) != 1:
        listed = ", ".join(sorted(map(str, devices)))
        raise UserError(f"the model's parameters are on {listed or 'no device'}", hint="put the model on one device")
    device = devices.pop()
    if is_gpu(device) and not (has_streams(device) and has_float64(device)):
        problem = (
            f"the wrapper averages beside the training loop, which needs streams and float64, and {device} lacks one"
        )
        raise UserError(problem, hint="train this model as a job, or on the CPU")
    return device
