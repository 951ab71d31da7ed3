"""What happens in a scenario: drawn from a seed, and written and read as TOML."""

from __future__ import annotations

import random
import tomllib
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace

import tomli_w

KINDS = ("data-parallel", "pooled", "private")
NETWORKS = ("loopback", "direct", "shoal-relay", "iroh-relay", "public-relay")
"""All but the first are labs. With a relay, every member is behind a router. A stand-in plays the public relay."""
LINKS = {
    "slow": {"bandwidth": 4e6 / 8, "latency": 0.06, "loss": 0.0},
    "lossy": {"bandwidth": 50e6 / 8, "latency": 0.02, "loss": 0.01},
    "fast": {"bandwidth": 200e6 / 8, "latency": 0.002, "loss": 0.0},
}
LEAST_ACTIONS = 8
"""A scenario counts only if so many of its actions took effect."""
UNCOUNTED = ("wake", "free")
"""Verbs that only end the effect of an earlier action."""
NAMES = ("ada", "Bo", "cy-2", "desk", "friend", "host", "kim", "Laptop", "node-10", "node-9", "pi4", "zoe")
SLOWNESS = (0.5, 1.0, 1.0, 2.0, 4.0)
DELTAS = ["mixing.name=adaptive", "mixing.period=2"]
_SETTINGS = {
    "data-parallel": ([], ["mixing.name=all-reduce"], DELTAS),
    "pooled": (["plan.name=equal-compute"], ["plan.name=op-fence"]),
    "private": ([], [], ["mixing.secure=false"]),
}
EXACT_LINKS = "compress.name=none"
"""Without it, a pool rounds its activations in the lab, and also on the loopback of a busy machine."""
_NOT_WHILE_LENT = ("false-start", "move", "fill")
"""A lent machine is not told its folder, and does not return to a run that it has had to refuse."""
_ACTION_LISTS = ("actions", "reserve")
_CHECKPOINTS = ([], ["run.checkpoint_every=6"], ["run.checkpoint_interval='5 s'"])


@dataclass(frozen=True)
class Action:
    """Written as ``VERB MEMBER [ARGUMENT] [&]``. With ``&`` the next one does not wait until the members train."""

    verb: str
    member: str
    argument: str = ""
    hurried: bool = False

    def __str__(self) -> str:
        return " ".join(filter(None, (self.verb, self.member, self.argument, "&" if self.hurried else "")))

    @classmethod
    def parse(cls, text: str) -> Action:
        return cls(*text.removesuffix("&").split(), hurried=text.endswith("&"))


@dataclass(frozen=True, kw_only=True)
class Script:
    """A scenario.

    Args:
        start: the command that starts the run, "finetune" or "host".
        settings: its ``--set`` options, beyond those of all scenarios.
        stalls: loading and some steps take longer than the peer deadline.
        rewarded: the task is GRPO, with a reward function that only the host has.
        overfits: the held-out loss is lowest before the last step.
        streams: the members choose streamed deltas whenever they can, although one of them would be faster alone.
        network: one of `NETWORKS`.
        lent: the member that types `shoal lend`. In a private run it is "bystander", which is no member.
        late: a member that, if it is away after the last action, returns only when the run has finished.
        reserve: further actions, which are played only while too few have taken effect.
        members: the slowness of each; the first is the host.
    """

    name: str
    kind: str
    start: str = "finetune"
    settings: list[str] = field(default_factory=list)
    stalls: bool = False
    rewarded: bool = False
    overfits: bool = False
    streams: bool = False
    network: str = "loopback"
    lent: str = ""
    late: str = ""
    actions: list[Action]
    reserve: list[Action] = field(default_factory=list)
    members: dict[str, float]

    @property
    def host(self) -> str:
        return next(iter(self.members))

    @property
    def has_routers(self) -> bool:
        return self.network.endswith("-relay")

    def with_deltas(self) -> Script:
        """The same actions with streamed deltas."""
        settings = [*DELTAS, *(setting for setting in self.settings if not setting.startswith("mixing."))]
        return replace(self, name=f"{self.name}-deltas", settings=settings, streams=True)

    def to_toml(self) -> str:
        lists = {key: [str(action) for action in getattr(self, key)] for key in _ACTION_LISTS}
        return tomli_w.dumps(asdict(self) | lists)

    @classmethod
    def from_toml(cls, text: str) -> Script:
        table = tomllib.loads(text)
        lists = {key: [Action.parse(action) for action in table.get(key, ())] for key in _ACTION_LISTS}
        return cls(**table | lists)


def members_needed(kind: str) -> int:
    return 1 if kind == "data-parallel" else 2


def draw(seed: int) -> Script:
    """The scenario of `seed`. Successive seeds take the kinds of run in turn."""
    generator = random.Random(seed)
    kind = KINDS[seed % len(KINDS)]
    names = generator.sample(NAMES, generator.choice((2, 3)))
    network = generator.choice(NETWORKS)
    lent = ""
    if generator.random() < 0.4:
        lent = "bystander" if kind == "private" else names[-1]
    rewarded = kind != "private" and generator.random() < 0.25
    cast = _Cast(kind, names, generator, network=network, lent=lent)
    actions = cast.draw(LEAST_ACTIONS + generator.randint(1, 3))
    is_exact = kind == "pooled" and (network == "loopback" or seed % 2 == 0)
    return Script(
        name=str(seed),
        kind=kind,
        start=generator.choice(("finetune", "host")),
        settings=[
            *generator.choice(_SETTINGS[kind]),
            *generator.choice(_CHECKPOINTS),
            *([EXACT_LINKS] if is_exact else []),
        ],
        stalls=generator.random() < 0.2,
        late=generator.choice(["", *cast.may_be_late()]),
        actions=actions,
        members={name: generator.choice(SLOWNESS) for name in names},
        reserve=cast.draw(2 * LEAST_ACTIONS),
        rewarded=rewarded,
        overfits=kind != "private" and not rewarded and generator.random() < 0.5,
        network=network,
        lent=lent,
    )


