"""A script's side of the protocol with its worker. Nothing here waits, and it knows the time only from its link.

With streamed deltas, the script's weights are the worker's plus the progress that it has not reported yet. It therefore
keeps a copy of the worker's weights, from which it measures both that progress and the worker's changes.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from typing import Literal, Protocol

from torch import Tensor

from shoal.api.sharing.weights import TrainableWeights
from shoal.data.leases import part_of
from shoal.shared_scripts.messages import Answer, Greeting, Order, Vectors

COPY_SHARE = 0.01
LONGEST_PAUSE_S = 300.0
"""A free script spends this share of its time on handing its weights over, but does so at least this often."""


class WorkerLink(Protocol):
    """A script's end of the connection to its worker."""

    vectors: Vectors

    def now(self) -> float: ...

    def receive(self) -> Order | None: ...

    def send(self, answer: Answer, report: bytes = b"") -> None: ...


class OrderFollower:
    """Carries out the orders for a script with these `weights`, whose steps have `batch` positions.

    Attributes:
        is_shared: the script takes its rows from the run. Until then it is free, and takes its own batches.
    """

    def __init__(self, link: WorkerLink, weights: TrainableWeights, *, batch: int, is_shared: bool) -> None:
        self._link = link
        self._weights = weights
        self._batch = batch
        self.is_shared = is_shared
        self._is_free = not is_shared
        self._order: Order | None = None
        """The next to be carried out, other than a recall. A free script has none."""
        self._recall: Order | None = None
        self._release: Order | None = None
        """The last that has been carried out."""
        self._owes_weights = False
        self._hand_over_at = 0.0
        self._is_loaded = False
        """Whether the weights of `_order` have been loaded."""
        self._shows_agreed = False
        """Whether the model has the agreed weights, while its own are in `Vectors.result`."""
        self._known: Tensor | None = None
        """The worker's weights, while the script has progress that they lack."""
        self._began: tuple[float, int] | None = None
        """The time and the positions of the step in progress."""
        self._row_times = deque[float](maxlen=2)
        self._loss = 0.0
        self._copy_s = math.inf

    @property
    def is_free(self) -> bool:
        """Whether the script trains without waiting for orders. Its reports then reach nobody."""
        return self._is_free

    @property
    def row_s(self) -> float:
        """As in `Answer`. One slow step, such as the first of a compiled model, says nothing about the speed."""
        times = self._row_times
        return min(times) if len(times) == times.maxlen else 0.0

    def greeting(self, step: int, *, is_adaptive: bool) -> Greeting:
        """Store the weights with which the script begins at `step`."""
        for _ in range(2):  # the first copy also maps the memory, so it does not show the time of later ones
            self._store()
        answer = self._answer(step, "weights")
        return Greeting(answer=answer, is_adaptive=is_adaptive, matrices=self._weights.matrices())

    def poll(self, step: int) -> bool:
        """Take the worker's orders, before `step`. Returns whether the script knows what to do in that step."""
        self._receive()
        order = self._order
        if order is not None and order.kind == "release" and (self._is_free or order.step <= step):
            self._become_free(order)
        if self._is_free and self._recall is not None and step > self._recall.step:
            self._is_free = False
            self._hand_over(step)
        elif self._is_free and self._recall is None and self._is_hand_over_due(step):
            self._hand_over(step)
        return self._is_free or self._order is not None

    def begin(self, step: int) -> Order | None:
        """After `poll`: load the weights for `step`, and return its order. Without one, the step is idle if the script
        `is_shared`, and takes the script's own batch otherwise."""
        order = self._own_order(step) if self._is_free else self._order
        if not self._is_free:
            if order is None:
                return None
            self.is_shared = self.is_shared or order.kind != "release"
            if order.step > step:
                return None
            self._load(order)
        self._began = (self._link.now(), self._batch if order is None else order.positions)
        return order

    def end(self, step: int, loss: float, report: bytes, *, is_timed: bool = True) -> None:
        """Called after `step`, also if it was idle. `is_timed` is as for `SharedSteps.end`."""
        if self._began is None:
            return
        began, positions = self._began
        self._began = None
        if not self._is_free:
            self._weights.await_updates()
        if is_timed:
            self._row_times.append((self._link.now() - began) / max(1, positions))
        order = self._order
        self._order = None
        if order is not None and order.is_trial:
            self._link.send(self._answer(step + 1, "nothing"))
            return
        self._loss = loss if math.isfinite(loss) else self._loss
        if order is not None:
            self._store_change(order)
            self._link.send(self._answer(step + 1, "change"), report)

    def load_agreed(self, done: int) -> bool:
        """After `poll`: give the model the weights that all members have after `done` steps, until the next step
        begins. False if the run is beyond that step."""
        order = self._order
        if self._is_free:
            return True
        if order is None or order.step > done or order.is_trial:
            return False
        vectors = self._link.vectors
        if not self._shows_agreed:
            self._shows_agreed = True
            self._weights.store(vectors.result)
            self._weights.load(vectors.local if order.is_agreed else vectors.agreed)
        return True

    def decline(self, done: int, report: bytes = b"") -> None:
        """Answer the orders that have arrived, for a script that takes no more than `done` steps. The other members get
        `report` as its last."""
        self._receive()
        if self._is_free and (self._order is not None or self._recall is not None or self._owes_weights):
            self._is_free = False
            self._hand_over(done, report)
        elif self._order is not None:
            self._link.send(self._answer(done, "nothing"), report)
        self._order = None

    def _receive(self) -> None:
        while (order := self._link.receive()) is not None:
            if order.kind == "recall":
                self._recall = order
            else:
                self._order = order
                self._is_loaded = False

    def _answer(self, step: int, result: Literal["change", "weights", "nothing"]) -> Answer:
        return Answer(
            step=step, result=result, is_free=self._is_free, loss=self._loss, row_s=self.row_s, copy_s=self._copy_s
        )

    # -------------------------------------------------------------------------------------------------- a free script

    def _become_free(self, release: Order) -> None:
        self.is_shared = self.is_shared or bool(release.loads)
        self._load(release)
        self._order = None
        self._known = None
        self._release = release
        self._is_free = True
        self._owes_weights = True

    def _own_order(self, step: int) -> Order | None:
        release = self._release
        if release is None or not self.is_shared:
            return None
        first = (step - release.step) * self._batch
        spans = part_of([(start, stop) for start, stop in release.spans], first, first + self._batch)
        return replace(release, kind="step", step=step, spans=spans, loads=())

    def _is_hand_over_due(self, step: int) -> bool:
        is_further = self._release is not None and step > self._release.step
        return self._owes_weights and is_further and self._link.now() >= self._hand_over_at

    def _hand_over(self, step: int, report: bytes = b"") -> None:
        pause_s = min(self._store() / COPY_SHARE, LONGEST_PAUSE_S)
        self._hand_over_at = self._link.now() + pause_s
        self._recall = None
        self._owes_weights = False
        self._link.send(self._answer(step, "weights"), report)

    def _store(self) -> float:
        """Copy all weights for the worker. Returns the seconds that this has taken."""
        began = self._link.now()
        self._weights.store(self._link.vectors.result)
        seconds = self._link.now() - began
        self._copy_s = min(self._copy_s, seconds)
        return seconds

    # -------------------------------------------------------------------------------------------- pieces of the vector

    def _load(self, order: Order) -> None:
        weights = self._weights
        vectors = self._link.vectors
        if self._shows_agreed:
            self._shows_agreed = False
            weights.load(vectors.result)
        if self._is_loaded:
            return
        self._is_loaded = True
        if order.replaces:
            self._known = None
        if self._known is not None:
            for start, stop in order.loads:
                weights.shift(start, stop, old=self._known, new=vectors.local)
                self._known[start:stop] = vectors.local[start:stop]
        elif order.loads:
            weights.load(vectors.local)

    def _store_change(self, order: Order) -> None:
        """Without `_known`, all of `Vectors.local` is current."""
        vectors = self._link.vectors
        if self._known is None and order.streams:
            self._known = vectors.local.clone()
        old = vectors.local if self._known is None else self._known
        for start, stop in order.due:
            self._weights.store_change(start, stop, old=old, change=vectors.result)
            if self._known is not None:
                self._known[start:stop] -= vectors.result[start:stop]
        if not order.streams:
            self._known = None
