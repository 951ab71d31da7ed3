"""The world suite on real processes."""

from __future__ import annotations

from typing import Any

import pytest

from shoal.core.world import Peer
from shoal.worlds.fast_links import Site
from worlds.processes import Crowd
from worlds.suite import SEED, Program, WorldSuite

pytestmark = pytest.mark.system


class TestProcessWorld(WorldSuite):
    site: Site | None = None

    @pytest.fixture(autouse=True)
    def _use(self, crowd: Crowd) -> None:
        self.crowd = crowd

    def launch(self, program: Program, n: int, *, keep_going: bool = False) -> dict[Peer, Any]:
        names = [f"p{number:04d}" for number in range(n)]
        endings = self.crowd.run(program, names, seed=SEED, site=self.site, collective="ring")
        assert sorted(endings) == names
        if not keep_going:
            first = next((ending.error for ending in endings.values() if ending.error is not None), None)
            if first is not None:
                raise first
        return {peer: ending.value if ending.error is None else ending.error for peer, ending in endings.items()}


class TestProcessWorldOverGloo(TestProcessWorld):
    """Every tensor travels through the engine."""

    site = Site(gloo=True)
