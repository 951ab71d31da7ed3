"""The survey's four axes: every combination trains a tiny job, or is refused with one line that says what to change.

Algorithms and codecs come from the registry, so new ones are included by themselves. The system tier runs a selection
that has every pair of values; the whole product is slow.

Source: Tang et al., "Communication-Efficient Distributed Deep Learning: A Comprehensive Survey", 2020.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from itertools import combinations, product
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from pydantic import ValidationError
from torch import Tensor, nn

from shoal.data import Corpus
from shoal.errors import UserError
from shoal.launcher.job_settings import settled
from shoal.mixing.fit import Setting, traits_of, unfit
from shoal.preparation.prepare import Prepared, prepare
from shoal.simulation.jobs import rehearse
from shoal.utils import registry

pytestmark = pytest.mark.system

SYNCHRONISATION: dict[str, tuple[str, dict[str, Any]]] = {
    **{name: (name, {}) for name in registry.names("mixing")},
    "ssp": ("parameter-server", {"staleness": 2}),
    "asp": ("parameter-server", {"staleness": '"unbounded"'}),
}
ARCHITECTURE = ("global", "complete", "one-peer-exponential", "pipeline")
"""All-reduce or a server, as the algorithm has it; gossip on a constant or a changing graph; replicated stages."""
COMPRESSION = tuple(registry.names("compress"))
SCHEDULING = {
    "after-backward": ('mixing.bucket="1 MiB"',),
    "wait-free": ('mixing.bucket="512 B"',),
    "merged": ('mixing.bucket="auto"',),
    "priority": ('mixing.bucket="512 B"', 'plan.transfer_order="critical-path"'),
}
SHORT_PHASES = {"period": 2, "freeze": 2, "overlap": 1}
"""Upper limits for options, so that a run of a few steps has whole rounds and gets past any warm-up."""
AXIS_KEYS = ("mixing.", "plan.transfer_order")
STEPS, WIDTH = 4, 12
JOB = f"""
cluster = "cluster.toml"
model = {{ factory = "cli.test_survey_matrix:network", loss = "shoal.models.losses:classification" }}
data.source = "cli.test_survey_matrix:Points"
batch = {{ size = 24, micro = 12 }}
schedule = {{ name = "constant", warmup = 0 }}
run = {{ steps = {STEPS}, threads = 1, eval_batches = 1, sample = 0 }}
"""
CLUSTER = """
defaults.within_island = { latency = "1 ms", bandwidth = "10 Mbps" }
device = [{ name = "pc", count = %d, speed = "0.01 GFLOP/s", memory = "1 GB" }]
"""


class Case(NamedTuple):
    synchronisation: str
    architecture: str
    compression: str
    scheduling: str

    @property
    def pairs(self) -> set[tuple[tuple[int, str], ...]]:
        return set(combinations(enumerate(self), 2))

    def overrides(self) -> list[str]:
        name, options = SYNCHRONISATION[self.synchronisation]
        fields, traits = _fields(name), traits_of(name, None)
        defaults = {key: fields[key].default for key in SHORT_PHASES if key in fields}
        options = {key: min(default, SHORT_PHASES[key]) for key, default in defaults.items()} | options
        if self.compression != "none" or "codec" in fields:
            options["codec"] = f'"{self.compression}"'
        if self.topology:
            options["topology"] = f'"{self.topology}"'
        return [
            f'mixing.name="{name}"',
            *(f"mixing.{key}={value}" for key, value in options.items()),
            *SCHEDULING[self.scheduling],
            *(('plan.name="megatron"', "plan.tensor=1", "plan.pipeline=2") if self.architecture == "pipeline" else ()),
            'optimizer={name="adamw", lr=0.01}' if traits.owns_optimizer else 'optimizer={name="sgd", lr=0.1}',
        ]

    @property
    def topology(self) -> str | None:
        if self.architecture == "pipeline":
            return "complete" if traits_of(SYNCHRONISATION[self.synchronisation][0], None).topology else None
        return None if self.architecture == "global" else self.architecture


def _fields(name: str) -> dict[str, Any]:
    return getattr(registry.options_model("mixing", name), "model_fields", {})


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))


class Corners:
    """Sample n is a noisy unit vector, and its class is the axis."""

    def __len__(self) -> int:
        return 8 * WIDTH

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, Tensor]:
        numbers = torch.tensor(list(samples), dtype=torch.int64)
        noise = torch.sin(numbers[:, None] * torch.arange(WIDTH))
        return 3 * torch.eye(WIDTH)[numbers % WIDTH] + 0.1 * noise, numbers % WIDTH


class Points(Corpus):
    def __init__(self) -> None:
        self.train, self.held_out, self.tokens_per_sample, self.vocab = Corners(), Corners(), 1, None

    def digest(self) -> str:
        return "points"


def cases_of(synchronisation: str) -> list[Case]:
    return [Case(synchronisation, *rest) for rest in product(ARCHITECTURE, COMPRESSION, SCHEDULING)]


def expected_refusals(case: Case) -> int:
    """On how many axes the case will probably be refused. It only guides the selection."""
    name = SYNCHRONISATION[case.synchronisation][0]
    setting = Setting(topology=bool(case.topology), stages=case.architecture == "pipeline")
    return any(unfit(name, traits_of(name, None), setting)) + _refuses_codec(name, case.compression)


@cache
def _refuses_codec(name: str, codec: str) -> bool:
    try:
        registry.options("mixing", {"name": name, "codec": codec})
    except ValidationError:
        return codec != "none" or "codec" in _fields(name)
    return False


@cache
def selection() -> list[Case]:
    """Cases with every pair of values, chosen greedily. A pair is in a case that trains if there is one, because a
    refusal says nothing about the other axes."""
    chosen, covered = list[Case](), set[object]()
    refusals = {case: expected_refusals(case) for name in SYNCHRONISATION for case in cases_of(name)}
    pairs = {case: case.pairs for case in refusals}
    for most, least in product(range(3), range(6, 0, -1)):
        for case in (case for case, count in refusals.items() if count <= most):
            if len(pairs[case] - covered) >= least:
                chosen.append(case)
                covered |= pairs[case]
    return chosen


@pytest.fixture
def encoded(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The codecs that have encoded a tensor."""
    used = set[str]()

    def spy(encode: Callable[..., Any]) -> Callable[..., Any]:
        def recording(codec: Any, *arguments: Any, **options: Any) -> Any:
            if (packet := encode(codec, *arguments, **options)) is not None:  # a fused kernel may not apply
                used.add(codec.name.partition("/")[0])
            return packet

        return recording

    for name in COMPRESSION:
        codec = registry.strategy("compress", name)
        for method in {"encode", "encode_with_error"} & {*dir(codec)}:
            monkeypatch.setattr(codec, method, spy(getattr(codec, method)))
    return used


