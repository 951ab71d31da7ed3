"""Before the first step: do all peers hold the same plan, data and weights, and where do they go on?

Every peer sends the leader a description of what it is about to train; the leader compares and answers with a verdict.
A peer with another model is named with the first parameter that differs, before any gradient could be mixed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import torch

from shoal import PROTOCOL
from shoal.errors import BadMessage, UserError
from shoal.settle import settle
from shoal.world import Peer, Tag, World

HELLO = "hello"


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """What a peer is about to train. `checkpoints` are the steps it could resume from; `model` lists (name, digest),
    and `given` names those of them that nobody trains and nobody hands over."""

    plan: str
    corpus: str
    engine: str
    checkpoints: tuple[int, ...]
    model: tuple[tuple[str, str], ...]
    given: tuple[str, ...] = ()


def torch_release() -> str:
    """``2.13`` of ``2.13.1+cpu``: the patch level and the build do not matter to peers that exchange tensors."""
    return ".".join(torch.__version__.split("+")[0].split(".")[:2])


def engine() -> str:
    """`Hello.engine`: the versions that all peers must share."""
    return f"shoal protocol {PROTOCOL} with torch {torch_release()}"


def brief(hello: Hello) -> dict[str, str]:
    """What must be the same at all members of an open run, by name. Weights need to be only where a run begins."""
    said = {"version": hello.engine, "plan": hello.plan, "data": hello.corpus, "weights": _digest(hello.model)}
    if hello.given:
        said["pretrained model"] = _digest([one for one in hello.model if one[0] in hello.given])
    return said


def _digest(model: Sequence[tuple[str, str]]) -> str:
    return hashlib.sha256(repr(tuple(model)).encode()).hexdigest()[:16]


def refuse_unlike(mine: Mapping[str, str], others: Mapping[str, str], peer: Peer) -> None:
    """Compare what `brief` has said of me with that of `peer`, whom I have joined.

    Raises:
        UserError: I would train something else.
    """
    mends = {
        "plan": "take the job and the plan from the invitation",
        "data": "give it the files that the others have",
        "version": "install the version that the others have",
        "weights": "build the model from the job's seed alone",
        "pretrained model": "copy what model.pretrained or model.weights names from one who has it",
    }
    for name, here in mine.items():
        if name in others and others[name] != here:
            raise UserError(f"{peer!r} trains with another {name}: {others[name]} there, {here} here", mend=mends[name])


async def agree(world: World, mine: Hello) -> int | None:
    """Compare with all peers. Returns the newest step that every peer can resume from, or None to start afresh.

    Raises:
        UserError: the peers hold different models, plans or data; names the first peer that differs and in what.
    """
    peers = world.members.peers

    def decide(said: list[dict[str, Any]]) -> dict[str, Any]:
        return judge({peer: _hello(peer, raw) for peer, raw in zip(peers, said, strict=True)})

    told = {name: value for name, value in asdict(mine).items() if name != "given"}  # `model` has them
    verdict = await settle(world, peers, Tag(HELLO), told, decide)
    if verdict["problem"]:
        raise UserError(verdict["problem"], mend=verdict["mend"])
    return verdict["resume"]


def judge(hellos: Mapping[str, Hello]) -> dict[str, Any]:
    """The leader's verdict over all hellos, its own first in sorted order: the problem (or "") and the resume step."""
    leader = min(hellos)
    mine = hellos[leader]
    for peer in sorted(hellos):
        problem, mend = _difference(leader, mine, peer, hellos[peer])
        if problem:
            return {"problem": problem, "mend": mend, "resume": None}
    common = set(mine.checkpoints).intersection(*(h.checkpoints for h in hellos.values()))
    if not common and any(hello.checkpoints for hello in hellos.values()):
        newest = ", ".join(f"{peer}: {max(hello.checkpoints, default='none')}" for peer, hello in hellos.items())
        mend = "copy the run's checkpoints to the machines that lack them, or start a new run without --resume"
        return {"problem": f"no checkpoint that all peers hold (newest steps: {newest})", "mend": mend, "resume": None}
    return {"problem": "", "mend": "", "resume": max(common, default=None)}


def _difference(leader: str, mine: Hello, peer: str, other: Hello) -> tuple[str, str]:
    who = f"peers {leader!r} and {peer!r}"
    if mine.engine != other.engine:  # first, since it may cause any other difference
        return f"{who} run {mine.engine} and {other.engine}", "install the same versions of Shoal and torch everywhere"
    for (name, here), (their_name, there) in zip(mine.model, other.model, strict=False):
        if name != their_name:
            return f"{who} hold different models: {name!r} here, {their_name!r} there", "start all peers from one job"
        if here != there:
            return f"{who} differ in {name!r}: {here} here, {there} there", "build the model from the job's seed alone"
    if len(mine.model) != len(other.model):
        return f"{who} hold {len(mine.model)} and {len(other.model)} tensors", "start all peers from one job"
    if mine.plan != other.plan:
        return f"{who} were handed different plans", "give all peers the same job and cluster files"
    if mine.corpus != other.corpus:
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