class _Cast:
    """The state in which the actions so far should have left the members, and what can happen next."""

    def __init__(self, kind: str, names: list[str], generator: random.Random, *, network: str, lent: str) -> None:
        self._network = network
        self._lent = lent if lent in names else None
        self._kind = kind
        self._generator = generator
        self._host = names[0]
        self._needed = members_needed(kind)
        self._states = dict.fromkeys(names, "outside") | {self._host: "running"}
        self._full = ""
        self._history: list[Action] = []

    def _in(self, *states: str) -> list[str]:
        return [name for name, state in self._states.items() if state in states]

    def may_be_late(self) -> list[str]:
        if len(self._in("running", "suspended", "stopped")) <= self._needed:
            return []
        needed = (self._host, self._lent) if self._kind == "pooled" or self._lent else ()
        return [name for name in self._in("stopped") if name not in needed]

    def draw(self, count: int) -> list[Action]:
        actions = list[Action]()
        while sum(action.verb not in UNCOUNTED for action in actions) < count:
            options, weights = zip(*self._options(), strict=True)
            (action,) = self._generator.choices(options, weights)
            self._apply(action)
            may_hurry = action.verb in ("join", "resume", "ctrl-c", "kill", "suspend")
            actions.append(replace(action, hurried=may_hurry and self._generator.random() < 0.25))
        return actions

    def _options(self) -> Iterator[tuple[Action, float]]:
        """Each possible action with its weight. What has happened already is less likely."""
        for action, weight in self._possible():
            if not self._suits_lending(action):
                continue
            if action.verb not in ("join", "resume", *UNCOUNTED):
                weight /= 1 + 2 * sum(earlier.verb == action.verb for earlier in self._history)
            if not self._history or action != self._history[-1]:
                yield action, weight

    def _suits_lending(self, action: Action) -> bool:
        if action.member == self._lent:
            is_uninvited = action.verb == "join" and self._states[self._host] != "running"
            return action.verb not in _NOT_WHILE_LENT and not is_uninvited
        if action.verb == "second-run":  # the lent machine would join it, and its screen would mix the two runs
            return not self._lent or action.member != self._host
        return action.argument != self._lent

    def _possible(self) -> Iterator[tuple[Action, float]]:
        running = self._in("running")
        inside = self._in("running", "suspended", "stopped")
        if running:
            yield from ((Action("join", name), 30.0 if len(inside) < 2 else 3.0) for name in self._in("outside"))
        for name in running:
            yield Action("ctrl-c", name), 2.0
            yield Action("ctrl-c", name, "twice"), 0.4
            yield Action("kill", name), 1.0
            yield Action("suspend", name), 1.0
            yield Action("chat", name), 2.0 if self._kind == "pooled" else 0.3
            yield Action("export", name), 0.3
            yield from ((Action("expel", name, other), 1.0) for other in self._may_be_expelled() if other != name)
        for name in self._in("suspended"):
            yield Action("wake", name), 15.0
        for name in self._in("stopped"):
            yield Action("resume", name), 6.0
            yield Action("resume", name, "typed"), 2.0 if name == self._host else 0.0
            yield Action("resume", name, "other-data"), 2.0 if self._kind == "private" else 0.0
            yield Action("false-start", name, str(self._generator.choice((0.05, 0.2, 0.5, 1.0)))), 1.0
            yield Action("move", name), 2.0
            yield Action("chat", name), 1.0
            yield Action("export", name), 1.0
        for name in self._in("running", "stopped"):
            yield Action("clear-cache", name), 0.5
            yield Action("clear-cache", name, "command"), 0.5
            if self._network != "loopback":
                yield Action("link", name, self._generator.choice([*LINKS])), 2.0
            # the public relay's stand-in tells a process its address only once, so no direct path would follow
            if self._network.endswith("-relay") and (self._network != "public-relay" or name not in running):
                yield Action("readdress", name), 2.5
            if name == self._full:
                yield Action("free", name), 1.5
                continue
            yield Action("fill", name), 0.0 if self._full else 0.8
            if not any(action.verb == "second-run" for action in self._history):
                yield Action("second-run", name), 1.2 if name == self._host else 0.2

    def _may_be_expelled(self) -> list[str]:
        """Enough members must remain, and in a pool the one that has the whole base model."""
        if len(self._in("running", "suspended", "stopped", "outside")) <= max(2, self._needed):
            return []
        return [name for name in self._in("running", "stopped") if name != self._host]

    def _apply(self, action: Action) -> None:
        self._history.append(action)
        match action.verb:
            case "join" | "resume" | "wake":
                self._states[action.member] = "running"
            case "ctrl-c" | "kill":
                self._states[action.member] = "stopped"
            case "suspend":
                self._states[action.member] = "suspended"
            case "expel":
                self._states[action.argument] = "expelled"
                self._full = "" if self._full == action.argument else self._full
            case "fill":
                self._full = action.member
            case "free":
                self._full = ""
