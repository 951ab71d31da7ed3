"""The plans for the real shapes of models on typical machines, and who can join whom. No weights exist."""

import os
import re
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from gpu import typical
from shoal.club.fitting import TooSmall, fitted
from shoal.club.needs import needs_text
from shoal.cluster import cards
from shoal.core import loading, resolution
from shoal.core.graph.fake_tensors import has_fake_parameters
from shoal.core.loading import with_steps
from shoal.core.plan import Plan
from shoal.core.rows import passes_per_step
from shoal.core.streaming import has_lean_state, offloads_weights
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners._protocol import Draft as PlanDraft
from shoal.planners._protocol import Stage
from shoal.planners.costs.estimate import estimate
from shoal.preparation import finetuning, holding, slots
from shoal.preparation.arrangement import Replica
from shoal.preparation.checked_plans import fit_checked
from shoal.preparation.choices.draft import Draft
from shoal.preparation.defaults import open_defaults
from shoal.preparation.precision import with_members_precision, with_precision
from shoal.preparation.pretraining import scaling
from shoal.preparation.pretraining import settings as pretraining
from shoal.preparation.resources import LAUNCHER_BYTES
from shoal.utils import registry
from shoal.utils.files import Source
from shoal.utils.units import whole_count

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("typical plans")]

GUIDE = Path(__file__).parents[2] / "docs/reference/platforms.md"
CASES = [*((name, False) for name in typical.MACHINES), ("3060-32", True), ("mac-16", False)]
PRETRAINING_CASES = [
    ("560M", "3060-16", False),
    ("560M", "3060-32", True),
    ("560M", "4090", True),
    ("1.5B", "3060-32", True),
    ("1.5B", "4090", True),
    ("3B", "4090-64", True),
]


@contextmanager
def on(machine):
    """This process sees `machine`, which has one card."""
    with typical.on(machine):
        yield slots.here(["worker"])


@dataclass
class Run:
    job: Job
    plan: Plan
    reason: str


def planned(machine, *overrides, hosted=False, model="model"):
    """What `shoal finetune` would run."""
    with on(machine) as cluster:
        settings = finetuning.choose(model, ["records.jsonl"], overrides, shares_data=hosted)
        job = with_steps(finetuning.chosen_job(settings))
        if hosted:
            job = with_members_precision(open_defaults(job))
        else:
            job = with_precision(job, cluster, [slots.Slot.here()])
        fit = fit_checked(job, cluster, hosted=hosted)
    (reason,) = [setting.reason for setting in settings if setting.key == holding.FROZEN]
    return Run(fit.job, fit.plan, reason)


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("typical")
    typical.write_outline(folder / "model", typical.QWEN3_8B)
    typical.write_records(folder / "records.jsonl", 200)
    with pytest.MonkeyPatch.context() as patch, resolution.resolving():
        patch.chdir(folder)
        yield {(name, exact): planned(typical.ALL_MACHINES[name], *[typical.EXACT] * exact) for name, exact in CASES}


def table_row(name, exact, run):
    (segment,) = run.plan.routes[0].segments
    strategy, options = registry.split(segment.memory)
    weights = {"published": "16 bits", "nf4": "`nf4`"}[run.job.model.adapt.frozen]
    place = "streamed" if strategy == "window" else "on the card"
    activations = ["checkpointed"] * segment.recompute + ["offloaded"] * ("reserve" in options)
    cells = [
        typical.ALL_MACHINES[name].title + ", exact weights" * exact,
        f"{weights}, {place}",
        ", ".join(activations) or "kept",
        f"{passes_per_step(run.job, run.plan, 'worker', 'cuda'):.1f}",
        f"{run.plan.costs.memory_bytes / 1e9:.1f}",
    ]
    return f"| {' | '.join(cells)} |\n"


def test_the_guide_has_the_plans(runs):
    head = "| card and main memory | weights | activations | passes per step | GB on the card |\n"
    head += "|---|---|---|---:|---:|\n"
    check_guide(head, [table_row(*case, run) for case, run in runs.items()])


