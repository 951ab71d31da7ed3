"""Every recipe plans and trains, and none replaces the job's model."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path

import pytest

import miniature
from cli.conftest import Ran
from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.errors import Notice
from shoal.job import Job, load, recipes
from shoal.launcher.job_settings import all_overrides
from shoal.planners import planning
from shoal.planners.sync import optimizer_notes
from shoal.systems.drop_compute import drop_compute
from task_jobs import write_images

Shoal = Callable[..., Ran]
OWN_MODEL = ["feddtl", "learning-at-home", "mapl", "protocol-models"]
LAYERS = {"mapl": 4, "ppll": 4}
STEPS = 6
VARIED = 'data.files=["varied.txt"]'
"""On two letters, Adam with a frozen variance can diverge."""
SHORT_PHASES = {
    "cg-fedllm": ("mixing.period=2", "mixing.warmup=2", "mixing.fit_steps=20"),
    "decoupled-diloco": ("mixing.period=4",),
    "diloco": ("mixing.period=4",),
    "fedavg": ("mixing.period=4",),
    "fedprox": ("mixing.period=4",),
    "gradient-flow": ("mixing.dense=3",),
    "local-sgd": ("mixing.period=4",),
    "noloco": ("mixing.period=4",),
    "omnilearn": ("batch.adapt_every=3",),
    "one-bit-adam": ("mixing.freeze=8", VARIED),
    "oscars": ("mixing.period=3",),
    "sparse-loco": ("mixing.period=4", "optimizer.lr=0.01"),
    "streaming-diloco": ("mixing.period=8",),
    "zero-one-adam": ("mixing.freeze=8", "mixing.kappa=4"),
}
"""Settings with which a recipe's rounds or warm-up end within a short run."""
LONGER = {
    **dict.fromkeys(("decoupled-diloco", "diloco", "hitopkcomm", "mapl", "muon", "noloco", "protocol-models"), 10),
    **dict.fromkeys(("feddtl", "one-bit-adam", "ppll", "sparse-loco", "streaming-diloco", "zero-one-adam"), 12),
    "drop-compute": drop_compute.WARM_UP + drop_compute.MEASURED + 2,
}
"""Recipes that learn slowly, or whose method begins only after a warm-up or a round."""
OWN_PHASES_STEPS = {
    **dict.fromkeys(("decoupled-diloco", "noloco"), 64),
    **dict.fromkeys(("cg-fedllm", "gradient-flow", "one-bit-adam", "streaming-diloco", "zero-one-adam"), 120),
    "sparse-loco": 300,
    "diloco": 510,
}
SIZES = "model.args={layers=4, width=32, heads=4}"
JOB = """
cluster = "cluster.toml"
data = { source = "files", files = ["text.txt"], sequence = 8, held_out = 0.2 }
batch = { size = 8, micro = 2 }
run = { steps = 2, log_every = 1, eval_batches = 1, threads = 1, sample = 0 }
"""


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("recipes")
    (folder / "text.txt").write_text("aaab" * 1400)  # learnt in few steps
    (folder / "varied.txt").write_text(miniature.TEXT * 100)
    write_images(folder / "pictures", 6)
    miniature.write_cluster(folder, "50 Mbps", count=4, speed="0.1 GFLOP/s")
    (folder / "job.toml").write_text(JOB)
    return folder / "job.toml"


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return miniature.write_job(tmp_path_factory.mktemp("pretrained"))


def arguments(shoal: Shoal, job: Path, name: str) -> tuple[object, ...]:
    """Planning and training get the same model, so that its graph is captured once."""
    is_split = name in OWN_MODEL or any(setting.startswith("plan") for setting in recipes.load(name).overrides)
    sizes = SIZES.replace("layers=4", f"layers={LAYERS.get(name, 2 if is_split else 1)}")
    if name == "operator-times" and not (job.parent / "profile.json").exists():
        ran = shoal("plan", job, "--measure", "--set", sizes, "--out", job.parent / "profile.json")
        assert ran.status == 0, ran.err
    images = ("--set", 'data={source="images", files=["pictures"], held_out=0.2}') if name == "feddtl" else ()
    return job, "--recipe", name, "--set", sizes, *images


@pytest.mark.parametrize("name", recipes.names())
@pytest.mark.system
def test_every_recipe_is_planned(shoal: Shoal, job: Path, tmp_path: Path, name: str) -> None:
    assert (Path(__file__).parents[2] / recipes.load(name).benchmark.split()[0]).is_file()
    ran = shoal("plan", *arguments(shoal, job, name), "--estimate", "--out", tmp_path / "plan.json")
    assert ran.status == 0, ran.err
    plan = Plan.from_json((tmp_path / "plan.json").read_text())
    assert sum(route.share for route in plan.routes) == load(job, recipes.load(name).overrides).batch.size


