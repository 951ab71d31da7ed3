"""Tells a loop over epochs from a single loop over all steps. Both call `SharedLoop.batches` in the same way, and its
first call must know where to stop."""

from __future__ import annotations

import dis
import inspect
from types import FrameType


class Caller:
    """The place in `frame` at which a script has entered its ``with`` statement."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self._offset = frame.f_lasti

    def is_repeating(self) -> bool:
        """Whether the current call is in a ``for`` statement that has begun since, in that function or one it calls."""
        frame = inspect.currentframe()
        is_in_loop = False
        while frame is not None:
            is_in_loop |= _is_in_loop(frame, self._offset if frame is self._frame else 0)
            if frame is self._frame:
                return is_in_loop
            frame = frame.f_back
        return False


def _is_in_loop(frame: FrameType, start: int) -> bool:
    loops = (each for each in dis.get_instructions(frame.f_code) if each.opname == "FOR_ITER")
    return any(start <= loop.offset < frame.f_lasti < loop.argval for loop in loops)
