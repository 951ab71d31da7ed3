"""Runs a survey in child processes, on this machine or wherever a command prefix starts them."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from shoal.analysis.probe.figures import Settings, Survey
from shoal.analysis.probe.protocol import Progress
from shoal.core.world import Peer
from shoal.errors import ShoalError
from shoal.processes.forkserver import ForkServer
from shoal.processes.processes import Ending, launch
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.deserialize import rebuilt
from shoal.utils.imports import module_command

STOP_GRACE = 2.0
"""Grace period in seconds after Ctrl-C. Peers exit immediately unless they are stuck in a call."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Spec:
    """The configuration shared by all peers of a survey.

    Args:
        peers: in sorted order.
        threads: CPU threads of each peer.
        kinds, numbers: peer → its device's kind (default: a GPU if there is one) and index.
        names: peer → (device, host) names chosen by the user.
        paces: peer → (FLOP/s, bytes/s) of an emulated device; computations are slowed to match.
        fast_links: as ``run.fast_links``.
    """

    peers: Sequence[Peer]
    settings: Settings = field(default_factory=Settings)
    threads: int = 1
    kinds: Mapping[Peer, str] = field(default_factory=dict)
    numbers: Mapping[Peer, int] = field(default_factory=dict)
    names: Mapping[Peer, tuple[str, str]] = field(default_factory=dict)
    paces: Mapping[Peer, tuple[float, float]] = field(default_factory=dict)
    fast_links: str = "auto"

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Spec:
        return rebuilt(cls, json.loads(text))


def measure(
    spec: Spec,
    *,
    wrap: Callable[[Peer], Sequence[str]] = lambda peer: (),
    environment: Callable[[Peer], Mapping[str, str]] = lambda peer: {},
    progress: Callable[[Progress], None] = lambda progress: None,
    server: ForkServer | None = None,
) -> Survey:
    """Run a survey with each peer in a child process, and return it. Leaves no process behind, whatever happens.

    Args:
        wrap: peer → a command prefix (``["ip", "netns", "exec", "oslo"]``).
        environment: peer → environment variables. ``MASTER_ADDR`` and ``MASTER_PORT`` set the rendezvous if loopback
            cannot be used; the first peer then hosts the store.
        progress: called after every measurement.
        server: forks the processes where possible.

    Raises:
        ShoalError: a peer failed, or a signal stopped the survey; `exit_status` is the command's exit status.
    """
    found: list[Survey] = []

    def tell(report: Report) -> None:
        if report.kind == "done":
            found.append(Survey.from_json(report.fields))
        else:
            progress(Progress(**report.fields))

    with tempfile.TemporaryDirectory(prefix="shoal-probe-") as root:
        folder = RunFolder(Path(root)).make()
        file = folder.root / "probe.json"
        file.write_text(spec.to_json(), encoding="utf-8")

        def command(peer: Peer) -> list[str]:
            child = module_command("shoal.analysis.probe.child", str(file), peer)
            return [*wrap(peer), *_with(environment(peer)), *child]

        ending = launch(
            folder, spec.peers, threads=spec.threads, stop_grace=STOP_GRACE, tell=tell, command=command, server=server
        )
    if ending.exit_status != 0 or not found:
        raise _error(ending)
    return found[0]


def _with(variables: Mapping[str, str]) -> list[str]:
    """A command prefix that sets these variables, after a wrapper that may not pass the environment on."""
    if not variables:
        return []
    own_store = {"TORCHELASTIC_USE_AGENT_STORE": "False"} if "MASTER_ADDR" in variables else {}
    return ["env", *(f"{name}={value}" for name, value in {**own_store, **variables}.items())]


def _error(ending: Ending) -> ShoalError:
    """The error for a survey that ended without a result."""
    if ending.signal is not None:
        error = ShoalError("stopped before everything was measured; nothing was written")
    elif ending.failures:
        error = ShoalError(
            "; ".join(f"{failed.peer}: {failed.text}" for failed in ending.failures if failed.cause)
            or f"{ending.failures[0].peer}: {ending.failures[0].text}"
        )
    else:
        error = ShoalError("the survey ended without a result")
    error.exit_status = ending.exit_status or 1
    return error
