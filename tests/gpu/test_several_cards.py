"""Machines with several cards: which of them train, and with what settings. Plans for real shapes, without weights."""

import random
import warnings
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from gpu import typical
from resumed_jobs import mark_as_saved, repeated_finetuning
from shoal.club.fitting import TooSmall, fitted, helpful_gpus
from shoal.cluster.cards import CARDS, Card
from shoal.core import resolution
from shoal.core.plan import Plan
from shoal.devices import hardware
from shoal.elastic.layout import is_pooled
from shoal.errors import Notice, UserError
from shoal.preparation import finetuning, job_writing, slots
from shoal.preparation.gpu_choice import with_launch_times
from shoal.preparation.own_plans import predicted_step_s
from shoal.preparation.prepare import prepare
from shoal.preparation.resources import Resources

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("several cards"), pytest.mark.filterwarnings("ignore")]

MODELS = {
    "8B": typical.QWEN3_8B,
    "2B": typical.QWEN3_8B | {"hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 28},
}
MACHINE_COUNT = 50
SEEDS_IN_CI = (0,)


@pytest.fixture(scope="module", autouse=True)
def inputs(tmp_path_factory):
    """All plans share their models, and so the measured passes."""
    folder = tmp_path_factory.mktemp("cards")
    for name, shapes in MODELS.items():
        typical.write_outline(folder / name, shapes)
    typical.write_records(folder / "records.jsonl", 200)
    with resolution.resolving(), pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.delenv(hardware.CHOICE, raising=False)
        patch.setattr(resolution, "end", lambda: None)
        yield


def machine_with(*card_names, free_gb=28):
    return typical.Machine("", card_names, 32, free_gb)


@contextmanager
def notices():
    """The texts of those that were shown, once the context ends."""
    texts = []
    with warnings.catch_warnings(record=True, action="always", category=Notice) as caught:
        yield texts
    texts += [str(each.message) for each in caught]


def finetune(machine, *overrides, model="8B", hosted=False, workers=None, runs=Path("runs"), resume=False):
    """The run that `shoal finetune` prepares."""
    with typical.on(machine):
        if resume:
            job = repeated_finetuning(model, "records.jsonl", *overrides, hosted=hosted, runs=runs)
        else:
            settings = finetuning.choose(model, ["records.jsonl"], overrides, shares_data=hosted, workers=workers)
            job = job_writing.write_job(settings)
        names = [f"host-{index}" for index in range(workers or len(machine.gpus))] if hosted else []
        world = "open" if hosted else "processes"
        run = prepare(job, world=world, names=names, workers=workers, runs=runs, weights=False)
    if not resume:
        job.unlink()
        mark_as_saved(run.folder)
    return run


def used_cards(run):
    return [device.gpu for device in run.cluster.devices]


def step_s(run):
    return predicted_step_s(run.job, run.plan, with_launch_times(run.job, run.cluster))


def check_fits(machine, cluster, plan):
    """Each worker's plan is within the free memory of the card that it takes."""
    free_bytes = {gpu.name: machine.card_free * gpu.memory_bytes for gpu in machine.gpus}
    assert len({device.gpu for device in cluster.devices}) == len(cluster.devices)
    for device in cluster.devices:
        assert 0 < plan.for_worker(device.name).planned_bytes(device.name) <= free_bytes[device.gpu]


@cache
def alone_s(card_name, free_gb, model, hosted):
    try:
        return step_s(finetune(machine_with(card_name, free_gb=free_gb), model=model, hosted=hosted))
    except UserError:
        return float("inf")


def seed_case(seed):
    return pytest.param(seed, marks=[] if seed in SEEDS_IN_CI else [pytest.mark.slow])


@pytest.mark.parametrize("seed", [*map(seed_case, range(MACHINE_COUNT))])
def test_a_further_card_never_slows_a_run_and_every_worker_fits_its_card(seed):
    generator = random.Random(seed)
    card_names = [card.name for card in generator.choices(CARDS, k=generator.randint(2, 4))]
    free_gb = generator.choice([12, 28])
    model = generator.choice([*MODELS])
    hosted = generator.random() < 0.5
    machine = machine_with(*card_names, free_gb=free_gb)
    with notices() as shown:
        run = finetune(machine, model=model, hosted=hosted)
    assert not is_pooled(run.job)
    check_fits(machine, run.cluster, run.plan)
    assert step_s(run) <= 1.0001 * min(alone_s(name, free_gb, model, hosted) for name in card_names)
    for gpu in machine.gpus:
        lines = [text for text in shown if text.startswith(f"{gpu} is left out")]
        assert len(lines) == (gpu.name not in used_cards(run))
        assert all("`--device cuda:" in line for line in lines)


@pytest.fixture(scope="module")
def kaggle_run(inputs):
    return finetune(typical.SEVERAL_CARDS["kaggle"], hosted=True)


def test_two_t4s_host_whole_replicas_in_nf4(kaggle_run):
    assert not is_pooled(kaggle_run.job)
    assert kaggle_run.job.model.adapt.frozen == "nf4"
    assert kaggle_run.plan.shares == {"host-0": 4, "host-1": 4}


def join(run, machine, workers=None):
    """The cluster and the plan with which `shoal join` starts."""
    with typical.on(machine):
        gpu_names = helpful_gpus(run.job, run.plan, workers, Resources())
        cluster = slots.here([f"friend-{index}" for index in range(len(gpu_names))], gpu_names)
        return cluster, Plan.from_json(fitted(run.job, run.plan, cluster).to_json())


@pytest.mark.parametrize("small", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_each_card_of_a_joining_machine_gets_its_own_settings(kaggle_run, small):
    card_names = ["RTX 3060"]
    card_names.insert(small, "RTX 3070")
    machine = machine_with(*card_names)
    cluster, plan = join(kaggle_run, machine)
    check_fits(machine, cluster, plan)
    views = [plan.for_worker(peer) for peer in cluster.peers]
    streams = [view.routes[-1].segments[0].memory != "resident" for view in views]
    assert streams == [index == small for index in range(2)]
    assert {view.digest() for view in views} == {kaggle_run.plan.with_memory_settings().digest()}
    assert plan.for_worker("renamed") == views[small]


@pytest.mark.slow
def test_a_joining_machine_leaves_out_a_card_that_is_too_small_unless_it_is_asked_for(kaggle_run, monkeypatch):
    monkeypatch.setattr("shoal.cluster.cards.CARDS", (*CARDS, Card("small", 8.1, 2)))
    machine = machine_with("small", "RTX 3060")
    with pytest.warns(Notice, match=r"cuda:0 \(small\) is left out: this job does not fit .*--device cuda:1"):
        cluster, plan = join(kaggle_run, machine)
    assert [device.gpu for device in cluster.devices] == ["card-1"]
    assert not plan.saves_memory
    with pytest.raises(TooSmall, match="--device"):
        join(kaggle_run, machine, workers=2)


@pytest.mark.slow
def test_a_faster_card_takes_more_samples_and_a_listed_card_is_never_left_out(monkeypatch):
    machine = machine_with("RTX 3060", "RTX 4090")
    assert used_cards(finetune(machine)) == ["card-1"]
    assert used_cards(finetune(machine, workers=1)) == ["card-1"]
    monkeypatch.setenv(hardware.CHOICE, "cuda:0,1")
    run = finetune(machine)
    check_fits(machine, run.cluster, run.plan)
    assert run.job.model.adapt.frozen == "nf4"
    assert run.plan.shares == {"worker-0": 1, "worker-1": 7}


@pytest.mark.slow
@pytest.mark.parametrize("hosted", [False, True])
def test_a_resumed_run_keeps_its_cards_and_their_settings(tmp_path, hosted):
    first = finetune(typical.SEVERAL_CARDS["3070+3060"], hosted=hosted, runs=tmp_path)
    assert len(first.plan.own) == 2
    workers = 2 if hosted else None
    better = machine_with("RTX 3070", "RTX 3060", "RTX 4090")
    resumed = finetune(better, hosted=hosted, workers=workers, runs=tmp_path, resume=True)
    assert resumed.folder.root == first.folder.root
    assert used_cards(resumed) == used_cards(first)
    assert resumed.plan.shares == first.plan.shares
    for peer, settings in first.plan.own.items():
        assert resumed.plan.own[peer] == settings


@pytest.mark.slow
def test_an_old_card_without_a_stage_does_not_decide_the_precision(monkeypatch):
    monkeypatch.setattr("shoal.cluster.cards.CARDS", (*CARDS, Card("old", 1.0, 0.5, bfloat16=False)))
    with pytest.warns(Notice, match=r"\(old\) is left out: the plan has no work for it; `--device cuda:0`"):
        run = finetune(machine_with("RTX 4090", "old"), "plan.name=op-fence", model="2B")
    assert used_cards(run) == ["card-0"]
    assert run.job.run.precision == "bfloat16"
