"""What travels between stages: exact where it is dense, of the size that was planned, refused where it is nonsense."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from runtime.worker.networks import PERCEPTRON
from runtime.worker.pipelines import BASE, planned, route, trained
from shoal import cluster as clusters
from shoal.compress import parse
from shoal.core.plan import Edge, Plan
from shoal.core.world import Message, Payload, Peer, Tag, World, dense
from shoal.errors import BadMessage
from shoal.job import Job, load
from shoal.planners import Draft
from shoal.runtime.step.wire import Mask, Wire
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

pytestmark = pytest.mark.system

CODECS = [
    "none",
    "top-k/0.1",
    "top-k/0.1/fp16",
    "top-k/0.5/int8",
    "random-k/0.25",
    "int8/256",
    "int4/64",
    "rotated/6",
    "sign",
    "fp16",
]
SIZES = {"float64": 8, "float32": 4, "bfloat16": 2}


def edge(**other: Any) -> Edge:
    fields = {"value": "x", "source": 0, "targets": (1,), "per_sample": 60.0, "fixed": 0.0, "dtype": "float32"}
    return Edge(**{**fields, "gradient": True, **other})


def in_a_world(fn: Callable[[World], Any]) -> Any:
    async def program(world: World) -> Any:
        return fn(world)

    return Simulation(flat(1)).run(program)["p0000"]


def wire(codec: str) -> Wire:
    return in_a_world(lambda world: Wire(world, {"b": parse(codec)}, {"b": parse(codec)}))


def drawn(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def message(body: Payload, kind: str = "value") -> Message:
    return Message("b", Tag(kind, 7, (0, "x")), body)


@pytest.mark.each_value_once
@pytest.mark.parametrize("dtype", sorted(SIZES))
@pytest.mark.parametrize("codec", CODECS)
def test_a_value_and_its_gradient_have_the_planned_size(codec: str, dtype: str) -> None:
    """There and back, as they are decoded at the other end."""
    x = torch.randn(4, 60, generator=drawn(1)).to(getattr(torch, dtype))
    line = wire(codec)
    where = edge(dtype=dtype)
    body, mask = line.pack(x, "b", where, partial(drawn, 2))
    assert body.nbytes == sum(t.numel() * t.element_size() for t in body.tensors) == line.size("b", where, 4).nbytes
    assert body.nbytes == parse(codec).nbytes(240, SIZES[dtype])
    actual, _ = line.unpack(message(body), (4, 60), where)
    assert actual.shape == x.shape and actual.dtype == x.dtype
    if codec == "none":
        assert torch.equal(actual, x)
    back = line.pack_gradient(x, "b", where, mask, partial(drawn, 3))
    assert back.nbytes == line.gradient_size("b", where, 4).nbytes


@pytest.mark.parametrize("scale", [1.0, 1e-25])
@pytest.mark.parametrize(
    ("planned_codec", "outlier", "sent"),
    [
        ("rotated/4", 1.0, "rotated/4"),
        ("rotated/8", 1.0, "rotated/8"),
        ("rotated/4", 80.0, "rotated/6"),
        ("rotated/4", 1e4, "dense"),
        ("standardised/4", 1.0, "rotated/4"),
    ],
)
def test_a_checked_gradient_keeps_its_small_channels_and_tokens(
    planned_codec: str, outlier: float, sent: str, scale: float
) -> None:
    """A link that also carries activations has their codec, `standardised`."""
    g = torch.randn(2, 32, 64, generator=drawn(1)) * torch.logspace(-3, 0, 32).unsqueeze(1) * scale
    g[..., 0] *= outlier
    line = in_a_world(lambda world: Wire(world, {"b": parse(planned_codec)}, {}, checks_gradients=True))
    back = line.pack_gradient(g, "b", edge(), None, partial(drawn, 0))
    actual, _ = line.unpack(message(back, "gradient"), (2, 32, 64), edge())
    assert back.codec == sent
    for dim in ((0, 1), (2,)):
        errors = (actual - g).double().norm(dim=dim) / g.double().norm(dim=dim)
        assert errors.median() < 0.35


@pytest.mark.parametrize("value", [0.0, torch.inf])
def test_a_checked_gradient_that_is_zero_or_has_overflowed_keeps_its_codec(value: float) -> None:
    line = in_a_world(lambda world: Wire(world, {"b": parse("rotated/4")}, {}, checks_gradients=True))
    assert line.pack_gradient(torch.full((4, 64), value), "b", edge(), None, partial(drawn, 0)).codec == "rotated/4"


def test_the_gradient_of_a_sparse_value_is_at_the_elements_that_were_sent() -> None:
    x = torch.randn(2, 60, generator=drawn(1))
    g = torch.randn(2, 60, generator=drawn(2))
    line = wire("top-k/0.1")
    body, sent = line.pack(x, "b", edge(), partial(drawn, 0))
    value, mask = line.unpack(message(body), (2, 60), edge())
    assert sent is not None and mask is not None and torch.equal(sent.index, mask.index)
    back = line.pack_gradient(g, "b", edge(), mask, partial(drawn, 0))
    actual, _ = line.unpack(message(back, "gradient"), (2, 60), edge(), mask)
    assert int((value != 0).sum()) == 12
    assert torch.equal(actual, torch.where(value != 0, g, torch.zeros(())))


@pytest.mark.parametrize(
    "other", [{"gradient": False, "dtype": "int64"}, {"gradient": False}, {"per_step": True}], ids=str
)
def test_ids_masks_and_parameters_are_never_compressed(other: Mapping[str, Any]) -> None:
    """Ids, masks and parameters go uncompressed under any codec."""
    x = torch.arange(60).view(1, 60).to(getattr(torch, other.get("dtype", "float32")))
    line = wire("top-k/0.1")
    body, mask = line.pack(x, "b", edge(**other), partial(drawn, 0))
    assert body.codec == "dense" and mask is None
    assert torch.equal(line.unpack(message(body), (1, 60), edge(**other))[0], x)


def test_a_value_in_another_precision_than_planned_is_encoded_in_the_planned_one() -> None:
    """Devices of two kinds need not agree on what autocast computes in bfloat16."""
    x = torch.randn(2, 60, generator=drawn(1)).bfloat16()
    for codec in CODECS[1:]:
        line = wire(codec)
        body, _ = line.pack(x, "b", edge(), partial(drawn, 2))
        assert body.nbytes == line.size("b", edge(), 2).nbytes
        assert line.unpack(message(body), (2, 60), edge())[0].dtype == torch.float32


BAD = {
    "shape": (dense(torch.zeros(2, 59)), r"got \(2, 59\) torch.float32, expected \(2, 60\) float32"),
    "kind": (dense(torch.zeros(2, 60, dtype=torch.int64)), "torch.int64"),
    "two": (dense(torch.zeros(2, 60), torch.zeros(2, 60)), "no single tensor"),
    "empty": (Payload((), 0), "no single tensor"),
    "codec": (Payload((torch.zeros(120),), 480, "zip"), "no codec 'zip'"),
    "options": (Payload((torch.zeros(120),), 480, "top-k/7"), "ratio"),
    "module": (Payload((torch.zeros(120),), 480, "os:system"), "no codec 'os:system'"),
    "parts": (Payload((torch.zeros(5),), 20, "int8/256"), "a packet of"),
    "indices": (Payload((torch.zeros(12), torch.full((12,), 200, dtype=torch.uint8)), 60, "top-k/0.1"), "ascending"),
    "masked": (Payload((torch.zeros(12),), 48, "masked/none"), "that was sent in full"),
}


@pytest.mark.parametrize("bad", sorted(BAD))
def test_malformed_messages_are_refused(bad: str) -> None:
    body, problem = BAD[bad]
    with pytest.raises(BadMessage, match=rf"peer 'b' at step 7: value of x: .*{problem}"):
        wire("none").unpack(message(body), (2, 60), edge())


def test_a_gradient_at_other_elements_than_were_sent_is_refused() -> None:
    body = Payload((torch.zeros(11),), 44, "masked/none")
    with pytest.raises(BadMessage, match="gradient of x: a packet of 11 float32 instead of 12 float32"):
        wire("none").unpack(message(body, "gradient"), (2, 60), edge(), Mask(torch.arange(12), parse("none")))


@pytest.mark.each_value_once
@pytest.mark.parametrize("shape", [(2, 17, 64), (3, 1, 5), (7,), (), (0, 4)], ids=str)
@pytest.mark.parametrize("codec", CODECS)
def test_a_message_can_state_its_shape(codec: str, shape: tuple[int, ...]) -> None:
    x = torch.randn(shape, generator=drawn(1))
    line = wire(codec)
    plain, _ = line.pack(x, "b", edge(), partial(drawn, 2))
    shaped, _ = line.pack(x, "b", edge(), partial(drawn, 2), with_shape=True)
    expected = line.unpack(message(plain), shape, edge())[0]
    assert plain.codec in ("dense", codec) and shaped.nbytes == plain.nbytes
    for known in (None, shape):
        actual = line.unpack(message(shaped), known, edge())[0]
        assert actual.shape == shape and torch.equal(actual, expected)


@pytest.mark.parametrize(
    ("codec", "known", "problem"),
    [
        ("int8/256", None, "without its shape"),
        ("shaped/2x-60/int8/256", None, "not a shape"),
        ("shaped/1x1x1x1x1x1x1x2x60/int8/256", None, "not a shape"),
        ("shaped/3x40/int8/256", (2, 60), r"got shape \(3, 40\)"),
        ("shaped/2x61/int8/256", None, "a packet of"),
        ("shaped/40000x40000/top-k/1e-9", None, "too large"),
        ("shaped/0x9999999999x9999999999/int8/256", None, "too large"),
    ],
)
def test_a_wrong_shape_is_refused(codec: str, known: tuple[int, ...] | None, problem: str) -> None:
    body, _ = wire("int8/256").pack(torch.ones(2, 60), "b", edge(), partial(drawn, 0))
    with pytest.raises(BadMessage, match=problem):
        wire("none").unpack(message(Payload(body.tensors, body.nbytes, codec)), known, edge())


class Lying:
    """A world whose messages of one kind are replaced."""

    def __init__(self, world: World, kind: str, lie: Callable[[Payload], Payload]) -> None:
        self._world = world
        self._kind = kind
        self._lie = lie

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        lied = tag.kind == self._kind and tag.step == 1
        await self._world.send(to, tag, self._lie(body) if lied else body, priority=priority)


def chain(job: Job) -> Plan:
    return planned(job, 3, lambda n: Draft(routes=(route(5, [0, 1, 2], [1, 3], n),), micro=2))


def steps(job: Job, plan: Plan, lies: Mapping[Peer, tuple[str, Callable[[Payload], Payload]]], **more: Any) -> Any:
    async def program(world: World) -> tuple[int, int]:
        seen: Any = Lying(world, *lies[world.me]) if world.me in lies else world
        parts = assemble(seen, job, plan)
        for t in range(2):
            await parts.trainer.step(t)
        await parts.mixing.settle()
        return world.sent_bytes, world.received_bytes

    simulation = Simulation(clusters.local(3, islands=2), seed=0, threads=1, **more)
    return simulation.run(program, peers=plan.peers)


@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("liar", "kind", "named"),
    [("worker-0", "value", "value of tanh"), ("worker-1", "value", "value of tanh_2"),
     ("worker-1", "gradient", "gradient of tanh"), ("worker-2", "gradient", "gradient of tanh_2"),
     ("worker-2", "weight", "weight"), ("worker-0", "norm", "norm"), ("worker-2", "norm", "norm")],
)  # fmt: skip
@pytest.mark.parametrize(
    "lie",
    [
        lambda body: dense(body.tensors[0][..., :0].contiguous()),
        lambda body: dense(body.tensors[0].to(torch.int32)),
    ],
    ids=["shape", "kind"],
)
def test_a_peer_that_sends_malformed_messages_is_named(
    job_file: Path, liar: str, kind: str, named: str, lie: Callable[[Payload], Payload]
) -> None:
    """Whatever the message: who sent it, at which step, and what it was about."""
    job = load(job_file, (*BASE, *PERCEPTRON, "batch={size=5, micro=2}"))
    with pytest.raises(BadMessage, match=rf"peer '{liar}' at step 1: {named}"):
        steps(job, chain(job), {liar: (kind, lie)})


@pytest.mark.each_value_once
@pytest.mark.parametrize("precision", sorted(SIZES))
@pytest.mark.parametrize("codec", CODECS)
def test_timing_mode_sends_as_many_bytes_as_a_computed_step(job_file: Path, codec: str, precision: str) -> None:
    name, *options = codec.split("/")
    keys = {
        "top-k": ("ratio", "values"),
        "random-k": ("ratio",),
        "int8": ("block",),
        "int4": ("block",),
        "rotated": ("bits",),
    }.get(name, ())
    fields = ", ".join(f"{k}={v}" if v[0].isdigit() else f'{k}="{v}"' for k, v in zip(keys, options, strict=False))
    compress = f'compress={{name="{name}"{", " + fields if fields else ""}}}'
    job = load(job_file, (*BASE, *PERCEPTRON, "batch={size=5, micro=2}", compress, f'run.precision="{precision}"'))
    plan = chain(job)
    assert set(plan.codecs.values()) == ({codec} if codec != "none" else set())
    assert steps(job, plan, {}) == steps(job, plan, {}, numeric=False)


def test_bytes_are_those_of_the_codec(job_file: Path) -> None:
    """Counted by hand: per step, values there, their gradients back at the same elements, a weight and a norm."""
    job = load(job_file, (*BASE, *PERCEPTRON, "batch={size=5, micro=2}", 'compress={name="top-k", ratio=0.25}'))
    sent = steps(job, chain(job), {})
    forward_bytes = [16 * n // 4 * 8 + 16 * n // 8 for n in (2, 2, 1)]  # of 16 float64 values one in four, a bit each
    narrow = [8 * n // 4 * 8 + 8 * n // 8 for n in (2, 2, 1)]
    back = [16 * n // 4 * 8 for n in (2, 2, 1)]
    assert sent["worker-0"][0] == 2 * (sum(forward_bytes) + 2 * 8)
    assert sent["worker-1"][0] == 2 * (sum(narrow) + sum(back) + 8)
    assert sent["worker-2"][0] == 2 * (sum(8 * n // 4 * 8 for n in (2, 2, 1)) + 2 * 8 + 8)


@pytest.mark.parametrize("table", ['name="top-k", ratio=0.25', 'policy="adaptive"'])
def test_gradients_can_have_a_top_k_of_their_own(job_file: Path, table: str) -> None:
    settings = (*BASE, *PERCEPTRON, "batch={size=5, micro=2}", f"compress={{{table}}}")
    masked = load(job_file, settings)
    job = load(job_file, (*settings, 'compress.gradients="top-k"'))
    plan = chain(job)
    assert plan.codecs == chain(masked).codecs
    sent = steps(job, plan, {})
    assert sent == steps(job, plan, {}, numeric=False)
    assert sent["worker-1"][0] > steps(masked, plan, {})["worker-1"][0]  # by their positions


def test_a_gradient_s_own_top_k_is_of_its_largest_elements() -> None:
    x = torch.randn(2, 60, generator=drawn(1))
    g = torch.randn(2, 60, generator=drawn(2))
    codecs = {"b": parse("top-k/0.1")}
    line = in_a_world(lambda world: Wire(world, codecs, codecs, masks=False))
    _, mask = line.pack(x, "b", edge(), partial(drawn, 0))
    back = line.pack_gradient(g, "b", edge(), mask, partial(drawn, 0))
    actual, _ = line.unpack(message(back, "gradient"), (2, 60), edge(), mask)
    assert torch.equal(actual, torch.where(g.abs() >= g.abs().flatten().topk(12).values[-1], g, torch.zeros(())))


def test_lossless_codecs_change_no_bit_and_lossy_ones_change_little(job_file: Path) -> None:
    base = (*BASE, *PERCEPTRON, "batch={size=5, micro=2}")

    def ends(codec: str) -> dict[str, dict[str, Tensor]]:
        job = load(job_file, (*base, f"compress={codec}"))
        return trained(job, chain(job), 3, steps=3)

    plain, none, half, tenth = (
        ends(codec) for codec in ("{}", '{name="none"}', '{name="fp16"}', '{name="top-k", ratio=0.1}')
    )

    def apart(other: dict[str, dict[str, Tensor]]) -> float:
        return max(float((v - plain[p][name]).abs().max()) for p, own in other.items() for name, v in own.items())

    assert apart(none) == 0.0
    assert 0.0 < apart(half) < 2e-3 < apart(tenth)