@pytest.fixture
def job_file(tmp_path: Path) -> Path:
    (tmp_path / "job.toml").write_text(JOB)
    return tmp_path / "job.toml"


def ignored_settings(case: Case, prepared: Prepared, encoded: set[str]) -> Iterator[str]:
    if case.compression not in {"none", *encoded}:
        yield "the codec"
    if prepared.plan.pipelined != (case.architecture == "pipeline"):
        yield "the planner"
    if case.scheduling == "wait-free" and len(prepared.plan.blocks) <= 2:  # weights and biases never share a bucket
        yield "the bucket size"
    if prepared.job.mixing.bucket == "auto":
        yield "the automatic bucket size"


def check_refusal(error: UserError) -> None:
    assert "\n" not in str(error) and error.key and error.hint, f"an unhelpful refusal: {error}"
    assert any(key in error.key for key in AXIS_KEYS), f"refused for another reason: {error}"


def trains(case: Case, workers: int, job_file: Path, encoded: set[str]) -> bool:
    """Run `case` as ``shoal simulate`` does; False if it is properly refused."""
    job_file.with_name("cluster.toml").write_text(CLUSTER % workers)
    settle = partial(settled, tell=lambda *_: None)
    try:
        made = prepare(job_file, overrides=case.overrides(), runs=job_file.parent, world="virtual", settle=settle)
    except UserError as error:
        check_refusal(error)
        return False
    encoded.clear()
    outcomes = rehearse(made.job, made.cluster, made.plan).or_raise().outcomes
    assert [outcome.step for outcome in outcomes.values()] == [STEPS] * workers
    losses = [outcome.eval_loss for outcome in outcomes.values() if outcome.eval_loss is not None]
    assert losses and all(map(math.isfinite, losses))
    assert not (ignored := list(ignored_settings(case, made, encoded))), f"silently ignored: {ignored}"
    return True


def check(cases: Sequence[Case], job_file: Path, encoded: set[str], *, fewest_workers: int) -> None:
    """Four workers train the first case, replicated stages, and graphs that change."""
    trained, failures = 0, []
    for case in cases:
        workers = fewest_workers if trained and case.architecture in ("global", "complete") else 4
        try:
            trained += trains(case, workers, job_file, encoded)
        except Exception as error:
            failures.append(f"{' × '.join(case)}: {type(error).__name__}: {str(error).splitlines()[:1]}")
    assert not failures, "\n".join(failures)
    needs_clip = all(case.synchronisation == "feddtl" for case in cases)
    assert trained or needs_clip, "every combination was refused"


def test_the_selection_has_every_pair_of_values() -> None:
    sizes = [len(axis) for axis in (SYNCHRONISATION, ARCHITECTURE, COMPRESSION, SCHEDULING)]
    pairs = {pair for case in selection() for pair in case.pairs}
    assert len(pairs) == sum(a * b for a, b in combinations(sizes, 2))


@pytest.mark.parametrize("synchronisation", SYNCHRONISATION)
def test_every_pair_trains_or_is_refused(synchronisation: str, job_file: Path, encoded: set[str]) -> None:
    cases = [case for case in selection() if case.synchronisation == synchronisation]
    check(cases, job_file, encoded, fewest_workers=2)


@pytest.mark.slow
@pytest.mark.parametrize("synchronisation", SYNCHRONISATION)
def test_every_combination_trains_or_is_refused(synchronisation: str, job_file: Path, encoded: set[str]) -> None:
    check(cases_of(synchronisation), job_file, encoded, fewest_workers=4)
