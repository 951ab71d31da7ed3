"""The mean of all workers' models, which is used for evaluation, sampling and export.

Trained parameters are all-reduced, frozen ones are copied locally, and each buffer is reduced according to its `Role`.
Training state is modified only by `MeanModel.adopt`.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from statistics import median_low
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.decisions import decide_at_leader
from shoal.core.state import Block, transfer
from shoal.core.world import Peer, Tag, Work, World
from shoal.devices.gpu import device_for, in_float64, is_graphed, norm_in_float64
from shoal.devices.torch_private import non_persistent_buffers, own_buffers, set_non_persistent_buffers
from shoal.errors import BadMessage, UserError
from shoal.tensors.copies import deep_copy
from shoal.tensors.storage import Role, held, is_base_weight, is_dense, is_stand_in, real, roles, write_real

AVERAGED = (Role.AVERAGED, Role.STATISTIC)
EXPLODED = 10.0
"""The running statistics of sound replicas differ by far less than this factor."""
CHUNK = 1 << 20
"""Elements per step of a norm, whose float64 copy takes twice their memory."""
_PLAIN = (bool, int, float, complex, str, type(None))


class MeanValues:
    """Tensors that hold the mean over workers.

    `unlike` maps buffers that differ between workers, other than running statistics, to this worker's distance from
    their mean, relative to the mean's norm.

    Args:
        parameters: name → the tensor that receives the mean.
        begun: the buffers' initial sizes, which were equal on all workers; see `sizes_of`.
        average_parameters: if false, local values are copied; for replicas that are equal or not meant to agree.
        average_buffers: false if replicas are not meant to agree.
        replicas: the peers that hold the same buffers, including this one; None: all.
        idle: replicas that never compute and so have no running statistics.
        has_majority: running statistics that are far larger than those of most replicas are left out.
        known: gives a bucket's values where every worker already has them, so that parameters are not averaged. The
            distance is then zero.
    """

    def __init__(
        self,
        world: World,
        model: nn.Module,
        blocks: Sequence[Block],
        *,
        parameters: Mapping[str, Tensor],
        begun: Mapping[str, torch.Size],
        average_parameters: bool,
        average_buffers: bool,
        replicas: Sequence[Peer] | None = None,
        idle: Sequence[Peer] = (),
        has_majority: bool = False,
        known: Callable[[Block], Tensor] | None = None,
    ) -> None:
        self._world = world
        self._model = model
        self._blocks = blocks
        self._replicas = tuple(world.peers if replicas is None else replicas)
        self._idle = frozenset(idle)
        self._has_majority = has_majority
        self._known = known
        self.average_parameters = average_parameters
        self._average_buffers = average_buffers
        self.parameters = parameters
        self.buffers: dict[str, Tensor] = {}
        self.unlike: dict[str, float] = {}
        self._trained = {piece.name for block in blocks for piece in block.spec.slices}
        self._fixed = [name for name, p in parameters.items() if name not in self._trained and not is_base_weight(p)]
        self._begun = begun

    async def refresh(self, step: int) -> tuple[float, float]:
        """Compute the mean after `step` steps. Returns this worker's squared distance from it and its squared norm,
        over the trained parameters and the buffers in `unlike`."""
        await self._world.run(self._begin, Work("mean", lane="serve"))
        distance = norm = 0.0
        for block in self._blocks:
            apart, size = await self._mean_of(block, step)
            distance += apart
            norm += size
        if self._average_buffers:
            apart, size = await self._mean_of_buffers(step)
            distance += apart
            norm += size
        return distance, norm

    def _begin(self) -> None:
        """Copy the local values of everything that is not averaged."""
        for name in self._fixed:  # the model may update these itself, as with a moving average
            local = held(self._model.get_parameter(name))
            mean = self.parameters[name]
            if is_dense(local):
                mean.data.copy_(local)
            else:
                mean.data = local.clone()
        self._copy_buffers()

    def _copy_buffers(self) -> None:
        """Copy the model's buffers, which a forward pass may have replaced."""
        self.buffers = {name: copied(b, self.buffers.get(name)) for name, b in self._model.named_buffers()}

    async def _mean_of(self, block: Block, step: int) -> tuple[float, float]:
        work = Work("mean", touched_bytes=2.0 * block.nbytes, lane="serve")
        known = self._known
        mean = await self._world.run(lambda: known(block) if known else block.x.detach().clone(), work, timing=block.x)
        if self.average_parameters:
            await mean_of(self._world, mean, block.owners.peers, Tag("mean", step, block.key), nbytes=block.nbytes)

        def place() -> tuple[float, float]:
            for name, piece in block.pieces(mean):
                self.parameters[name].data.copy_(piece)
            distance = norm = 0.0
            if known:  # the distance would be the size of a private update
                return distance, norm
            for local, part in zip(block.x.detach().split(CHUNK), mean.split(CHUNK), strict=True):
                distance += _square(local - part)
                norm += _square(part)
            return distance, norm

        return await self._world.run(place, work, timing=(0.0, 0.0))

    async def _mean_of_buffers(self, step: int) -> tuple[float, float]:
        """Squared distance and norm of those in `unlike`."""
        self.unlike = {}
        buffers = dict(self._model.named_buffers())
        role = roles(self._model, self._trained)
        tag = Tag("mean", step, ("buffers",))
        statistics = [buffer for name, buffer in buffers.items() if role[name] is Role.STATISTIC]
        faulty = await self._with_exploded(statistics, step) if self._has_majority and statistics else ()
        mean = partial(mean_of, self._world, peers=self._replicas, tag=tag, idle=self._idle.union(faulty))
        await self._agree({n: b for n, b in buffers.items() if role[n] in AVERAGED}, torch.float64, mean)
        counters = {n: b for n, b in buffers.items() if role[n] is Role.LARGEST}
        await self._agree(counters, torch.int64, partial(self._largest, step))
        if self._world.me in self._idle:
            return 0.0, 0.0
        counted = {n: b for n, b in buffers.items() if role[n] is Role.AVERAGED}
        return await self._world.run(partial(self._compare, counted), Work("mean", lane="serve"))

    async def _with_exploded(self, statistics: Sequence[Tensor], step: int) -> list[Peer]:
        """The replicas whose running `statistics` are not finite, or far larger than most."""
        world = self._world
        own = await world.run(lambda: sum(map(_square, statistics)), Work("mean", lane="serve"))
        tag = Tag("mean", step, ("sizes",))
        like = torch.zeros(len(self._replicas), dtype=torch.float64)
        squares = await decide_at_leader(world, self._replicas, tag, like.new_tensor([own]), torch.cat, answer=like)
        sizes = dict(zip(self._replicas, squares.nan_to_num(math.inf, math.inf).sqrt().tolist(), strict=True))
        usual = median_low(size for peer, size in sizes.items() if peer not in self._idle)
        return [peer for peer, size in sizes.items() if size > EXPLODED * usual]

    async def _agree(
        self, local: Mapping[str, Tensor], dtype: torch.dtype, agree: Callable[[Tensor], Awaitable[Tensor]]
    ) -> None:
        """Flatten the buffers `local`, reduce them with `agree`, and store the result in `buffers`.

        Raises:
            UserError: another worker's have other sizes.
        """
        if not local:
            return
        work = Work("mean", lane="serve")
        device = device_for(dtype, self._world.device)  # some may be on the host
        flat = await self._world.run(
            lambda: torch.cat([real(b).to(device).to(dtype).reshape(-1) for b in local.values()]), work
        )
        try:
            flat = await agree(flat)
        except BadMessage as error:
            grown = [f"{name!r} of {tuple(b.shape)}" for name, b in local.items() if b.shape != self._begun.get(name)]
            if not grown:
                raise
            problem = f"buffer {' or '.join(grown)} has another shape at {error.peer!r}, so it cannot be averaged"
            hint = "resize it equally in all processes, or keep it as a plain attribute of the module"
            raise UserError(problem, hint=hint) from error

        def place() -> None:
            parts = {name: real(buffer) for name, buffer in local.items()}
            pieces = flat.split([part.numel() for part in parts.values()])
            for (name, part), piece in zip(parts.items(), pieces, strict=True):
                write_real(self.buffers[name], piece.reshape(part.shape))

        await self._world.run(place, work)

    async def _largest(self, step: int, counts: Tensor) -> Tensor:
        tag = Tag("mean", step, ("counters",))
        return await decide_at_leader(
            self._world, self._replicas, tag, counts.cpu(), lambda reports: torch.stack(reports).amax(0)
        )

    def _compare(self, counted: Mapping[str, Tensor]) -> tuple[float, float]:
        """Find those of `counted` that are further from their mean than rounding moves them."""
        distance = norm = 0.0
        for name, buffer in counted.items():
            local = in_float64(real(buffer))
            mean = in_float64(real(self.buffers[name]))
            apart = torch.where(local == mean, 0.0, local - mean)  # a mask's infinities are equal
            square = _square(apart)
            size = _square(mean)
            if square > torch.finfo(buffer.dtype).eps * size and math.isfinite(square):
                self.unlike[name] = math.sqrt(square / size) if size else math.inf
                distance += square
                norm += size
        return distance, norm


