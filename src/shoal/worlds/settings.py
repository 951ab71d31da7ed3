"""The settings of a world, which are the same for all peers of a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypedDict

from shoal.job import Job

Collective = Literal["auto", "ring", "engine"]


@dataclass(frozen=True, slots=True, kw_only=True)
class WorldSettings:
    """Transport, seed, threads and deadlines of a world.

    Args:
        transport: the name of a transport strategy.
        collective: ``"ring"`` (point-to-point; bit-identical in every world), ``"engine"`` (Gloo; NCCL on GPUs), or
            ``"auto"``: the engine within a fast group (`shoal.worlds.fast_links`), and the ring elsewhere.
        seed: the job's seed.
        threads: intra-op threads of each lane.
        peer_deadline: seconds of silence after which a peer counts as failed.
        wait_deadline: default time limit of a wait, in seconds.
        start_deadline: seconds within which all peers must have started and connected.
        network: the network model of a simulation, one of `shoal.core.network.NETWORKS`.
        private: the text of an error may quote private data, so peers are not sent it.
    """

    transport: str = "streams"
    collective: Collective = "auto"
    seed: int = 0
    threads: int = 1
    peer_deadline: float = 15.0
    wait_deadline: float = 600.0
    start_deadline: float = 300.0
    network: str = "fluid"
    private: bool = False

    @classmethod
    def of(cls, job: Job) -> WorldSettings:
        run = job.run
        return cls(
            transport=run.transport,
            collective=run.collective,
            seed=run.seed,
            threads=run.threads or 1,
            peer_deadline=run.peer_deadline,
            wait_deadline=run.wait_deadline,
            network=job.simulate.network,
            private=job.data.private,
        )


class WorldKeywords(TypedDict, total=False):
    """`WorldSettings` as optional keyword arguments."""

    transport: str
    collective: Collective
    seed: int
    threads: int
    peer_deadline: float
    wait_deadline: float
    start_deadline: float
    network: str
    private: bool