def check_guide(head, rows):
    table = head + "".join(rows)
    guide = GUIDE.read_text(encoding="utf-8")
    current = re.sub(rf"{re.escape(head)}(\|.*\n)*", table, guide)
    if os.environ.get("SHOAL_WRITE_DOCS"):
        GUIDE.write_text(guide := current, encoding="utf-8")
    assert table in guide, "run `make docs`"


def test_weights_stay_on_every_card_of_12_gb_or_more(runs):
    for name, machine in typical.MACHINES.items():
        run = runs[name, False]
        assert (run.plan.routes[0].segments[0].memory == "resident") == (machine.cards[0].memory_gib >= 12)
        assert run.job.model.adapt.frozen == ("published" if name == "4090" else "nf4")
        assert f"--set {holding.FROZEN}=" in run.reason
        assert ("streams them exactly" in run.reason) == (name in typical.STREAMING)


def refusal_of(run, machine):
    with on(machine) as cluster:
        try:
            fitted(run.job, run.plan, cluster)
        except TooSmall as error:
            return str(error)
    return ""


@pytest.mark.filterwarnings("ignore:to fit into")
def test_a_friend_can_join_unless_the_invitation_says_otherwise(runs):
    """A member plans for itself, so only the format of the weights matters, and not who chose it."""
    for host in ("3060-16", "4090"):
        run = planned(typical.MACHINES[host], hosted=True)
        needs = needs_text(run.job, run.plan)
        card_gb, main_gb = map(float, re.findall(r"([\d.]+) GB (?:of )?free", needs))
        for name, friend in typical.MACHINES.items():
            is_admitted = friend.card_free * friend.gpus[0].memory_bytes >= 1e9 * card_gb or friend.free_gb >= main_gb
            refusal = refusal_of(run, friend)
            assert bool(refusal) != is_admitted, (host, name, needs, refusal)
            if refusal:
                assert host == "4090"
                assert "more main memory" in refusal
                assert holding.QUANTISED in refusal
                assert holding.QUANTISED in needs


def test_a_described_home_with_12_gb_is_told_of_main_memory_and_nf4(runs, monkeypatch):
    monkeypatch.setattr(cards, "MAIN_BYTES", 12e9)
    run = runs["4090", False]
    with pytest.raises(TooSmall, match=r"more main memory than the 12 GB .*frozen=nf4"):
        fitted(run.job, run.plan, cards.homes([cards.find_card("3060")], 2.5e6))


@pytest.mark.slow
def test_a_laptop_with_less_free_memory_is_told_of_a_model_that_fits(runs):
    laptop = replace(typical.MACHINES["laptop"], free_gb=6)
    with pytest.raises(UserError, match=r"more main memory than is free here.* at most 4\.\d billion parameters"):
        planned(laptop)
    typical.write_outline(Path("4B"), typical.QWEN3_8B | {"hidden_size": 2560, "intermediate_size": 9728})
    assert planned(laptop, model="4B").plan.routes[0].segments[0].memory == "resident"


@pytest.mark.slow
def test_a_small_mac_is_told_of_a_model_that_fits(runs):
    mac = typical.MACS["mac-8"]
    with pytest.raises(UserError, match=r"more GPU memory than is free here.* at most 2\.5 billion parameters"):
        planned(mac)
    typical.write_outline(Path("2.5B"), typical.QWEN3_8B | {"hidden_size": 2048, "intermediate_size": 5120})
    run = planned(mac, model="2.5B")
    assert run.plan.costs.memory_bytes < 4.4e9


@pytest.fixture(scope="module")
def recipe():
    return pretraining.recipe_for(Draft(Source(raw={})), scaling.shape_for(560e6))


@dataclass
class Pretraining:
    """`main_bytes` counts the worker's offloaded tensors and its process, and the launcher."""

    job: Job
    plan: Plan
    main_bytes: float
    step_s: float

    @property
    def segment(self):
        (segment,) = self.plan.routes[0].segments
        return segment