class MeanModel(MeanValues):
    """A second model that holds the mean over workers. `settings` are passed to `MeanValues`.

    Args:
        copies: passed to `make_evaluation_copy`.
        in_place: share the memory of the `known` values, or else the trained parameters, which must equal the mean.
            It must not change while the copy is in use.
    """

    def __init__(
        self,
        world: World,
        model: nn.Module,
        blocks: Sequence[Block],
        *,
        copies: Mapping[int, nn.Parameter] | None = None,
        in_place: bool = False,
        **settings: Any,
    ) -> None:
        renormed = {m.weight for m in model.modules() if getattr(m, "max_norm", None) and hasattr(m, "weight")}
        self._shared = set[Block]()
        if in_place and not copies:
            shared: dict[int, nn.Parameter] = {}
            for block in blocks:
                parameters = [model.get_parameter(piece.name) for piece in block.spec.slices]
                if renormed.isdisjoint(parameters):  # a lookup writes to such an embedding
                    self._shared.add(block)
                    shared |= {id(p): _alias(p) if settings.get("known") else p for p in parameters}
            copies = shared
        self.copy = make_evaluation_copy(model, copies)
        super().__init__(world, model, blocks, parameters=dict(self.copy.named_parameters()), **settings)

    def adopt(self) -> None:
        """Give the trained model the mean buffers, and the mean parameters if they are averaged. Call it inside a
        computation."""
        if self.average_parameters:
            for block in self._blocks:
                values = torch.empty_like(block.x)
                for name, piece in block.pieces(values):
                    piece.copy_(self.parameters[name].detach())
                block.step(values, 0.0)
        transfer.take_buffers(self._model, transfer.buffers(self.copy))

    def release(self) -> None:
        """Stop sharing the `known` values, so that their memory is freed when they are replaced."""
        for block in self._shared if self._known is not None else ():
            self._share(block, block.x.detach())

    async def _mean_of(self, block: Block, step: int) -> tuple[float, float]:
        if block not in self._shared:
            return await super()._mean_of(block, step)
        work = Work("mean", touched_bytes=block.nbytes, lane="serve")
        if (known := self._known) is not None:
            await self._world.run(lambda: self._share(block, known(block)), Work("mean", lane="serve"))
            return 0.0, 0.0
        return 0.0, await self._world.run(lambda: sum(map(_square, block.x.detach().split(CHUNK))), work)

    def _share(self, block: Block, values: Tensor) -> None:
        for name, piece in block.pieces(values):
            self.parameters[name].data = piece

    def _copy_buffers(self) -> None:
        follow(self._model, self.copy)
        self.buffers = dict(self.copy.named_buffers())


