"""The formula against the event simulation, against hand-computed steps, and against the bytes really sent."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random
from statistics import mean

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from analysis.predict import made
from shoal import cluster as clusters
from shoal.analysis.predict.choices import Choice, plan_of, shape_of
from shoal.analysis.predict.formula import Formula, formula
from shoal.analysis.predict.workload import Workload
from shoal.errors import UserError
from shoal.simulation.jobs.simulate import jitter
from shoal.simulation.jobs.steady_state import measured_steps
from shoal.utils import registry
from soak import some

pytestmark = pytest.mark.system

CHOICES = (
    Choice(mixing="none", agrees=False),
    Choice(mixing="all-reduce"),
    *(Choice(mixing="gossip", topology=name) for name in registry.names("topology")),
)
DIRECT = Choice(mixing="direct-all-reduce")
KINDS = ("lan", "regions", "one slow link")


def both(
    folder: Path, kind: str, n: int, seed: int, *overrides: str, of: tuple[Choice, ...] = CHOICES
) -> Iterator[tuple[Choice, Formula, float, float]]:
    """For every choice: its formula, and seconds and bytes of a simulated step."""
    random = Random(seed)
    on, job = made.cluster(kind, n, seed), made.job(folder, *overrides)
    plan = made.plan(
        on, random.choice(made.SIZES), flops=random.choice([1e7, 1e8, 1e9]), batch=random.choice([16, 32, 48])
    )
    work = Workload.of(job, on, plan)
    for choice in of:
        try:
            planned = plan_of(job, on, plan, choice)
        except UserError:
            continue  # a topology that wants options, or does not fit so many workers
        steps, warmup = measured_steps(choice.job(job), planned)
        by_formula = formula(work, choice.mixing, shape_of(planned), steps=steps, warmup=warmup, jitter=jitter(job))
        yield choice, by_formula, *made.simulated(job, on, planned, choice, steps=steps, warmup=warmup)


@settings(
    max_examples=len(some(range(5), 2)),
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(kind=st.sampled_from(KINDS), n=st.integers(2, 16), seed=st.integers(0, 10_000))
def test_a_sharp_formula_is_near_the_simulation_and_bytes_are_exact(
    tmp_path: Path, kind: str, n: int, seed: int
) -> None:
    """Within 10 % always; within 5 % all but rarely, see the next test. Direct all-reduce, a rough one: within 25 %."""
    for choice, by_formula, seconds, nbytes in both(tmp_path, kind, n, seed, of=(*CHOICES, DIRECT)):
        assert sum(by_formula.link_bytes.values()) == pytest.approx(nbytes, rel=1e-12), choice
        if by_formula.sharp:
            assert by_formula.step_s == pytest.approx(seconds, rel=0.1), choice
        if choice == DIRECT:
            assert by_formula.step_s == pytest.approx(seconds, rel=0.25)


@pytest.mark.slow
def test_within_five_per_cent_of_the_simulation(tmp_path: Path) -> None:
    """All sharp formulas; `none` is exact."""
    errors, exact = [], []
    for seed in range(90):
        for choice, by_formula, seconds, _ in both(tmp_path, KINDS[seed % 3], 2 + seed % 15, seed):
            error = abs(by_formula.step_s / seconds - 1)
            (exact if choice.mixing == "none" else errors if by_formula.sharp else []).append(error)
    assert len(errors) > 200 and max(exact) < 1e-9
    assert max(errors) < 0.05


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["exponential", "normal"])
def test_with_jitter_within_ten_per_cent_in_the_mean_over_seeds(tmp_path: Path, kind: str) -> None:
    """Sharp ones: `none` and all-reduce. Mixes are rough then, and rehearsed."""
    for seed in range(8):
        found: dict[Choice, list[tuple[float, float]]] = {}
        for draw in range(4):
            noise = (f"simulate.jitter={kind}", "simulate.spread=0.3", f"simulate.seed={draw}")
            for choice, by_formula, seconds, _ in both(tmp_path, KINDS[seed % 3], 2 + seed, seed, *noise):
                if by_formula.sharp:
                    found.setdefault(choice, []).append((by_formula.step_s, seconds))
        assert set(found) == set(CHOICES[:2])
        for choice, pairs in found.items():
            predicted, simulated = zip(*pairs, strict=True)
            assert mean(predicted) == pytest.approx(mean(simulated), rel=0.1), choice


def two(bandwidth: str, latency: str = "0 s") -> clusters.Cluster:
    """Two workers of 1 GFLOP/s whose memory is so fast that only FLOPs and links take time."""
    return clusters.parse(f"""
    defaults.within_island = {{ latency = "{latency}", bandwidth = "{bandwidth}" }}
    device = [{{ name = "w", count = 2, speed = "1 GFLOP/s", memory = "1 GiB", memory_bandwidth = "1000000 GB/s" }}]
    """)


def step_s(folder: Path, on: clusters.Cluster, choice: Choice) -> Formula:
    """One block of 16 MB; a second of computing per worker and step, in one micro-batch."""
    job = made.job(folder, "batch.size=2", "batch.micro=1")
    plan = made.plan(on, (4_000_000,), flops=1e9, batch=2)
    shape = shape_of(plan_of(job, on, plan, choice))
    return formula(Workload.of(job, on, plan), choice.mixing, shape, steps=8, warmup=4)


@pytest.mark.parametrize(
    ("bandwidth", "alone", "all_reduce", "gossip"),
    [
        (
            "16 MB/s",
            1.0,
            2.0,
            1.0,
        ),  # a mix takes as long as computing, and hides; a sum is all tail, as there is one block
        ("32 MB/s", 1.0, 1.5, 1.0),
        ("8 MB/s", 1.0, 3.0, 2.0),  # traffic of 2 s: the step is as long as the link is busy
    ],
)
def test_steps_by_hand(tmp_path: Path, bandwidth: str, alone: float, all_reduce: float, gossip: float) -> None:
    """A sum over two sends 16 MB per peer, as a pair's mix does."""
    wanted = {"none": alone, "all-reduce": all_reduce, "gossip": gossip}
    for choice in (CHOICES[0], CHOICES[1], Choice(mixing="gossip", topology="ring")):
        found = step_s(tmp_path, two(bandwidth), choice)
        assert found.step_s == pytest.approx(wanted[choice.mixing], rel=1e-3)
        assert found.sharp and found.compute_s == pytest.approx(alone, rel=1e-3)
        assert found.hidden == (found.step_s < 1.01)


