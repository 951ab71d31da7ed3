"""The handshake before the first step: check that all peers share a plan, data and weights, and pick a checkpoint.

Every peer sends the leader a description of its job, and the leader broadcasts a verdict. A peer with a different model
is reported with the first parameter that differs, before any gradient is exchanged. Initial values that differ only by
rounding are made equal; see `shoal.runtime.step.initial`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

import torch

from shoal import PROTOCOL
from shoal.core.decisions import decide_at_leader
from shoal.core.world import Peer, Tag, World
from shoal.errors import BadMessage, UserError
from shoal.runtime.step.initial import FIXED, GIVEN, LocalTensors, align, alike, kind_of, summary

_HINT = "mend"
"""The key of a refusal's hint. Peers of every version must be able to read a refusal."""
HELLO = "hello"
WEIGHTS = "weights"
PRETRAINED = "pretrained model"
UNTRAINED = "set of untrained tensors"


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """What a peer is about to train.

    Args:
        checkpoints: the steps that it could resume from.
        model: as `shoal.core.loading.describe` gives it, of the whole model.
        held: its own tensors, which are not sent; needed if `model` has sketches.
    """

    plan: str
    corpus: str
    engine: str
    checkpoints: tuple[int, ...]
    model: tuple[tuple[str, str], ...]
    held: LocalTensors | None = field(default=None, compare=False)


def torch_release() -> str:
    """``2.13`` of ``2.13.1+cpu``: the patch level and the build do not matter to peers that exchange tensors."""
    return ".".join(torch.__version__.split("+")[0].split(".")[:2])


def engine(*, any_torch: bool = False) -> str:
    """`Hello.engine`: the versions that all peers must share.

    Args:
        any_torch: they exchange only tensors, and have compared their releases of torch on joining.
    """
    return f"shoal protocol {PROTOCOL}" + ("" if any_torch else f" with torch {torch_release()}")


def brief(hello: Hello) -> dict[str, str]:
    """Name → digest of what all members of an elastic run must share. Weights must match only at the start."""
    reported = {"version": hello.engine, "plan": hello.plan, "data": hello.corpus}
    for name, kind in ((PRETRAINED, GIVEN), (UNTRAINED, FIXED)):
        if tensors := [entry for entry in hello.model if kind_of(entry[1]) == kind]:
            reported[name] = summary(tensors)
    return reported | {WEIGHTS: summary(hello.model)}


def refuse_mismatch(own: Mapping[str, str], others: Mapping[str, str], peer: Peer) -> None:
    """Compare this member's `brief` with that of `peer`, which is already in the run.

    Raises:
        UserError: they differ.
    """
    hints = {
        "plan": "take the job and the plan from the invitation",
        "data": "use the same data files as the other members",
        "version": "install the same commit as the other members, which `shoal --version` shows",
        WEIGHTS: "build the model from the job's seed alone",
        UNTRAINED: "build the model from the job's seed alone",
        PRETRAINED: "copy the files of model.pretrained or model.weights from another member",
    }
    for name, digest in own.items():
        if name in others and not alike(others[name], digest):
            raise UserError(
                f"{peer!r} trains with another {name}: {others[name]} there, {digest} here", hint=hints[name]
            )


async def align_members(
    world: World, briefs: Mapping[Peer, Mapping[str, str]], example: Peer, own_hello: Callable[[], Hello]
) -> bool:
    """In an elastic run, after `refuse_mismatch`: replace initial values that differ by rounding with `example`'s.

    Trained tensors are left alone once a member has trained, since that member transfers them.

    Returns:
        Whether there was such a difference, so that `brief` may have changed.
    """
    reference = briefs[example]
    pairs = [
        (reported[name], reference[name]) for reported in briefs.values() for name in reported.keys() & reference.keys()
    ]
    if all(a == b for a, b in pairs) or not all(alike(a, b) for a, b in pairs):
        return False  # a member with another model refuses, and the others then meet again
    await align(
        world, own_hello().held, first=example, trained=all(WEIGHTS in reported for reported in briefs.values())
    )
    return True


async def agree(world: World, own: Hello) -> int | None:
    """Compare with all peers, and make initial values equal: call it before any trained state is loaded.

    Returns:
        The newest step that every peer can resume from, or None to start afresh.

    Raises:
        UserError: the peers hold different models, plans or data; names the first peer that differs and in what.
    """
    peers = world.members.peers

    def decide(reported: list[dict[str, Any]]) -> dict[str, Any]:
        hellos = {peer: _hello(peer, raw) for peer, raw in zip(peers, reported, strict=True)}
        return judge(hellos) | ({"rounded": True} if any(hello.model != own.model for hello in hellos.values()) else {})

    payload = {each.name: getattr(own, each.name) for each in fields(own) if each.name != "held"}
    verdict = await decide_at_leader(world, peers, Tag(HELLO), payload, decide)
    if verdict["problem"]:
        raise UserError(verdict["problem"], hint=verdict[_HINT])
    if verdict.get("rounded"):
        await align(world, own.held, first=peers[0], trained=verdict["resume"] is None)
    return verdict["resume"]


def judge(hellos: Mapping[str, Hello]) -> dict[str, Any]:
    """The leader's verdict: the first difference from its own hello (or "") and the step to resume from."""
    leader = min(hellos)
    reference = hellos[leader]
    for peer in sorted(hellos):
        problem, hint = _difference(leader, reference, peer, hellos[peer])
        if problem:
            return {"problem": problem, _HINT: hint, "resume": None}
    common = set(reference.checkpoints).intersection(*(h.checkpoints for h in hellos.values()))
    if not common and any(hello.checkpoints for hello in hellos.values()):
        newest = ", ".join(f"{peer}: {max(hello.checkpoints, default='none')}" for peer, hello in hellos.items())
        hint = "copy the run's checkpoints to the machines that lack them, or start a new run without --resume"
        return {"problem": f"no checkpoint that all peers hold (newest steps: {newest})", _HINT: hint, "resume": None}
    return {"problem": "", _HINT: "", "resume": max(common, default=None)}


def _difference(leader: str, reference: Hello, peer: str, other: Hello) -> tuple[str, str]:
    who = f"peers {leader!r} and {peer!r}"
    if reference.engine != other.engine:  # first, since it may cause any other difference
        return (
            f"{who} run {reference.engine} and {other.engine}",
            "install the same versions of Shoal and torch everywhere",
        )
    for (name, description), (their_name, their_description) in zip(reference.model, other.model, strict=False):
        if name != their_name:
            return f"{who} hold different models: {name!r} here, {their_name!r} there", "start all peers from one job"
        if not alike(description, their_description):
            hint = "give all peers the same weights, and draw initial values from torch's default generator alone"
            return f"{who} differ in {name!r}: {description} here, {their_description} there", hint
    if len(reference.model) != len(other.model):
        return f"{who} hold {len(reference.model)} and {len(other.model)} tensors", "start all peers from one job"
    if reference.plan != other.plan:
        return f"{who} were handed different plans", "give all peers the same job and cluster files"
    if reference.corpus != other.corpus:
        return f"{who} read different data", "give all peers the same files"
    return "", ""


def _hello(peer: Peer, raw: Mapping[str, Any]) -> Hello:
    try:
        pairs: Sequence[Sequence[str]] = raw["model"]
        return Hello(
            plan=raw["plan"],
            corpus=raw["corpus"],
            engine=raw["engine"],
            checkpoints=tuple(raw["checkpoints"]),
            model=tuple((name, text) for name, text in pairs),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise BadMessage(peer, 0, "hello: not readable") from error
