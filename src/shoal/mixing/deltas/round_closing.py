"""Decides how long a member of streamed deltas waits for a round, so that a member that stalls holds up no other.

A round needs a message from every machine, and all apply the rounds in their order. They therefore always agree on who
counted. What varies is the step after which each member starts and applies a round:

* A member waits for the slowest one as usual, but only for a grace time. It then goes on, for at most `SLACK_S`.
* A member that finds the others ahead starts their rounds at once, ahead of its own steps. It sends nothing in the
  older ones, and its work counts in a later round. The updates are thus soon as fresh as usual. No step is skipped.
* After a stall the others keep their lead in steps, and give it back slowly. Stalls of different members then overlap
  instead of adding up. A member that is merely slow gives them no such lead.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from statistics import median

from shoal.core.world import Task, World
from shoal.mixing.deltas.exchange import DELTAS, Arrived
from shoal.mixing.deltas.routes import Routes

SLACK_S = 20.0
"""The most by which a member's steps are ahead of its rounds, and its rounds ahead of its steps."""
SLACK_SHARE = 0.05
"""The most slack, as a share of the run's steps. A link that has failed for good is only noticed once the slack is used
up."""
GRACE = 0.25
STALL = 2.0
"""A wait may prolong a step by `GRACE` usual steps, and the slowest member has stalled after `STALL` of them."""
GIVEN_BACK = 0.05
"""The steps of lead that a member gives back per step."""
FEWEST_STEPS = 3
RECENT_STEPS = 16
"""The usual step is the median of the recent ones. Until there are enough, every round is waited for."""


class RoundClosing:
    """The rule of one machine's head in one membership epoch.

    Args:
        overlap, bundle: as in `Exchange`. The rounds of a bundle arrive together, so its steps are timed together.
        steps: the length of the run, if it is known.
    """

    def __init__(self, world: World, routes: Routes, overlap: int, bundle: int, steps: int | None) -> None:
        self._world = world
        self._routes = routes
        self._overlap = overlap
        self._bundle = bundle
        self._most_slack = math.inf if steps is None else SLACK_SHARE * steps
        self._durations = deque[float](maxlen=RECENT_STEPS)
        self._ends = deque[float](maxlen=bundle)
        """The times at which the previous steps ended."""
        self._slowest = -1
        self._advanced_at = world.now()
        """The step of the slowest member, as the rounds tell it, and when this member saw it rise."""
        self._lead = 0.0
        self._is_stalled = False

    async def wait(self, t: int, in_flight: Iterable[tuple[int, Task[Arrived]]]) -> int:
        """Wait after step `t` for those of the rounds `in_flight` that are due. Returns the last round to start."""
        world = self._world
        usual_s = median(self._durations) if len(self._durations) >= FEWEST_STEPS else 0.0
        slack = math.ceil(min(SLACK_S / usual_s, self._most_slack)) if usual_s else 0
        began_at = self._ends[0] if self._ends else 0.0
        deadline = began_at + (1.0 if self._is_stalled else 1 + GRACE) * self._bundle * usual_s
        self._lead = min(slack, max(0.0, self._lead - GIVEN_BACK))
        has_given_up = False
        for number, arrival in in_flight:
            if number <= t - self._overlap - slack:
                with self._routes.awaiting(number):
                    await arrival
            elif slack and not arrival.done() and self._slowest < t - self._overlap - math.ceil(self._lead):
                has_given_up = not await world.wait(arrival, within=deadline - world.now())
            if not arrival.done():
                break
            self._observe(number, arrival.result())
        now = world.now()
        self._is_stalled = has_given_up and now - self._advanced_at > (STALL + self._bundle - 1) * usual_s
        if self._is_stalled:
            self._lead = t - self._overlap - self._slowest
        elif self._ends:
            self._durations.append((now - began_at) / len(self._ends))
        self._ends.append(now)
        newest = max((message.tag.step for message in world.inbox(DELTAS)), default=t)
        return min(newest, t + slack) if newest > t + self._overlap else t

    def _observe(self, number: int, arrived: Arrived) -> None:
        slowest = number - max(signs.behind for signs in arrived.values())
        if slowest > self._slowest:
            self._slowest = slowest
            self._advanced_at = self._world.now()