def pretraining_on(machine, size, hosted):
    recipe = pretraining.recipe_for(Draft(Source(raw={})), scaling.shape_for(size))
    job = pretraining.stand_in(Draft(Source(raw={})), recipe)
    with on(machine) as cluster:
        job = (
            with_members_precision(open_defaults(job)) if hosted else with_precision(job, cluster, [slots.Slot.here()])
        )
        fit = fit_checked(job, cluster, hosted=hosted)
    (device,) = cards.homes(
        machine.cards, 2.5e6, layers=recipe.shape.layers, operators=cards.OPERATORS_PER_NEW_LAYER
    ).devices
    flops = (fit.plan.costs.forward_flops + fit.plan.costs.backward_flops) * recipe.batch
    assert flops == pytest.approx(recipe.flops_per_step, rel=0.03)
    problem = fit.problem
    score = estimate(problem, PlanDraft(routes=((recipe.batch, (Stage("worker", (0,)),)),), micro=problem.micro))
    main_bytes = score.stays["worker"].beneath + problem.overhead.beside_gpu + LAUNCHER_BYTES
    step_s = Replica(fit.job, fit.plan, replace(device, name="worker"), 1.0).seconds(recipe.batch)
    return Pretraining(fit.job, fit.plan, main_bytes, step_s)


@pytest.fixture(scope="module")
def pretrainings():
    machines = typical.MACHINES | {"4090-64": typical.Machine("RTX 4090, 64 GB", ("RTX 4090",), 64, 58)}
    with resolution.resolving():
        return {
            (size, name, hosted): (machines[name], pretraining_on(machines[name], whole_count(size), hosted))
            for size, name, hosted in PRETRAINING_CASES
        }


def pretraining_row(size, hosted, machine, run):
    cells = [
        size,
        machine.title,
        "with friends" if hosted else "alone",
        "main memory" if offloads_weights(run.segment) else "card",
        str(run.job.batch.micro) + ", checkpointed" * run.segment.recompute,
        f"{run.plan.costs.memory_bytes / 1e9:.1f}",
        f"{run.main_bytes / 1e9:.1f}",
        f"{run.step_s:.0f}",
    ]
    return f"| {' | '.join(cells)} |\n"


def test_the_guide_has_the_plans_of_pretraining(pretrainings):
    head = "| size | card and main memory | run | exact weights | micro-batch | GB on the card | GB of main memory |"
    head += " seconds per step |\n|---|---|---|---|---|---:|---:|---:|\n"
    check_guide(head, [pretraining_row(size, hosted, *each) for (size, _, hosted), each in pretrainings.items()])


def test_the_members_of_a_club_have_lean_state_and_room_for_their_passes(pretrainings):
    runs = {(size, name): run for (size, name, hosted), (_, run) in pretrainings.items() if hosted}
    assert all(has_lean_state(run.segment) and run.job.memory.name == "auto" for run in runs.values())
    assert runs["560M", "4090"].job.batch.micro >= 4
    assert not runs["560M", "4090"].segment.recompute
    assert runs["560M", "3060-32"].main_bytes <= 13e9
    assert runs["1.5B", "3060-32"].main_bytes <= 28e9
    assert not runs["1.5B", "4090"].segment.recompute


def test_the_invitation_says_what_a_friend_needs_for_lean_state(pretrainings):
    _, host = pretrainings["1.5B", "4090", True]
    _, friend = pretrainings["1.5B", "3060-32", True]
    card_gb, main_gb = map(float, re.findall(r"([\d.]+) GB (?:of )?free", needs_text(host.job, host.plan)))
    assert 1e9 * card_gb == pytest.approx(friend.plan.costs.memory_bytes, rel=0.06)
    assert 1e9 * main_gb == pytest.approx(friend.main_bytes, rel=0.06)


def test_a_large_new_model_is_previewed_without_weights(recipe):
    assert has_fake_parameters(loading.preview(pretraining.stand_in(Draft(Source(raw={})), recipe)).model)
