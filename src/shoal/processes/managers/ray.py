"""Places the tasks on Ray, as the actors of one placement group."""

# pyright: reportMissingImports=false
from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.processes.managers.protocol import LOOPBACK, Assignment, ManagerRequest, Session
from shoal.processes.managers.task import run_rank

_LOCAL = "local"
_OBJECT_STORE_BYTES = 80 * 1024**2
"""About Ray's minimum. No tensor passes through its object store."""


class Rank:
    """The actor of one worker."""

    def rendezvous(self) -> tuple[str, int]:
        """This node's address, and a free port."""
        import ray

        with socket.create_server(("", 0)) as probe:
            return ray.util.get_node_ip_address(), probe.getsockname()[1]

    def run(self, assignment: Assignment, variables: Mapping[str, str]) -> None:
        run_rank(assignment, variables)


@contextmanager
def connect(request: ManagerRequest, scratch: Path) -> Iterator[Session]:
    """Connect to the requested cluster, else to ``RAY_ADDRESS``, else start Ray on this machine.

    Raises:
        UserError: the address is for Ray Client, or a local Ray has too few GPUs.
    """
    address = request.address or os.environ.get("RAY_ADDRESS") or _LOCAL
    if "://" in address:
        hint = 'run the command on a node of the cluster, with "auto" or the head\'s HOST:PORT'
        raise UserError("the nodes must be able to reach this machine", key="--address", value=address, hint=hint)
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault("RAY_worker_niceness", "0")  # at the default of 15, a busy machine starves the ranks
    import ray

    local: dict[str, Any] = {
        "num_cpus": request.workers * request.threads,
        "include_dashboard": False,
        "object_store_memory": _OBJECT_STORE_BYTES,
        "_temp_dir": str(scratch),
    }
    ray.init(address, **(local if address == _LOCAL else {}))
    try:
        gpus = int(ray.cluster_resources().get("GPU", 0)) if request.gpus else 0
        if address == _LOCAL and 0 < gpus < request.workers:
            problem = f"Ray gives each worker its own GPU, and this machine has {gpus}"
            raise UserError(problem, key="--workers", value=request.workers, hint="use fewer, or leave out --on")
        if request.needs_gpus and address != _LOCAL:
            gpus = 1  # the request makes an autoscaler start nodes
        yield Session(
            host=LOOPBACK if address == _LOCAL else ray.util.get_node_ip_address(),
            description="Ray on this machine" if address == _LOCAL else f"Ray at {address}",
            run=partial(_run, request.workers, {"CPU": request.threads, "GPU": min(gpus, 1)}),
        )
    finally:
        ray.shutdown()


def _run(workers: int, resources: dict[str, float], assignment: Assignment) -> None:
    import ray
    from ray.util.placement_group import placement_group
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    group = placement_group([resources] * workers, strategy="PACK")  # all or none, on few nodes
    actor: Any = ray.remote(num_cpus=resources["CPU"], num_gpus=resources["GPU"])(Rank)
    strategies = [PlacementGroupSchedulingStrategy(group, rank) for rank in range(workers)]
    ranks = [actor.options(scheduling_strategy=strategy).remote() for strategy in strategies]
    host, port = ray.get(ranks[0].rendezvous.remote())
    host = LOOPBACK if assignment.host == LOOPBACK else host
    common = {"MASTER_ADDR": host, "MASTER_PORT": str(port), "WORLD_SIZE": str(workers), "LOCAL_RANK": "0"}
    ray.get([each.run.remote(assignment, {**common, "RANK": str(rank)}) for rank, each in enumerate(ranks)])
