"""What members measure of a link whose congestion window starts small."""

import asyncio
from types import SimpleNamespace

import pytest

from shoal.elastic.links import LinkMeter

pytestmark = pytest.mark.system


class NewConnection:
    """Acknowledges each burst after the time that slow start and the bandwidth need for it."""

    device = "cpu"
    members = SimpleNamespace(epoch=0)

    def __init__(self, round_trip_s, bytes_per_s):
        self.round_trip_s = round_trip_s
        self.bytes_per_s = bytes_per_s
        self.window = 12_000
        self.time = 0.0

    def now(self):
        return self.time

    async def send(self, to, tag, body):
        left = body.nbytes
        while left > self.window and self.window < self.round_trip_s * self.bytes_per_s:
            left = left - self.window
            self.window = 2 * self.window
            self.time = self.time + self.round_trip_s
        self.time += left / self.bytes_per_s

    async def recv(self, tag, source, within):
        self.time += self.round_trip_s


@pytest.mark.parametrize(("round_trip_s", "bytes_per_s"), [(0.01, 1e4), (0.01, 2.5e6), (0.15, 2.5e6), (0.3, 1e6)])
def test_slow_start_is_not_taken_for_a_low_bandwidth(round_trip_s, bytes_per_s):
    link = asyncio.run(LinkMeter(NewConnection(round_trip_s, bytes_per_s))._time("other"))
    assert link.latency_s == pytest.approx(round_trip_s / 2, abs=1e-3)
    assert link.bandwidth_bytes_per_s == pytest.approx(bytes_per_s, rel=0.25)