def test_latency_counts_once_for_a_mix_and_for_a_sum_of_two(tmp_path: Path) -> None:
    slow = two("16 MB/s", "500 ms")
    assert step_s(tmp_path, slow, CHOICES[1]).step_s == pytest.approx(1.0 + 1.0 + 0.5, rel=1e-3)
    assert step_s(tmp_path, slow, Choice(mixing="gossip", topology="ring")).step_s == pytest.approx(1.5, rel=1e-3)


def test_a_sum_over_a_slow_link_takes_as_long_as_its_bytes(tmp_path: Path) -> None:
    """Two workers on each side: those who have the sum sooner still send for the others, and may not run ahead."""
    on = clusters.parse(
        """
    defaults.within_island = { latency = "0.1 ms", bandwidth = "1 Gbps" }
    defaults.between_islands = { latency = "10 ms", bandwidth = "1 MB/s" }
    island = [{ name = "a" }, { name = "b" }]
    device = [{ name = "x", island = "a", count = 2, speed = "1 TFLOP/s", memory = "1 GiB" },
              { name = "y", island = "b", count = 2, speed = "1 TFLOP/s", memory = "1 GiB" }]
    """.replace(",\n             ", ",")
    )
    job, plan = made.job(tmp_path, "batch.size=4"), made.plan(on, (200, 45_000), flops=1e6, batch=4)
    found = formula(Workload.of(job, on, plan), "all-reduce", steps=8, warmup=4)
    assert found.step_s == pytest.approx(1.5 * 4 * 45_200 / 1e6, rel=0.03)


def test_slower_links_never_make_a_step_shorter(tmp_path: Path) -> None:
    for choice in (*CHOICES[:2], *(Choice(mixing="gossip", topology=name) for name in ("ring", "complete"))):
        found = [step_s(tmp_path, two(f"{rate} MB/s"), choice).step_s for rate in (64, 32, 16, 8, 4)]
        assert found == sorted(found)
