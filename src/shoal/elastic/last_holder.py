"""What a replica does when it is asked to stop, and no other machine that is present has its model.

It tells its user. If another member is receiving the model or waits for it, this one first saves a checkpoint, and then
goes on as if it had not been asked, until that member can train alone or the time is up.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager

from shoal.core.world import Peer, World
from shoal.elastic.clock import POLL_S
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.reporting import Report
from shoal.shared_scripts.jobs import is_shared
from shoal.utils.text import names, roughly

LONGEST_STAY_S = 1800.0
"""It does not stay for a transfer that is expected to take longer."""
MARGIN = 2.0
MEETINGS_S = 60.0
"""It stays for at most this multiple of the expected time, and these seconds."""
IS_LAST = "this machine is the last with the newest model"
LEFT_BEHIND = "until it returns, the other members can only go on from an earlier step"

type Save = Callable[[], Awaitable[None]]


class LastHolder:
    """One member's knowledge of who else has its model, and its answer to a request to stop."""

    def __init__(self, world: World, run_options: RunOptions, history: History) -> None:
        self._world = world
        self._run_options = run_options
        self._history = history
        self.holders: Collection[Peer] = ()
        self.receivers: Collection[Peer] = ()
        """The members that have the whole model in this epoch, and those that are to get it."""
        self._sent_at = 0.0
        self._repair_s = 0.0
        self._deadline: float | None = None
        """The end of this member's stay, once it has begun."""
        self._is_leaving = False
        self.owes_checkpoint = False
        self._saving = asyncio.Lock()

    def record_roles(self, holders: Collection[Peer] = (), receivers: Collection[Peer] = ()) -> None:
        self.holders = holders
        self.receivers = receivers

    def expect(self, sending_s: float, repair_s: float = 0.0) -> None:
        """A receiver will have weights after `sending_s`, and what those lack `repair_s` later."""
        self._sent_at = self._world.now() + sending_s
        self._repair_s = repair_s

    def should_stop(self) -> bool:
        """`RunOptions.should_stop`, but false while this member stays. Its changes are announced to the user."""
        if self._is_leaving or not self._run_options.should_stop():
            return self._is_leaving
        if self._deadline is None and self._can_hand_over:
            self._begin_stay()
        if self._deadline is not None and self._world.now() < self._deadline and self._can_hand_over:
            return False
        self._is_leaving = True
        if self._is_last:
            self._note(f"{IS_LAST}, of step {self._history.done}; {LEFT_BEHIND}")
        elif self._deadline is not None and (holders := self._present_elsewhere(self.holders)):
            self._note(f"the newest model is now with {names(holders)}")
        return True

    def _present_elsewhere(self, peers: Collection[Peer]) -> list[Peer]:
        world = self._world
        return sorted({*peers} & {*world.peers} - {*world.departed, *(self._run_options.local_workers or ())})

    @property
    def _is_last(self) -> bool:
        history = self._history
        run_options = self._run_options
        if run_options.local_workers is None or run_options.ends_run() or history.is_complete or not history.done:
            return False
        furthest = history.attendance.furthest
        is_newest = self._world.me in self.holders and (history.done >= furthest.step or furthest.is_given_up)
        others = history.attendance.members.keys() - {*run_options.local_workers}
        return is_newest and not self._present_elsewhere(self.holders) and not all(map(run_options.is_expelled, others))

    @property
    def _can_hand_over(self) -> bool:
        """A script stops by itself, so its worker cannot go on."""
        history = self._history
        can_stay = history.error is None and not is_shared(history.job)
        is_in_time = self._sent_at - self._world.now() <= LONGEST_STAY_S
        return can_stay and is_in_time and self._is_last and bool(self._present_elsewhere(self.receivers))

    def _begin_stay(self) -> None:
        now = self._world.now()
        expected_s = min(LONGEST_STAY_S, max(0.0, self._sent_at + self._repair_s - now))
        longest_s = min(LONGEST_STAY_S, MARGIN * expected_s + MEETINGS_S)
        self._deadline = now + longest_s
        self.owes_checkpoint = True
        receivers = self._present_elsewhere(self.receivers)
        receiver = receivers[0] if len(receivers) == 1 else f"one of {names(receivers)}"
        self._note(
            f"{IS_LAST}, so it saves after this step, and stays until {receiver} has that model:"
            f" about {roughly(expected_s)}, at most {roughly(longest_s)}; a second Ctrl-C leaves at once"
        )

    def _note(self, text: str) -> None:
        self._run_options.tell(Report(kind="note", fields={"step": self._history.done, "text": text}))

    async def save_if_owed(self, save: Save) -> None:
        """Call this while the model does not change."""
        async with self._saving:
            if self.owes_checkpoint:
                await save()
                self.owes_checkpoint = False

    @asynccontextmanager
    async def sending(self, save: Save) -> AsyncGenerator[None]:
        """A context for a transfer that all wait for. A new epoch would begin it again, so `save` is called in it."""

        async def watch() -> None:
            while True:
                await self._world.sleep(POLL_S)
                await self.save_if_owed(save)

        watcher = self._world.spawn(watch(), "last holder") if self._can_hand_over else None
        try:
            yield
            await self.save_if_owed(save)
        finally:
            if watcher is not None:
                watcher.cancel()