def check_learning(shoal: Shoal, job: Path, runs: Path, name: str, steps: int, *settings: str) -> None:
    if name == "zero-one-adam":
        settings = (*settings, VARIED)
    options = ["--steps", steps, "--runs", runs, "--json", *(f"--set={setting}" for setting in settings)]
    ran = shoal("simulate", *arguments(shoal, job, name), *options)
    assert ran.status == 0, ran.err
    reports = [json.loads(line) for line in ran.out.splitlines()]
    losses = {kind: [r["loss"] for r in reports if r["kind"] == kind] for kind in ("step", "eval")}
    assert len(losses["eval"]) == 1
    untrained = math.log(2 if name == "feddtl" else 256)
    assert abs(losses["step"][0] - untrained) < 1
    assert max(losses["step"]) < untrained + 1
    assert losses["eval"][0] < 0.9 * untrained


@pytest.mark.system
@pytest.mark.parametrize("name", recipes.names())
def test_every_recipe_learns(shoal: Shoal, job: Path, tmp_path: Path, name: str) -> None:
    settings = ("schedule.name=constant", *SHORT_PHASES.get(name, ()))
    check_learning(shoal, job, tmp_path, name, LONGER.get(name, STEPS), *settings)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "steps"), OWN_PHASES_STEPS.items())
def test_a_recipe_learns_with_its_own_phases(shoal: Shoal, job: Path, tmp_path: Path, name: str, steps: int) -> None:
    check_learning(shoal, job, tmp_path, name, steps)


@pytest.mark.system
def test_oldsgd_warns_of_other_optimizers_than_sgd(job: Path) -> None:
    def notes(*more: str) -> str:
        loaded = load(job, [SIZES, *recipes.load("oldsgd").overrides, *more])
        return "".join(planning.fit(loaded, clusters.local(2)).notes)

    assert "oldsgd is designed for SGD; with adamw" in notes()
    assert "SGD" not in notes('optimizer={name="sgd", lr=0.1}')


def test_no_recipe_changes_the_batch_size(job: Path) -> None:
    assert {load(job, recipes.load(name).overrides).batch.size for name in recipes.names()} == {8}


def under(recipe: str, optimizer: str, folder: Path, *overrides: str) -> Job:
    file = folder / "job.toml"
    file.write_text(f"optimizer = {{ {optimizer} }}\n")
    return load(file, all_overrides(file, overrides, recipe=recipe))


@pytest.mark.filterwarnings("ignore::shoal.errors.Notice")
@pytest.mark.parametrize("name", recipes.names())
def test_a_recipe_keeps_written_clipping_and_a_rate_that_means_the_same(tmp_path: Path, name: str) -> None:
    optimizer = under(name, "lr = 2e-5, clip = 0.5", tmp_path).optimizer
    assert optimizer.clip == 0.5
    assert (optimizer.lr == 2e-5) == (optimizer.name != "sgd")


def test_a_recipe_names_each_written_key_that_it_replaces(tmp_path: Path) -> None:
    written = 'name = "sgd", lr = 0.3, momentum = 0.5, weight_decay = 0.1, clip = 2.0'
    with pytest.warns(Notice) as notices:
        assert under("diloco", written, tmp_path).optimizer.lr == 4e-4
    (notice,) = notices
    assert 'the job\'s optimizer.name = "sgd", optimizer.lr = 0.3, optimizer.momentum = 0.5;' in str(notice.message)


@pytest.mark.filterwarnings("error::shoal.errors.Notice")
def test_a_recipe_says_nothing_of_keys_that_are_kept_or_set_again(tmp_path: Path) -> None:
    assert under("power-sgd", 'name = "sgd", lr = 0.3', tmp_path).optimizer.lr == 0.3
    assert under("diloco", "lr = 2e-5, eps = 1e-6", tmp_path, "optimizer.eps=1e-6", "optimizer.lr=1").optimizer.lr == 1


def test_the_recipes_with_their_own_model_are_known() -> None:
    assert [name for name in recipes.names() if "factory" in "".join(recipes.load(name).overrides)] == OWN_MODEL