def _alias(parameter: nn.Parameter) -> nn.Parameter:
    return nn.Parameter(parameter.data)


def sizes_of(model: nn.Module) -> dict[str, torch.Size]:
    """The sizes of the dense buffers, which may grow during training."""
    return {name: buffer.shape for name, buffer in model.named_buffers() if is_dense(buffer)}


async def mean_of(
    world: World, x: Tensor, peers: Sequence[Peer], tag: Tag, *, nbytes: int | None = None, idle: Collection[Peer] = ()
) -> Tensor:
    """Replace `x` in place by its mean over `peers`, which include this one.

    Args:
        nbytes: as in `World.collective`.
        idle: peers whose values are excluded.
    """
    if len(peers) > 1:
        if world.me in idle:
            await world.run(x.zero_, Work("mean", lane="serve"))
        await world.collective("sum", x, peers, tag, nbytes=nbytes)
        touched = 2.0 * x.numel() * x.element_size()
        await world.run(lambda: x.div_(len(peers) - len(idle)), Work("mean", touched_bytes=touched, lane="serve"))
    return x


def consensus_distance(squared: Sequence[float], replicas: int) -> float:
    """Root mean square distance of the replicas from their mean, from every worker's squared distance."""
    return math.sqrt(sum(squared) / replicas)


