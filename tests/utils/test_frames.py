"""Space for Python's frames."""

import sys

import pytest

from shoal.utils.frames import with_frame_space


@pytest.mark.skipif(sys.platform != "linux", reason="counts the page faults of a thread")
def test_deep_calls_cause_no_page_faults() -> None:
    import resource
    from concurrent.futures import ThreadPoolExecutor

    repeats = 200

    def depth(calls: int) -> int:
        return 1 + depth(calls - 1) if calls else 0

    @with_frame_space
    def faults() -> int:
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        assert all(depth(500) == 500 for _ in range(repeats))
        return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before

    with ThreadPoolExecutor(1) as thread:  # pytest's own thread already has the space
        assert thread.submit(faults).result() < repeats