@pytest.mark.system
@pytest.mark.parametrize("name", OWN_MODEL)
@pytest.mark.parametrize("key", ['pretrained = "model"', 'factory = "mine:Net"'])
@pytest.mark.parametrize("command", ["plan", "simulate"])
def test_a_recipe_does_not_replace_the_model(shoal: Shoal, tmp_path: Path, command: str, key: str, name: str) -> None:
    (tmp_path / "job.toml").write_text(f"[model]\n{key}\n")
    ran = shoal(command, tmp_path / "job.toml", "--recipe", name)
    assert ran.status == 2
    assert f"job.toml:2: model.{key.split()[0]}: --recipe {name} trains its own architecture" in ran.err


@pytest.mark.parametrize("key", ['weights = "w.pt"', 'adapt.name = "lora"', 'loss = "mine:loss"'])
def test_a_recipe_does_not_drop_what_the_job_says_of_its_model(shoal: Shoal, tmp_path: Path, key: str) -> None:
    (tmp_path / "job.toml").write_text(f"[model]\n{key}\n")
    ran = shoal("plan", tmp_path / "job.toml", "--recipe", "learning-at-home")
    assert ran.status == 2 and f"model.{key.split()[0].removesuffix('.name')}: --recipe" in ran.err


@pytest.mark.system
def test_ignored_sizes_are_reported(shoal: Shoal, job: Path) -> None:
    sized = job.with_name("sized.toml")
    sized.write_text(f"{JOB}\n{SIZES}\n")
    with pytest.warns(Notice, match=r"ignores model\.args"):
        assert shoal("plan", sized, "--recipe", "learning-at-home", "--estimate").status == 0


@pytest.mark.system
@pytest.mark.parametrize(
    "settings",
    [
        ["--recipe", "streaming-diloco"],
        ["--set", 'mixing={name="decoupled-diloco", fragments=4}'],
        ["--set", 'mixing={name="hierarchical", between={name="diloco", fragments=4}}'],
    ],
    ids=["streaming", "decoupled", "between islands"],
)
def test_small_adapters_make_enough_fragments(
    shoal: Shoal, pretrained: Path, tmp_path: Path, settings: list[str]
) -> None:
    ran = shoal("simulate", pretrained, *settings, "--set", "plan.name=data-parallel", "--runs", tmp_path)
    assert ran.status == 0 and "2 of 2 steps" in ran.out, ran.err
    assert 4 <= len(Plan.from_json(next(tmp_path.glob("*/1/plan.json")).read_text()).blocks) <= 6


def test_fusionllm_keeps_top_k_for_models_trained_from_scratch(job: Path, pretrained: Path) -> None:
    scratch, tuned = (load(path, recipes.load("fusionllm").overrides).compress for path in (job, pretrained))
    assert (scratch.chosen, scratch.policy, scratch.factor) == ({"name": "top-k", "values": "int8"}, "adaptive", 4)
    assert (tuned.chosen, tuned.policy, tuned.factor) == ({"name": "rotated"}, "adaptive", 4)


@pytest.mark.system
def test_the_hosts_of_the_gossip_example_take_turns_and_its_short_run_is_warned(shoal: Shoal, tmp_path: Path) -> None:
    example = Path(__file__).parents[2] / "examples" / "promise-to-practice" / "job.toml"
    with pytest.warns(Notice, match=r"accum-adamw is designed for runs of 40,000 steps.*optimizer\.window = 1"):
        ran = shoal("simulate", example, "--recipe", "promise-to-practice", "--timing", "--steps=4", "--runs", tmp_path)
    assert ran.status == 0, ran.err
    events = json.loads(next(tmp_path.glob("*/1/timeline.json")).read_text())["traceEvents"]
    names = {event["pid"]: event["args"]["name"] for event in events if event["name"] == "process_name"}
    sent = [event for event in events if event["name"] == "mix" and "to" in event["args"]]
    hosts = {(event["args"]["step"], names[event["pid"]][0] + event["args"]["to"][0]) for event in sent}
    turns = {(step, pair) for step, pair in hosts if step < 4 and pair[0] < pair[1]}
    assert sorted(step for step, _ in turns) == [0, 1, 2, 3]
    assert {pair for _, pair in turns} == {"ab", "cd", "ac", "bd"}


@pytest.mark.parametrize("setting", ["optimizer.window=1", "run.steps=40000"])
def test_accum_adam_is_not_warned_of_where_it_may_pay(tmp_path: Path, setting: str) -> None:
    assert optimizer_notes(under("promise-to-practice", "", tmp_path))
    assert not optimizer_notes(under("promise-to-practice", "", tmp_path, setting))
