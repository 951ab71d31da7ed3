"""Lets the steps that turn a command into a run share one corpus and one model skeleton.

Choosing defaults, checking, planning and storing a job each ask `shoal.core.loading` for what they need. Inside
`resolving`, equal requests get the same object. Outside it nothing is kept, because files may change between requests.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from shoal.errors import Notice


@dataclass(slots=True)
class _Resolution:
    """`results` holds each result with the notices that making it gave."""

    results: dict[str, tuple[Any, list[Warning | str]]] = field(default_factory=dict[str, Any])
    ended: bool = False


_current = ContextVar[_Resolution | None]("resolution", default=None)


@contextmanager
def resolving() -> Iterator[None]:
    """Share results until the block ends or `end` is called. An inner block continues the outer one's resolution."""
    if _active() is not None:
        yield
        return
    token = _current.set(_Resolution())
    try:
        yield
    finally:
        end()
        _current.reset(token)


def end() -> None:
    """Free the shared results, and share no more."""
    if (resolution := _active()) is not None:
        resolution.results.clear()
        resolution.ended = True


def shared[T](key: Callable[[], str], make: Callable[[], T], *, keep: Callable[[T], bool] = lambda result: True) -> T:
    """The result that an earlier call with the same key has kept, or else that of `make`.

    Its notices are repeated for each caller, since an earlier one may have silenced them.

    Args:
        keep: whether later callers may have the result too; not if this one changes it.
    """
    if (resolution := _active()) is None:
        return make()
    name = key()
    result, notices = resolution.results.pop(name, None) or _with_notices(make)
    if keep(result):
        resolution.results[name] = result, notices
    for notice in notices:
        warnings.warn(notice, Notice, stacklevel=2)
    return result


def _active() -> _Resolution | None:
    resolution = _current.get()
    return None if resolution is None or resolution.ended else resolution


def _with_notices[T](make: Callable[[], T]) -> tuple[T, list[Warning | str]]:
    """The result of `make`, and its notices, which are held back unless it fails. Other warnings are shown."""
    notices: list[Warning | str] = []
    show = warnings.showwarning

    def hold(message: Warning | str, category: type[Warning], *place: Any) -> None:
        if issubclass(category, Notice):
            notices.append(message)
        else:
            show(message, category, *place)

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("always", Notice)
            warnings.showwarning = hold  # type: ignore[assignment]
            return make(), notices
    except Exception:
        for notice in notices:
            warnings.warn(notice, Notice, stacklevel=3)
        raise
