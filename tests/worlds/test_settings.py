"""Settings of a world: what a job says, and what is said for one run alone."""

from __future__ import annotations

from typing import get_type_hints

from shoal.job import Job
from shoal.simulation.virtual.simulation import Simulation
from shoal.worlds.settings import WorldKeywords, WorldSettings
from worlds.clusters import flat


def test_settings_come_from_the_jobs_run_table() -> None:
    run = {"seed": 3, "threads": 2, "collective": "engine", "peer_deadline": "4 s", "wait_deadline": "1 min"}
    assert WorldSettings.of(Job.model_validate({"run": run})) == WorldSettings(
        seed=3, threads=2, collective="engine", peer_deadline=4.0, wait_deadline=60.0
    )
    assert WorldSettings.of(Job()) == WorldSettings()


def test_keywords_override_the_settings() -> None:
    settings = WorldSettings(seed=3, threads=2)
    assert Simulation(flat(1), settings, seed=4).settings == WorldSettings(seed=4, threads=2)
    assert Simulation(flat(1), seed=4).settings == WorldSettings(seed=4)


def test_every_setting_has_a_keyword() -> None:
    assert get_type_hints(WorldKeywords) == get_type_hints(WorldSettings)
