from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.processes.external import torchrun
from shoal.processes.external.torchrun import ErrorDeduplicator
from shoal.transport.engines import HashStore

Failed = tuple[str, str, bool]
"""Terminal, text, and whether it is a consequence."""


@pytest.mark.system
@pytest.mark.parametrize(
    ("failures", "expected"),
    [
        ([("a", "no file", False)] * 3, [True, False, False]),
        ([("a", "x", False), ("a", "y", False), ("a", "lost the second one", True)], [True, True, False]),
        ([("a", "x", False), ("b", "x", False), ("b", "x", False)], [True, True, False]),  # each machine's own terminal
        ([None, ("a", "x", False), ("a", "x", False)], [None, True, False]),  # the first one was killed
    ],
)
def test_an_error_of_several_ranks_is_printed_once_per_terminal(
    failures: list[Failed | None], expected: list[bool | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torchrun, "ERROR_SECONDS", 0.3)
    store = HashStore()

    def fail(number: int, failed: Failed | None) -> bool | None:
        if failed is None:
            return None
        terminal, text, consequence = failed
        return ErrorDeduplicator(store, terminal, leads=number == 0).should_print(text, consequence=consequence)

    with ThreadPoolExecutor(3) as pool:
        printed = list(pool.map(fail, range(3), failures))
    assert [printed[0], *sorted(printed[1:], reverse=True)] == expected
