"""Plans of published models: what stages hold and send, and speeds from timing a block."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict.step import step_time
from shoal.analysis.probe import blocks, retime, updates
from shoal.analysis.probe.host_facts import host_name
from shoal.analysis.probe.profile import profile, save
from shoal.core import costs, loading
from shoal.core.graph import OpGraph, fake_tensors
from shoal.core.graph.layers import repeated
from shoal.core.graph.modules import boundaries
from shoal.core.graph.modules.deep import traced_quickly
from shoal.core.graph.modules.module_graph import module_graph
from shoal.core.plan import Plan
from shoal.data.tokenizer import save_bytes
from shoal.job import Job
from shoal.planners import planning
from shoal.planners.costs.profile import Profile
from shoal.tensors import placeholders

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("shared_passes")]

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")

LAYERS = 5
WIDTH = 32
SEQUENCE = 16
VOCAB = 4096
LORA = "model.adapt.name=lora"
Load = Callable[..., Job]


@pytest.fixture(scope="module")
def load(tmp_path_factory: pytest.TempPathFactory) -> Load:
    """A job of a Llama with a tied embedding, of which there is only the configuration."""
    folder = tmp_path_factory.mktemp("published")
    sizes = {"num_hidden_layers": LAYERS, "hidden_size": WIDTH, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=VOCAB, tie_word_embeddings=True, dtype="bfloat16", **sizes)
    config.save_pretrained(folder / "model")
    save_bytes(folder / "model")
    (folder / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 40)
    (folder / "job.toml").write_text(
        f'model.pretrained = "model"\ndata = {{ source = "files", files = ["text.txt"], sequence = {SEQUENCE} }}\n'
        'batch = { size = 4, micro = 1 }\ncompress.name = "none"\nrun = { threads = 1, precision = "float32" }\n'
    )
    return lambda *settings: jobs.load(folder / "job.toml", settings)


def pair(name: str = "pc", speed: str = "1 GFLOP/s") -> clusters.Cluster:
    return clusters.parse(
        f'host = [{{ name = "{name}" }}]\n'
        f'device = [{{ name = "core", host = "{name}", per_host = 2, speed = "{speed}", memory = "1 GB" }}]'
    )


def loads(plan: Plan) -> list[Any]:
    assert plan.prediction is not None
    return [plan.prediction.loads[segment.device] for segment in plan.routes[0].segments]


@pytest.mark.quick
def test_a_frozen_tied_embedding_is_held_twice_and_never_sent(load: Load) -> None:
    first, last = loads(planning.plan(load(LORA, "plan.name=even"), pair()))
    assert first.sent_bytes == last.sent_bytes == 4 * SEQUENCE * WIDTH * 4
    assert min(first.memory_bytes, last.memory_bytes) > VOCAB * WIDTH * 2


def test_a_stage_that_checkpoints_holds_one_block_and_does_not_repeat_the_head(load: Load) -> None:
    job = partial(load, LORA, "plan.name=even")
    plain = planning.plan(job(), pair())
    again = planning.plan(job("plan.recompute=true"), pair())
    first, last = (segment.work for segment in again.routes[0].segments)
    assert first is not None and last is not None
    assert first.recomputed == 1.0 and 0.0 < last.recomputed < 0.5
    # two micro-batches are in flight; as a whole, the stage would still hold all activations of one
    assert loads(plain)[0].memory_bytes - loads(again)[0].memory_bytes > 1.3 * first.saved_bytes


@pytest.mark.parametrize(
    ("settings", "how"),
    [
        ((LORA,), {}),
        ((LORA,), {"recompute": True}),
        pytest.param((), {}, marks=pytest.mark.slow),
        ((), {"saved_below": True}),
    ],
)
def test_a_profile_extrapolated_from_three_blocks_matches_the_whole_model(
    load: Load, settings: tuple[str, ...], how: dict[str, bool]
) -> None:
    def both(loaded: loading.LoadedJob) -> list[costs.Profile]:
        assert fake_tensors.has_fake_parameters(loaded.model)
        calls = list[int]()
        last = next(m for name, m in loaded.model.named_modules() if name.endswith(f"layers.{LAYERS - 1}"))
        last.register_forward_pre_hook(lambda *_: calls.append(1))
        run = partial(costs.profile, loaded.model, loaded.loss, loaded.corpus.train.batch([0, 1]), **how)
        profiles = [run(shorten=True), run()]
        assert len(calls) == 1
        return profiles

    short, whole = loading.inspect_job(load(*settings), both)
    assert short.pass_bytes == pytest.approx(whole.pass_bytes, rel=0.01)
    assert replace(short, pass_bytes=0.0) == replace(whole, pass_bytes=0.0)


@pytest.mark.parametrize("settings", [(LORA,), ()])
def test_a_graph_extrapolated_from_three_blocks_matches_the_whole_model(load: Load, settings: tuple[str, ...]) -> None:
    def both(loaded: loading.LoadedJob) -> list[OpGraph]:
        lengths = list[int]()

        def trace() -> boundaries.Traced:
            lengths.append(len(repeated(loaded.model)))
            return boundaries.trace(loaded.model, loaded.loss, loaded.corpus.train.batch([0, 1]))

        graphs = [module_graph(traced, loaded.model).graph for traced in (traced_quickly(loaded.model, trace), trace())]
        assert lengths == [3, LAYERS]
        return graphs

    short, whole = loading.inspect_job(load(*settings), both)
    assert (short.ops, short.cuts) == (whole.ops, whole.cuts)


def test_timing_reads_two_blocks_and_covers_every_layer(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    read = list[int]()
    values = placeholders.values
    monkeypatch.setattr(placeholders, "values", lambda p: read.append(p.numel()) or values(p))
    timed = blocks.time_modules(load(LORA), torch.device("cpu"), repeats=2)
    block = 4 * WIDTH**2 + 3 * 64 * WIDTH + 2 * WIDTH
    assert sum(read) == VOCAB * WIDTH + 2 * block + WIDTH
    assert len(timed.blocks) == LAYERS
    assert all(timed.layers[path].forward_s > 0 < timed.layers[path].backward_s for path in timed.blocks)
    assert timed.of(timed.layers.keys() - timed.blocks).forward_s > 0


@pytest.mark.parametrize("planner", ["data-parallel", "even"])
def test_predictions_go_by_the_times_of_this_machine(load: Load, planner: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever speed the cluster file states; by a profile, and when `shoal plan` times the blocks itself."""
    job = load(LORA, f"plan.name={planner}")
    timed = blocks.time_modules(job, torch.device("cpu"), repeats=1)
    for module in (retime.__name__, profile.__module__):
        monkeypatch.setattr(f"{module}.time_modules", lambda *_, **__: timed)
    (job.base / "profile.json").unlink(missing_ok=True)
    save(Profile.of(profile(job, device=torch.device("cpu"), repeats=1)), job.base / "profile.json")
    took = timed.of(timed.layers)
    here = pair(host_name(), "0.1 GFLOP/s")
    plan = planning.plan(job, here)
    profiled = load(LORA, f"plan.name={planner}", "plan.profile=profile.json")
    assert not retime.devices_to_time(job, pair("elsewhere"), plan)
    for each in (retime.retimed(job, plan, retime.devices_to_time(job, here, plan)), planning.plan(profiled, here)):
        assert each is not None
        computing = sum(load.compute_s for load in step_time(job, here, each, "rehearsal").loads.values())
        assert computing == pytest.approx(4 * (took.forward_s + took.backward_s), rel=0.01)
    assert json.loads((job.base / "profile.json").read_text())["entries"][0]["host"] == host_name()


