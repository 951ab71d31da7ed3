"""The form of every message in simulated elastic runs: its tag, its encoding and its keys, but not its values."""

from __future__ import annotations

import json
import re
import zlib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

from released import runs
from released.wire import records
from runtime.worker.hosted import Members
from shoal.cluster import Cluster
from shoal.core.world import Message
from shoal.data.shards import Index
from shoal.elastic.stages import placement
from shoal.job import load
from shoal.planners import planning
from shoal.simulation.virtual import world
from shoal.simulation.virtual.faults import Arrive, Fault, Strain
from shoal.simulation.virtual.shard_cache import VirtualShardCache
from shoal.worlds.peer import ROSTER
from worlds.clusters import flat

CLUSTER = flat(3, latency=1e-3, bandwidth=1e6, flops=1e5)
A, B, C = CLUSTER.peers
COMMON = ("run.steps=12", "run.eval_every=4", "run.checkpoint_every=4", "run.sample=0", "run.eval_batches=1")
REPLICAS = {
    "gradients": ('mixing={name="adaptive", codec="int8", hops=2, late=false}', "run.keep_best=true"),
    "deltas": ('mixing={name="adaptive", period=2}', "run.keep_best=true"),
}
NARROW = flat(3, latency=1e-3, bandwidth=1e3, flops=1e5)
EXACT = ('mixing={name="adaptive", codec="none", late=false}', "run.log_every=1")
"""On `NARROW` links this keeps the friends on standby."""
POOL = ('plan={name="even", execution="modules", layers=["embed", "blocks.*", "norm", "head"]}', "batch.size=4")
PRICE = "shoal.mixing.pricing.prices.Deltas.steps_per_exact_step"
ARRIVAL_S = 0.5
LAG = Strain(links=frozenset(permutations(CLUSTER.peers, 2)), at=3.0, seconds=2.0, latency=0.45)
"""A step is overdue, so the members test their links and measure them again."""


def forms() -> dict[str, list[str]]:
    """Each kind of message → its forms. In each run, two members begin and a third joins them."""
    known_keys = [{name for name, _ in records.fields(kind)} for kind in records.classes().values()]
    found = defaultdict[str, set[str]](set)
    with mock.patch.object(world, "Transfer", wraps=world.Transfer) as transfers:
        _train(REPLICAS["gradients"], is_pool=False)
        with mock.patch(PRICE, return_value=2.0):  # one worker, and spares
            _train(REPLICAS["deltas"], is_pool=False)
            _train(REPLICAS["deltas"], LAG, is_pool=False)
        with mock.patch(PRICE, return_value=1.0):  # all work
            _train(REPLICAS["deltas"], is_pool=False)
        _train(EXACT, is_pool=False, cluster=NARROW)
        _train(POOL, is_pool=True, index=Index.synthetic(blocks=2, shards=2, windows=40, sequence=4))
    for call in transfers.call_args_list:
        message: Message = call.args[2]
        found[message.tag.kind].update(_forms(message, known_keys))
    return {kind: sorted(each) for kind, each in sorted(found.items())}


def _train(
    overrides: tuple[str, ...], *faults: Fault, is_pool: bool, cluster: Cluster = CLUSTER, index: Index | None = None
) -> None:
    job = load(runs.HERE / "job.toml", [*COMMON, *overrides])
    if is_pool:
        plan = placement.planned(job, replace(cluster, devices=cluster.devices[:2]))
    else:
        plan = planning.plan(job, replace(cluster, devices=cluster.devices[:1]))
    shards = {} if index is None else {peer: VirtualShardCache(index, is_origin=peer == A) for peer in cluster.peers}
    with TemporaryDirectory() as root:
        session = Members(job, plan, cluster, Path(root), shards=shards).run((A, B), Arrive(C, ARRIVAL_S), *faults)
    assert session.outcomes.keys() == {A, B, C}, session.errors


def _forms(message: Message, known_keys: list[set[str]]) -> Iterator[str]:
    if message.tag.kind == ROSTER:
        (note,) = message.tag.part
        yield from (f"{key}: {_shape(value)}" for key, value in json.loads(str(note)).items())
    else:
        yield f"tag {_shape(message.tag.part)}, {_body(message, known_keys)}"


def _body(message: Message, known_keys: list[set[str]]) -> str:
    """The keys of a record are pinned by `records`. Which of them are sent depends on their values."""
    body = message.body
    if len(body.tensors) == 1 and body.tensors[0].element_size() == 1:
        raw = body.tensors[0].numpy().tobytes()
        for encoding, decode in (("JSON", bytes), ("compressed JSON", zlib.decompress)):
            with suppress(ValueError, zlib.error):
                if isinstance(value := json.loads(decode(raw)), dict):
                    is_record = any(value.keys() <= keys for keys in known_keys)
                    return f"{encoding} of {'a record' if is_record else sorted(value)}"
    codec = re.sub(r"\b\d+\b", "N", body.codec)
    dtypes = sorted({str(tensor.dtype).removeprefix("torch.") for tensor in body.tensors})
    return f"codec {codec!r}, tensors of {dtypes}"


def _shape(value: Any) -> str:
    """The types in a JSON value. Members' names, and how many members there are, do not count."""
    if isinstance(value, dict):
        entries = {f"{'peer' if key in CLUSTER.peers else key}: {_shape(each)}" for key, each in value.items()}
        return "{" + ", ".join(sorted(entries)) + "}"
    if isinstance(value, list | tuple):
        if value and all(each in CLUSTER.peers for each in value):
            return "peers"
        return "[" + ", ".join(map(_shape, value)) + "]"
    return type(value).__name__
