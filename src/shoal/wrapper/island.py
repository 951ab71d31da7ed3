"""Islands: several processes that act as one worker, as replicas (DDP) or as shards of one model (FSDP2).

Within an island, torch's collectives average gradients. Between islands, each process synchronises with the processes
of the same local rank, and only the part it *carries*: its shards, or its share of the buckets. One model per island
thus crosses the slow links, spread over all its processes, as in `shoal.systems.hierarchical.hierarchical`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor, distributed, nn

from shoal.core.state import Team
from shoal.errors import UserError

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh


class Island(Team[int]):
    """The processes of one worker, identified by rank; without `group`, a single process.

    Args:
        model: the unwrapped model.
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
        """Broadcast each (bucket index, vector) from the process that carries it. Collective within the island."""

    def share_buffers(self, buffers: Sequence[Tensor]) -> None:
        """Broadcast `buffers` from the island's first process."""
        for buffer in buffers if self.several else ():
            whole = buffer.contiguous()
            distributed.broadcast(whole, src=self.members[0], group=self._group)
            if whole is not buffer:
                buffer.copy_(whole)

    def add(self, values: Tensor) -> None:
        """Sum `values` in place over the island."""
        if self.several:
            distributed.all_reduce(values, group=self._group)

    def set_syncing(self, syncing: bool) -> None:
        """Whether backward passes synchronise gradients within the island, or only accumulate them."""


class Replicas(Island):
    """An island of replicas under torch's DistributedDataParallel."""

    def __init__(self, ddp: nn.parallel.DistributedDataParallel, group: ProcessGroup) -> None:
        super().__init__(ddp.module, group)
        self._ddp = ddp

    def bucket_bytes(self, wanted: int) -> int:
        """Cap the bucket size at an even share of the model, so that every process carries a bucket."""
        total = sum(p.numel() * p.element_size() for p in self.model.parameters() if p.requires_grad)
        return max(1, min(wanted, -(-total // len(self.members))))

    def share(self, blocks: Sequence[tuple[int, Tensor]]) -> None:
        sent = [
            distributed.broadcast(x, src=self.carrier(number), group=self._group, async_op=True) for number, x in blocks
        ]
        for work in sent:
            if work is not None:
                work.wait()

    def set_syncing(self, syncing: bool) -> None:
        self._ddp.require_backward_grad_sync = syncing


class Shards(Island):
    """An island under ``fully_shard``: each process holds and carries a shard of every parameter."""

    def carries(self, part: int) -> bool:
        return True

    def set_syncing(self, syncing: bool) -> None:
        model: Any = self.model
        model.set_requires_gradient_sync(syncing)


def island_of(module: nn.Module, places: ProcessGroup | DeviceMesh | None) -> Island:
    """This process's island, inferred from how `module` is wrapped and whether `places` is a 2-D device mesh.

    Args:
        places: the wrapper's `process_group`. A 2-D mesh is (island, rank within the island).

    Raises:
        UserError: the wrapping does not match the mesh.
    """
    is_ddp = isinstance(module, nn.parallel.DistributedDataParallel)
    sharded = {name: p for name, p in module.named_parameters() if hasattr(p, "device_mesh")}
    mesh: Any = places if getattr(places, "ndim", 1) == 2 else None
    if mesh is None:
        if not is_ddp and not sharded:
            return Island(module)
        how = "wrapped in DistributedDataParallel" if is_ddp else "sharded by fully_shard"
        hint = "for islands of several processes pass a 2-D device mesh, (islands, processes per island)"
        raise UserError(f"the model is already {how}", key="process_group", hint=f"pass the plain model, or {hint}")
    group = mesh.get_group(1)
    inside = sorted(distributed.get_process_group_ranks(group))
    if is_ddp:
        _check_inside(inside, distributed.get_process_group_ranks(module.process_group), "DistributedDataParallel")
        return Replicas(module, group)
    if not sharded:
        hint = "apply DistributedDataParallel or fully_shard over its second dimension, or pass only its first"
        raise UserError("a 2-D device mesh needs a wrapped or sharded model", key="process_group", hint=hint)
    for p in sharded.values():
        _check_inside(inside, p.device_mesh.mesh.flatten().tolist(), "fully_shard")  # type: ignore[attr-defined]
    whole = [name for name, p in module.named_parameters() if name not in sharded and p.requires_grad]
    if whole:
        raise UserError(
            f"parameter {whole[0]!r} is not sharded, others are", hint="call fully_shard on the whole model"
        )
    return Shards(module, group)


def _check_inside(inside: list[int], found: Sequence[int], wrapper: str) -> None:
    if sorted(found) != inside:
        problem = f"{wrapper} spans ranks {sorted(found)}, but the mesh's island is {inside}"
        raise UserError(problem, key="process_group", hint=f"give {wrapper} the mesh's second dimension")
