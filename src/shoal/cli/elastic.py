"""An open run on this machine: its workers, started and watched as in any run, and what a person sees of the others."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack, suppress
from types import TracebackType

from shoal.analysis.report.progress import json_line
from shoal.cli import running
from shoal.cli.members import farther_text, invitation_text, told, wider_text
from shoal.errors import UserError
from shoal.runtime.launch.credentials import Network, View, noted
from shoal.runtime.launch.forkserver import ForkServer
from shoal.runtime.launch.prepare import Prepared
from shoal.transport.peering.invitation import Invitation
from shoal.utils.text import size

LOOK_S = 0.5
ARRIVAL_S, SOME_BYTES = 5.0, 1e6
"""So often it is said how much of the model has come, if that is more than before."""


def in_open_run(
    prepared: Prepared, shown: running.Shown, *, invite_for: float | None = None, server: ForkServer | None = None
) -> int:
    """Train with whoever is there. Ctrl-C leaves: the others go on.

    Args:
        invite_for: seconds for which others are invited, once they can come; None: they are not.
    """
    with ExitStack() as stack:
        watching = stack.enter_context(running.Watching(prepared, shown))
        stack.enter_context(noted(prepared.folder.root))
        network = Network(prepared.folder.root)
        if prepared.resume and not prepared.joined and network.contacts():
            watching.note("no other member answers: going on alone, and merging with those who appear")
        stack.enter_context(_Company(network, watching, shown, invite_for, joined=prepared.joined))
        ending = running.launch_workers(prepared, watching.tell, server, open_run=True)
    return watching.finish(ending.outcomes, ending.failures, ending.exit_status)


class _Company:
    """Says who comes and goes, beside the progress of the run."""

    def __init__(
        self,
        network: Network,
        watching: running.Watching,
        shown: running.Shown,
        invite_for: float | None,
        *,
        joined: bool,
    ) -> None:
        self._joined = joined
        self._network, self._watching, self._shown, self._invite_for = network, watching, shown, invite_for
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="company", daemon=True)
        self._made: Invitation | None = None
        self._ways = set[str]()
        self._there: set[str] | None = None
        self._received, self._told_at = 0, time.monotonic()

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._over.set()
        self._thread.join()

    def _follow(self) -> None:
        while not self._over.wait(LOOK_S):
            views = self._network.views()
            if not views:
                continue
            if self._invite_for is not None:
                self._invite(self._invite_for)
                self._invite_for = None
            elif self._made is not None:
                self._widen(self._made)
            self._tell_of_arrival(views[0])
            members = {view.me for view in views}
            members |= {seen.peer for view in views for seen in view.others if seen.part == "member"}
            self._tell(members)

    def _invite(self, seconds: float) -> None:
        with suppress(UserError):  # its worker has ended already, and says why
            made = self._network.invite(time.time() + seconds)
            self._show(made, invitation_text(made, seconds))

    def _widen(self, made: Invitation) -> None:
        """Say the invitation again when it can lead to twice as many machines, or to this one from afar: a router takes
        some seconds to open a port."""
        with suppress(UserError):
            now = self._network.renewed(made)
            wider, farther = len(now.contacts) >= 2 * len(made.contacts), now.ways_in() - self._ways
            if (wider or farther) and made.admits.name not in self._network.revoked():
                self._show(now, wider_text(now) if wider else farther_text(now, min(farther)))

    def _show(self, made: Invitation, text: str) -> None:
        self._made, self._ways = made, self._ways | made.ways_in()
        if self._shown.as_json:
            json_line({"kind": "invitation", **told(made)})
        else:
            self._watching.note(text)

    def _tell_of_arrival(self, view: View) -> None:
        """How much of the model is here already."""
        received = view.doing.get("received_bytes", 0)
        if received > self._received + SOME_BYTES and time.monotonic() > self._told_at + ARRIVAL_S:
            self._received, self._told_at = received, time.monotonic()
            self._watching.note(f"taking over the model: {size(received)} so far")

    def _tell(self, members: set[str]) -> None:
        if self._there is None and len(members) < 2 and self._joined:
            return  # it has not met the others yet
        before, self._there = self._there, members
        if before is None or before == members:
            return
        said = [f"{peer} has come" for peer in sorted(members - before)]
        said += [f"{peer} has gone" for peer in sorted(before - members)]
        self._watching.note(f"{', '.join(said)}: {len(members)} in the run")
