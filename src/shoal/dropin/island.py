"""One worker may be an island of several processes: equal replicas (torch's DDP) or shards of one model (FSDP2).

Inside an island torch's own collectives average gradients. Between islands every process mixes with its counterparts,
those at its place in the other islands, and only what it carries: its shards, or its share of the blocks. So one model
per island crosses the slow links, over as many of them as an island has processes, as `shoal.mixing.hierarchical` does.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from torch import Tensor, distributed, nn

from shoal.core.state import Team
from shoal.errors import UserError

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh


class Island(Team[int]):
    """A process that is a worker by itself; or a team, whose members are called by their ranks.

    Args:
        model: whose names and parameters are trained.
    """

    def __init__(self, model: nn.Module, group: ProcessGroup | None = None) -> None:
        if group is None:
            super().__init__((0,), 0)
        else:
            super().__init__(distributed.get_process_group_ranks(group), distributed.get_rank())
        self.model, self._group = model, group

    @property
    def several(self) -> bool:
        return self._group is not None

    def bucket_bytes(self, wanted: int) -> int:
        return wanted

    def share(self, blocks: Sequence[tuple[int, Tensor]]) -> None:
        """Give all processes of the island the vectors of those who carry them; all call it with the same numbers."""

    def share_buffers(self, buffers: Sequence[Tensor]) -> None:
        """Give all processes of the island the first one's."""
        for buffer in buffers if self.several else ():
            whole = buffer.contiguous()
            distributed.broadcast(whole, src=self.members[0], group=self._group)
            if whole is not buffer:
                buffer.copy_(whole)

    def add(self, values: Tensor) -> None:
        """``values`` become their sum over all processes of the island."""
        if self.several:
            distributed.all_reduce(values, group=self._group)

    def no_sync(self) -> AbstractContextManager[None]:
        """Let gradients accumulate without travelling inside the island."""
        return nullcontext()


class Replicas(Island):
    """The island's processes hold equal models, which torch's DistributedDataParallel keeps equal."""

    def __init__(self, ddp: nn.parallel.DistributedDataParallel, group: ProcessGroup) -> None:
        super().__init__(ddp.module, group)
        self._ddp = ddp

    def bucket_bytes(self, wanted: int) -> int:
        """At most an even share of the model, so that everybody has something to carry."""
        total = sum(p.numel() * p.element_size() for p in self.model.parameters() if p.requires_grad)
        return max(1, min(wanted, -(-total // len(self.members))))

    def share(self, blocks: Sequence[tuple[int, Tensor]]) -> None:
        sent = [
            distributed.broadcast(x, src=self.carrier(number), group=self._group, async_op=True) for number, x in blocks
        ]
        for work in sent:
            if work is not None:
                work.wait()

    def no_sync(self) -> AbstractContextManager[None]:
        return self._ddp.no_sync()


class Shards(Island):
    """Every process of the island holds a part of each parameter (``fully_shard``), and carries that."""

    def carries(self, part: int) -> bool:
        return True

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        model: Any = self.model
        model.set_requires_gradient_sync(False)
        try:
            yield
        finally:
            model.set_requires_gradient_sync(True)


def island_of(module: nn.Module, places: ProcessGroup | DeviceMesh | None) -> Island:
    """What this process is in, by how `module` is wrapped and whether `places` is a mesh of two dimensions.

    Args:
        places: of two dimensions: (island, place in the island).

    Raises:
        UserError: the wrapping and the mesh do not fit.
    """
    is_ddp = isinstance(module, nn.parallel.DistributedDataParallel)
    sharded = {name: p for name, p in module.named_parameters() if hasattr(p, "device_mesh")}
    mesh: Any = places if getattr(places, "ndim", 1) == 2 else None
    if mesh is None:
        if not is_ddp and not sharded:
            return Island(module)
        how = "wrapped in DistributedDataParallel" if is_ddp else "sharded by fully_shard"
        hint = "for islands of several processes give a mesh of two dimensions, (islands, processes of an island)"
        raise UserError(f"the model is already {how}", key="process_group", hint=f"give the plain model, or {hint}")
    group = mesh.get_group(1)
    inside = sorted(distributed.get_process_group_ranks(group))
    if is_ddp:
        _check_inside(inside, distributed.get_process_group_ranks(module.process_group), "DistributedDataParallel")
        return Replicas(module, group)
    if not sharded:
        hint = (
            "wrap it in DistributedDataParallel or fully_shard over the second dimension first, or give the first one"
        )
        raise UserError("a device mesh of two dimensions for a plain model", key="process_group", hint=hint)
    for p in sharded.values():
        _check_inside(inside, p.device_mesh.mesh.flatten().tolist(), "fully_shard")  # type: ignore[attr-defined]
    whole = [name for name, p in module.named_parameters() if name not in sharded and p.requires_grad]
    if whole:
        raise UserError(
            f"parameter {whole[0]!r} is not sharded, others are", hint="call fully_shard on the whole model"
        )
    return Shards(module, group)


def _check_inside(inside: list[int], found: Sequence[int], who: str) -> None:
    if sorted(found) != inside:
        problem = f"{who} spans ranks {sorted(found)}, an island of the mesh {inside}"
        raise UserError(problem, key="process_group", hint=f"give {who} the mesh's second dimension")