def drift(distances: Sequence[float], norms: Sequence[float]) -> float:
    """The consensus distance relative to the mean's norm, from every worker's squared distance and squared norm."""
    return math.sqrt(sum(distances) / sum(norms)) if sum(norms) > 0 else 0.0


def drifted(share: float, unlike: Mapping[str, float], *, alarm: float) -> str | None:
    """A warning if workers have diverged so far that their mean may be worse than any of them, else None.

    Args:
        share: their `drift`.
        unlike: as in `MeanValues`.
        alarm: the relative distance above which to warn.
    """
    far = [name for name, apart in unlike.items() if apart > alarm]
    if far:
        rest = f" and {len(far) - 1} more" if len(far) > 1 else ""
        return (
            f"workers hold different values in buffer {far[0]!r}{rest}, so its mean may be meaningless: set it before "
            "training or from the same data everywhere, or keep per-worker values in a plain attribute"
        )
    hint = "lower the learning rate, or choose a topology that mixes faster (`shoal list topology`) or all-reduce"
    return f"workers have drifted apart by {share:.0%} of the parameters' norm: {hint}" if share > alarm else None


def _square(x: torch.Tensor) -> float:
    norm = norm_in_float64(x)
    return norm * norm


def make_evaluation_copy(model: nn.Module, copies: Mapping[int, nn.Parameter] | None = None) -> nn.Module:
    """A deep copy, in evaluation mode.

    Tensors that a forward pass left in the model (a normalised weight, an auxiliary loss) and sparse buffers are
    detached and cloned, since `copy.deepcopy` refuses them. Frozen base weights (see
    `shoal.tensors.storage.mark_base_weight`) never change, so they are shared.

    Args:
        copies: existing copies to use, by the `id` of the parameter.
    """
    memo: dict[int, Tensor] = {**(copies or {})}
    memo |= {id(t): t.detach().clone() for module in model.modules() for t in _results(vars(module))}
    memo |= {id(b): b.detach().clone() for b in model.buffers() if not is_dense(b)}
    memo |= {id(p): p for p in model.parameters() if is_base_weight(p)}
    twin = deep_copy(model, memo).eval()
    for module in filter(is_graphed, twin.modules()):
        del module.forward  # it would compute with the parameters of `model`
    return twin


def follow(model: nn.Module, twin: nn.Module) -> None:
    """Give `twin` the buffers, plain attributes (a temperature, a count), loose tensors and extra state of `model`."""
    others = dict(twin.named_modules())
    copies = dict[int, Tensor]()
    for name, module in model.named_modules():
        other = others.get(name)
        if other is None:
            continue
        for key in [key for key in own_buffers(other) if key not in own_buffers(module)]:
            del own_buffers(other)[key]
        for key, buffer in own_buffers(module).items():  # aliased buffers stay aliased
            if buffer is not None and id(buffer) not in copies:
                copies[id(buffer)] = copied(buffer, own_buffers(other).get(key))
            own_buffers(other)[key] = None if buffer is None else copies[id(buffer)]
        set_non_persistent_buffers(other, non_persistent_buffers(module))
        attributes = vars(other)
        for key, value in vars(module).items():
            if isinstance(value, Tensor):
                attributes[key] = value if is_stand_in(value) else value.detach().clone()
            elif key != "training" and isinstance(value, _PLAIN) and attributes.get(key) != value:
                attributes[key] = value
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            other.set_extra_state(copy.deepcopy(module.get_extra_state()))


@torch.no_grad()
def copied(tensor: Tensor, into: Tensor | None) -> Tensor:
    """A copy of `tensor`, reusing `into` if it has the same shape, dtype and device and is not a broadcast view."""
    if into is None or not (is_dense(tensor) and is_dense(into)) or 0 in into.stride():
        return tensor.detach().clone()
    alike = (into.shape, into.dtype, into.device) == (tensor.shape, tensor.dtype, tensor.device)
    return into.copy_(tensor) if alike else tensor.detach().clone()


def _results(value: Any) -> Iterator[Tensor]:
    """The non-leaf tensors in `value`."""
    if isinstance(value, Tensor):
        if not value.is_leaf:
            yield value
    elif isinstance(value, Mapping):
        yield from _results(list(value.values()))
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _results(each)
