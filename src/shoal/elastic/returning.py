"""The members of an elastic run agree at every meeting on the history of their model, and on any return that it needs.

A member that has missed a return goes back too, so its state cannot prevail by being further.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any

from shoal.core.state.soundness import Verdict
from shoal.core.world import Peer
from shoal.data import Leases
from shoal.elastic.layout import MemberContext
from shoal.elastic.reports import Reports
from shoal.runtime.loop.divergence import after_alarm, prevailing


class Returning:
    """One member's part in returns to checkpoints. `is_sharded` is as in `ElasticLayout`."""

    def __init__(self, member: MemberContext, *, is_sharded: bool) -> None:
        self._member = member
        self._watch = member.history.watch
        self._is_sharded = is_sharded
        self._has_asked = False

    def poll(self) -> None:
        """Ask for a meeting if the model may be spoilt."""
        if self._watch.is_alarmed and not self._has_asked:
            self._has_asked = True
            self._member.monitor.renew("the model may not be sound")

    def agree(self, reports: Reports[Any], used: Callable[[], Leases]) -> bool:
        """Act on the members' verdicts. Returns whether any of them goes back, so that all must meet again.

        Args:
            used: gives the samples that the members have drawn.

        Raises:
            Diverged: only this member's gradients are not finite, and that has recurred.
        """
        world = self._member.world
        watch = self._watch
        self._has_asked = False
        verdicts = {peer: report.progress.verdict for peer, report in reports.items()}
        deciding = _deciding(verdicts, [peer for peer, report in reports.items() if report.progress.finished])
        history = after_alarm(deciding, used, is_elastic=True)
        going = [*verdicts]
        if history is None:
            history = prevailing(deciding)
            # The steps of a pool's member say nothing about the checkpoints that it keeps for others.
            keepers = [peer for peer, report in reports.items() if self._is_sharded and report.progress.admitted]
            steps = {peer: math.inf if peer in keepers else verdict.done for peer, verdict in verdicts.items()}
            returns = history.returns
            going = [peer for peer in going if steps[peer] > returns.last_valid_step(verdicts[peer].history.returns)]
        if world.me in going:
            watch.pending = history
        else:
            watch.adopt(history)
            self._member.history.attendance.go_back(history.returns.start, len(history.returns.targets))
            has_own_folder = {*(self._member.run_options.local_workers or ())} == {world.me}
            watch.fail_alone(has_own_folder=has_own_folder, can_retry=True)
        going += [peer for peer, verdict in verdicts.items() if verdict.gradients == "diverged"]
        if going:
            self._member.monitor.stop()
            self._member.monitor.renew("members return to a checkpoint")
        return bool(going)


def _deciding(verdicts: Mapping[Peer, Verdict], finished: Collection[Peer]) -> Mapping[Peer, Verdict]:
    """The verdicts that count. A model that has `finished` is sound, so only a user's order takes it back."""
    orders = max(verdict.history.returns.orders for verdict in verdicts.values())
    final = {peer: verdicts[peer] for peer in finished if verdicts[peer].history.returns.orders == orders}
    return final or verdicts