@pytest.mark.parametrize(
    ("settings", "longer"),
    [
        (("plan.name=data-parallel",), 1 / math.sqrt(math.pi)),  # the expected maximum of two normal variables
        (("plan.name=data-parallel", "mixing.name=local-sgd"), 0.0),
        (("plan.name=even",), 0.0),
    ],
    ids=["all-reduce", "local steps", "one pipeline"],
)
def test_a_synchronous_step_lasts_as_long_as_the_slowest_replica(
    load: Load, settings: tuple[str, ...], longer: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = load(LORA, "batch.size=2", *settings)
    here = pair(host_name(), "0.1 GFLOP/s")
    plan = planning.plan(job, here)
    steady = blocks.time_modules(job, torch.device("cpu"), repeats=1)

    def computing_s(timed: blocks.Timed) -> float:
        monkeypatch.setattr(retime, "time_modules", lambda *_, **__: timed)
        retimed = retime.retimed(job, plan, [*here.devices])
        return max(each.compute_s for each in step_time(job, here, retimed, "rehearsal").loads.values())

    assert computing_s(replace(steady, variation=0.1)) / computing_s(steady) == pytest.approx(1 + 0.1 * longer, 0.005)


def test_the_update_of_many_weights_takes_its_measured_time(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    job = load("plan.name=data-parallel")
    here = pair(host_name(), "0.1 GFLOP/s")
    plan = planning.plan(job, here)
    monkeypatch.setattr(updates, "ELEMENTS", 1000)
    assert 0 < updates.time_update(job, torch.device("cpu")) < 1e-3
    monkeypatch.setattr(updates, "time_update", lambda *_: 1.0)
    timed = retime.retimed(job, plan, [*here.devices])
    assert timed is not None
    elements = sum(piece.numel for block in plan.blocks for piece in block.slices)
    assert step_time(job, here, timed, "rehearsal").step_s == pytest.approx(elements, rel=0.05)


@pytest.mark.parametrize(("cores", "interrupted"), [(2, True), (3, False)])
def test_sums_interrupt_the_passes_of_workers_that_take_all_cores(
    load: Load, cores: int, interrupted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retime.cgroups, "processors", lambda: tuple(range(cores)))
    job = load(LORA, "plan.name=data-parallel", "run.threads=1", "mixing.bucket=10 kB")
    here = pair(host_name(), "0.1 GFLOP/s")
    overlapped = step_time(job, here, planning.plan(job, here), "rehearsal")
    hidden_s = max(overlapped.hidden_s.values())
    assert 0 < hidden_s < overlapped.step_s
    predicted = retime.without_overlap(job, overlapped, [*here.devices])
    assert predicted.step_s == overlapped.step_s + interrupted * hidden_s
    assert retime.without_overlap(job, overlapped, [*here.devices[:1]]) == overlapped


def test_waiting_for_a_slower_replica_does_not_interrupt_the_passes(load: Load) -> None:
    job = load(LORA, "plan.name=data-parallel", "mixing.bucket=10 kB")
    equal = pair(speed="0.1 GFLOP/s")
    first, second = equal.devices
    unequal = replace(equal, devices=(first, replace(second, flops=0.95 * second.flops)))
    plan = planning.plan(job, equal)
    transfers_s = max(step_time(job, equal, plan, "rehearsal").hidden_s.values())
    hidden_s = max(step_time(job, unequal, plan, "rehearsal").hidden_s.values())
    assert transfers_s / 2 < hidden_s <= transfers_s  # the faster replica's part is already under way


def test_timing_keeps_the_cores_of_other_workers_busy(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    lanes = []
    keep_busy = blocks._keep_busy
    monkeypatch.setattr(blocks, "_keep_busy", lambda world, lane: lanes.append(lane) or keep_busy(world, lane))
    timed = blocks.time_modules(load(LORA), torch.device("cpu"), repeats=1, conditions=blocks.Conditions(neighbours=2))
    assert len({*lanes}) == 2
    assert len(timed.blocks) == LAYERS


@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize("planner", ["data-parallel", "even"])
def test_timing_checkpoints_and_trims_like_the_planned_workers(
    load: Load, planner: str, recompute: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = load(LORA, f"plan.name={planner}", f"plan.recompute={str(recompute).lower()}")
    here = pair(host_name(), "0.1 GFLOP/s")
    plan = planning.plan(job, here)
    calls = set()
    recomputing = blocks.recomputing
    monkeypatch.setattr(blocks, "recomputing", lambda model: calls.add("checkpoint") or recomputing(model))
    monkeypatch.setattr(blocks.heap, "trim", lambda: calls.add("trim"))
    assert retime.retimed(job, plan, [*here.devices[:1]]) is not None
    assert ("checkpoint" in calls) == recompute
    assert ("trim" in calls) == (recompute or planner == "even")


def test_slow_passes_count_but_interruptions_and_recomputation_do_not(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = load(LORA, "batch.micro=1")
    paths = blocks.time_modules(job, torch.device("cpu"), repeats=1).blocks
    passes = [dict.fromkeys(paths, blocks.Took(seconds, 3 * seconds)) for seconds in (1.0, 1.0, 1.0, 1.5, 60.0)]
    monkeypatch.setattr(blocks, "_passes", lambda *_: passes)
    timed = blocks.time_modules(job, torch.device("cpu"), conditions=blocks.Conditions(checkpointing=True))
    assert timed.of(paths).forward_s == pytest.approx(1.3 * LAYERS)
    assert timed.of(paths).backward_s == pytest.approx(2.6 * LAYERS)
    assert timed.variation == pytest.approx(0.5 / 1.349, rel=1e-3)


def test_the_last_stage_keeps_no_logits(load: Load) -> None:
    """Planning and stages watch the head with hooks, which must not turn the chunked loss off."""
    head = planning.problem_of(load(LORA, "plan.name=even"), pair()).graph.layers[-1]
    assert head.saved_bytes < SEQUENCE * VOCAB


@pytest.mark.parametrize("settings", [(LORA,), ()])
def test_the_flops_of_the_head_count_only_labelled_positions(
    load: Load, monkeypatch: pytest.MonkeyPatch, settings: tuple[str, ...]
) -> None:
    """Also where a pass without values runs only two of the vocabulary's slices."""
    monkeypatch.setattr("shoal.models.frozen.stored.CPU_TILE", 320 * WIDTH)
    records = (json.dumps({"question": f"{n:05}", "answer": "fish"}) for n in range(100))
    (load().base / "records.jsonl").write_text("\n".join(records))
    data = 'data={source="records", files=["records.jsonl"], sequence=48, template="plain"}'
    job = load(data, "plan.name=even", *settings)
    windows = loading.load_corpus(job).train
    labelled = int((windows.batch([0])[1] >= 0).sum())
    assert 0 < labelled < 48 / 2
    head = planning.problem_of(job, pair()).graph.layers[-1]
    products = 2 if settings else 4  # logits and the input's gradient; of a trained head the logits again, and its own
    assert head.forward_flops + head.backward_flops == pytest.approx(products * 2 * labelled * WIDTH * VOCAB)


def test_only_activations_in_the_heap_leave_holes(monkeypatch: pytest.MonkeyPatch) -> None:
    def share(mapped_bytes: int) -> float:
        monkeypatch.setattr(costs, "MAPPED_BYTES", mapped_bytes)
        return costs.profile(model, lambda model, batch: (model(batch[0]).sum(), 1), (torch.ones(64, 2),)).mapped_share

    model = torch.nn.Sequential(torch.nn.Linear(2, 100), torch.nn.Tanh(), torch.nn.Linear(100, 1))
    assert share(2**20) == 0.0
    assert 0.9 < share(64 * 100 * 4) < 1.0


def test_planning_reports_its_phases(load: Load) -> None:
    phases = list[str]()
    planning.fit(load(LORA, "plan.name=metainf"), pair(), progress=phases.append)
    assert "measuring" in phases[0] and "micro-batches of 1: searching with" in phases[-1]
