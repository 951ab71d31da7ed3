"""With dynamic packing, members and stages divide a step record by record, and train the model of one process."""

from __future__ import annotations

import itertools
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from runtime.worker.pipelines import trained
from runtime.worker.test_adaptive import Played
from runtime.worker.test_module_stages import held_out_loss, plan_of
from runtime.worker.test_published_stages import FEW_ADAPTERS, LORA, apart, published
from shoal.analysis.report import Progress
from shoal.analysis.report.speed_up import SpeedUp
from shoal.cluster import Cluster
from shoal.core.graph.modules import eager, recomputing
from shoal.core.graph.modules.keeping import KeptActivations
from shoal.core.plan import Plan
from shoal.core.world import Link, Peer, World
from shoal.elastic import monitor, timing
from shoal.elastic.replicas import layout
from shoal.elastic.replicas.replica_transfer import ReplicaTransfer
from shoal.elastic.stages import forecast, placement, pool_plans
from shoal.elastic.stages.machines import PoolMachine
from shoal.elastic.stages.placement import Chooser, Placement
from shoal.elastic.stages.pool_plans import planned
from shoal.job import Job
from shoal.models.frozen.stored import Stored
from shoal.planners import planning
from shoal.planners.costs import estimate
from shoal.runtime.loop import samples
from shoal.runtime.step import pipeline, tapering
from shoal.runtime.worker import Outcome, Report, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.speed import Seconds
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
A = "p0000"
B = "p0001"
WHOLE = 'plan={name="data-parallel"}'
ADAPTIVE = (WHOLE, 'mixing={name="adaptive", codec="none", late=false}', FEW_ADAPTERS)
POOLED = ('plan={name="op-fence", replicas=1}', 'memory.name="resident"', FEW_ADAPTERS)


@pytest.fixture(autouse=True)
def short_records_fill_a_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool_plans, "CPU_TOKENS", 16)


@pytest.fixture
def brief_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    """A joiner times single records, as with a published model, so it is ready before the first evaluation ends."""
    monkeypatch.setattr(timing, "CPU_PROBE_FLOPS", 1.0)


@pytest.fixture
def records(job_file: Path, tmp_path: Path) -> MakeJob:
    """Jobs with steps of eight records, of 8 to 29 tokens."""
    random = Random(0)
    texts = ["".join(random.choices("abcdefgh ", k=random.randint(8, 29))) for _ in range(120)]
    file = tmp_path / "records.jsonl"
    file.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    data = f'data={{source="records", files=["{file}"], tokenizer="bytes", sequence=32, pack="dynamic", held_out=0.1}}'

    def make(*more: str, kind: str = "llama", layers: int = 2) -> Job:
        settings = (LORA, data, "batch={size=8, micro=8}", *more)
        return published(job_file, tmp_path / kind, kind, *settings, num_hidden_layers=layers)

    return make


def homes(count: int, **speeds: float) -> Cluster:
    speed = {int(name[1:]): factor for name, factor in speeds.items()}
    return flat(count, latency=1e-4, bandwidth=1e9, flops=4e6, memory_bandwidth=1e12, speed=speed)


def train(job: Job, cluster: Cluster, *faults: Fault, first: int | None = None, slower: float = 1.0) -> Played:
    """An elastic run, in which the second member is `slower` times slower than `cluster` says, from 0.5 s on."""
    plan = planning.plan(job, replace(cluster, devices=cluster.devices[:1]))
    reports = list[tuple[Peer, Report]]()

    async def program(world: World) -> Outcome:
        return await work(world, job, plan, cluster=cluster, tell=lambda report: reports.append((world.me, report)))

    def slowed(seconds: Seconds) -> Seconds:
        return lambda work, start: seconds(work, start) * (slower if start > 0.5 else 1.0)

    settings: dict[str, Any] = {"seed": job.run.seed, "threads": 1, "peer_deadline": 0.5, "wait_deadline": 120.0}
    simulation = Simulation(cluster, faults=faults, open=True, paces={B: slowed}, **settings)
    return Played(simulation.run(program, peers=cluster.peers[:first]), reports, simulation)


def steady_s(played: Played, steps: int) -> float:
    """The time of the last `steps` steps."""
    return played.ends[-1] - played.ends[-1 - steps]


def samples_of(played: Played) -> list[tuple[int, str]]:
    return [(fields["step"], fields["text"]) for fields in played.reports("sample")]


@pytest.mark.parametrize("settings", [ADAPTIVE, POOLED], ids=["whole", "pooled"])
def test_the_base_models_sample_is_generated_at_the_end(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch, settings: tuple[str, ...]
) -> None:
    job = records(*settings, "run.steps=3", "run.sample=4", "optimizer.lr=0.3")
    deferred = train(job, homes(2))
    monkeypatch.setattr(samples, "keeps_base_model", lambda job: False)
    first = train(job, homes(2))
    before, after = samples_of(deferred)
    assert [before, after] == samples_of(first)
    assert before[1] != after[1]
    kinds = [report.kind for peer, report in deferred.told if peer == A]
    assert kinds.index("sample") > kinds.index("step")


def test_the_passes_of_a_sample_are_labelled_as_such(records: MakeJob) -> None:
    played = train(records(*ADAPTIVE, "run.steps=1", "run.sample=3", layers=1), homes(1))
    labels = [span.name for span in played.simulation.traces[A].spans if span.lane == "compute"]
    assert labels[-7:] == ["evaluate", *["sample"] * 6]


def test_stages_generate_both_samples_in_the_round_trips_of_one(records: MakeJob) -> None:
    tokens = 8
    latency_s = 0.05
    cluster = flat(2, latency=latency_s, bandwidth=1e9, flops=4e6, memory_bandwidth=1e12)
    played = train(records('plan={name="even"}', FEW_ADAPTERS, "run.steps=1", f"run.sample={tokens}"), cluster)
    interludes = [event.fields for event in played.simulation.traces[A].events if event.kind == "interlude"]
    seconds = sum(fields["seconds"] for fields in interludes if fields["activity"] == "samples")
    assert len(samples_of(played)) == 2
    assert seconds == pytest.approx(2 * latency_s * tokens, rel=0.2)


@pytest.mark.parametrize(("speed", "helps"), [(1.0, True), (0.2, False)])
def test_a_friend_generates_one_of_the_samples_unless_it_is_slow(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch, speed: float, helps: bool
) -> None:
    generated = []
    generate = samples.generate

    def recording(pipeline: Any, model: Any, prompts: Any, *arguments: Any, **named: Any) -> Any:
        generated.append((pipeline.world.me, prompts[0].base))
        return generate(pipeline, model, prompts, *arguments, **named)

    monkeypatch.setattr(samples, "generate", recording)
    played = train(records(*ADAPTIVE, "run.steps=2", "run.sample=2", layers=1), homes(2, p1=speed))
    assert sorted(generated) == [(A, False), (B if helps else A, True)]
    assert [step for step, _ in samples_of(played)] == [0, 2]


@pytest.mark.quick_cases("llama-3-whole")
@pytest.mark.parametrize(
    ("kind", "workers", "layout"),
    [
        ("llama", 1, "whole"),
        ("llama", 3, "whole"),
        ("gpt2", 2, "whole"),
        ("gemma2", 2, "whole"),
        ("llama", 3, "stages"),
    ],
)
def test_joined_records_train_like_padded_ones_in_one_process(
    records: MakeJob, kind: str, workers: int, layout: str
) -> None:
    more = (WHOLE,) if layout == "whole" else ("batch.micro=2", 'plan.schedule="eager-1f1b"')
    job = records(*more, kind=kind)
    assert apart(job, plan_of(job, workers)) < 1e-4


def test_an_operator_graph_pads_the_records(records: MakeJob) -> None:
    job = records('plan.execution="graph"', "batch.micro=4", FEW_ADAPTERS, layers=1)
    plan = plan_of(job, 2)
    assert plan.tokens_per_sample == 32
    assert apart(job, plan) < 1e-4


def test_the_held_out_loss_does_not_depend_on_the_division(records: MakeJob) -> None:
    padded = held_out_loss(records(WHOLE, FEW_ADAPTERS, "data.pack=false"), 1)
    assert held_out_loss(records(WHOLE, FEW_ADAPTERS), 3) == pytest.approx(padded, rel=1e-5)
    assert held_out_loss(records(FEW_ADAPTERS, "batch.micro=1", "run.eval_batches=64"), 2) == pytest.approx(
        padded, rel=1e-5
    )


def test_a_plan_has_the_time_of_an_average_record(records: MakeJob) -> None:
    padded = plan_of(records(WHOLE, "data.pack=false"), 1)
    joined = plan_of(records(WHOLE), 1)
    assert 16 < joined.tokens_per_sample < 21
    assert joined.costs.backward_flops < 0.8 * padded.costs.backward_flops
    assert joined.costs.memory_bytes == pytest.approx(padded.costs.memory_bytes, rel=0.02)


@pytest.mark.parametrize(("speed", "slower", "gain"), [(1.0, 1.0, 1.95), (0.5, 1.0, 1.46), (1.0, 1.3, 1.72)])
def test_a_friend_adds_nearly_all_of_its_speed(records: MakeJob, speed: float, slower: float, gain: float) -> None:
    """The limits are 2, 1.5 and 1.77. Whole records in equal numbers would give at most 1.33 at half the speed."""
    job = records(*ADAPTIVE, "run.steps=14", "run.log_every=7", layers=1)
    alone = train(job, homes(1))
    together = train(job, homes(2, p1=speed), slower=slower)
    assert steady_s(alone, 7) / steady_s(together, 7) > gain
    assert len({outcome.digest for outcome in together.stayed}) == 1
    assert together.stayed[0].eval_loss == pytest.approx(alone.stayed[0].eval_loss, rel=1e-5)
    last = together.reports("step")[-1]
    assert last["alone_s"] / last["together_s"] == pytest.approx(steady_s(alone, 7) / steady_s(together, 7), rel=0.03)
    assert last["flops"][B] / last["flops"][A] == pytest.approx(speed / slower, rel=0.06)


@pytest.mark.parametrize("seed", some(range(40), 2))
@pytest.mark.usefixtures("brief_measurement")
def test_every_record_counts_once_although_members_come_and_fail(records: MakeJob, seed: int) -> None:
    random = Random(seed)
    job = records(*ADAPTIVE, "run.steps=8", layers=1)
    alone = train(job, homes(1))
    faults = Arrive("p0002", random.uniform(0, 0.3 * alone.seconds)), Crash(B, random.uniform(0.3, 0.5) * alone.seconds)
    together = train(job, homes(3, p2=0.6), *faults, first=2)
    assert len({outcome.digest for outcome in together.stayed}) == 1
    assert together.stayed[0].eval_loss == pytest.approx(alone.stayed[0].eval_loss, rel=1e-5)


@pytest.mark.parametrize("layout", [ADAPTIVE, POOLED], ids=["whole", "stages"])
@pytest.mark.usefixtures("brief_measurement")
def test_a_member_that_comes_during_the_first_evaluation_takes_part_in_the_first_step(
    records: MakeJob, layout: tuple[str, ...]
) -> None:
    job = records(*layout, "run.steps=3")
    cluster = flat(2, latency=1e-4, bandwidth=1e9, flops=2e5, memory_bandwidth=1e12)
    alone = train(job, replace(cluster, devices=cluster.devices[:1]))
    together = train(job, cluster, Arrive(B, 0.1), first=1)
    steps = [event.fields["step"] for event in together.simulation.traces[B].events if event.kind == "step"]
    assert steps == list(range(3))
    assert [fields["step"] for fields in together.reports("eval")] == [0, 3]
    assert together.outcomes[A].eval_loss == pytest.approx(alone.outcomes[A].eval_loss, rel=1e-5)


@pytest.mark.parametrize("layout", [ADAPTIVE, POOLED], ids=["whole", "stages"])
@pytest.mark.usefixtures("brief_measurement")
def test_the_first_evaluation_gives_way_to_a_member_that_then_shares_the_rest(
    records: MakeJob, layout: tuple[str, ...]
) -> None:
    job = records(*layout, "run.steps=1", "batch.micro=2", "data.held_out=0.4", "run.eval_batches=24")
    cluster = flat(2, latency=1e-4, bandwidth=1e9, flops=2e5, memory_bandwidth=1e12)
    alone = train(job, replace(cluster, devices=cluster.devices[:1]))
    together = train(job, cluster, Arrive(B, 0.1), first=1)

    def evaluation_s(played: Played, peer: Peer) -> float:
        events = played.simulation.traces[peer].events
        return sum(event.fields["seconds"] for event in events if event.fields.get("activity") == "evaluation")

    joined_at = next(event.at for event in together.simulation.traces[B].events if event.kind == "start")
    assert joined_at < 0.3 * evaluation_s(alone, A) / 2  # it evaluates twice
    assert evaluation_s(together, A) < 0.7 * evaluation_s(alone, A)
    losses = [[(fields["step"], fields["loss"]) for fields in played.reports("eval")] for played in (alone, together)]
    assert losses[1] == [(step, pytest.approx(loss, rel=1e-5)) for step, loss in losses[0]]


def test_a_pool_runs_ahead_with_small_micro_batches_and_uses_both_members(records: MakeJob) -> None:
    plan = planned(records(*POOLED), homes(2))
    assert (plan.peers, plan.micro, plan.schedule) == ((A, B), 1, "eager-1f1b")


def test_a_pool_joins_records_into_micro_batches_that_grow_and_shrink(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen = []

    def recording(samples: Any, costs: Any, *arguments: Any, **named: Any) -> Any:
        batches = tapering.tapered(samples, costs, *arguments, **named)
        assert sorted(sample for batch in batches for sample in batch) == sorted(samples)
        chosen.append([sum(costs.lengths(batch)) for batch in batches])
        return batches

    job = records(*POOLED, "run.steps=3", "data.sequence=64")
    alone = train(job, homes(1))
    monkeypatch.setattr(pipeline, "tapered", recording)
    together = train(job, homes(2))
    assert len(chosen) == 2 * 3  # stages, steps
    for lengths in chosen:
        assert len(lengths) < 8
        assert max(lengths[0], lengths[-1]) < max(lengths) <= 64
    assert together.outcomes[A].eval_loss == pytest.approx(alone.outcomes[A].eval_loss, rel=1e-5)


def test_a_pool_moves_its_cut_when_a_stage_is_slower_than_estimated(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forecast, "PLANNING_S", 0.1)
    job = records(*POOLED, "run.steps=14", "run.log_every=2", layers=4)
    corrected = train(job, homes(2), slower=3.0)
    monkeypatch.setattr(monitor, "SPEED_GAIN", float("inf"))
    estimated = train(job, homes(2), slower=3.0)
    assert len(estimated.reports("plan")) == 1
    assert steady_s(corrected, 4) < 0.8 * steady_s(estimated, 4)
    assert corrected.outcomes[A].eval_loss == pytest.approx(estimated.outcomes[A].eval_loss, rel=1e-5)


def with_kept_bytes(plan: Plan, share: float) -> Plan:
    """`plan` with memory for this share of a full-length record's activations in every stage."""
    (route,) = plan.routes
    segments = tuple(replace(each, kept_bytes=share * each.work.saved_bytes) for each in route.segments)
    return Plan.from_json(replace(plan, routes=(replace(route, segments=segments),)).to_json())


def test_only_the_blocks_that_lack_memory_are_recomputed(records: MakeJob, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = Counter[float]()
    checkpointed = recomputing._checkpointed
    job = records("plan.recompute=true", "batch={size=4, micro=1}", FEW_ADAPTERS, layers=4)
    plan = plan_of(job, 2)
    for share in (0.0, 0.5, 2.0):

        def counted(*args: Any, share: float = share, **named: Any) -> Any:
            calls[share] += any(parameter.requires_grad for parameter in args[0].parameters())
            return checkpointed(*args, **named)

        monkeypatch.setattr(recomputing, "_checkpointed", counted)
        assert apart(job, with_kept_bytes(plan, share)) < 1e-4
    assert calls[0.0] == 2 * 4 * 4  # steps, records, blocks
    assert 0 == calls[2.0] < calls[0.5] < calls[0.0]


def test_saved_activations_are_measured_in_their_precision_and_without_parameters() -> None:
    part = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh())
    for dtype in (torch.float32, torch.bfloat16):
        activations = KeptActivations([part.to(dtype)])
        with activations.recording():
            output = part(torch.ones(5, 8, dtype=dtype, requires_grad=True))
        assert activations.saved_bytes == 2 * output.nbytes  # the input and the output
        assert activations.input_bytes == output.nbytes
    assert "forward" not in vars(part)


def test_rounded_activations_take_half_the_memory_and_leave_the_output_exact() -> None:
    """The ReLU and the layer after it save the same tensor, and the narrow output of the tanh stays exact."""
    torch.manual_seed(0)
    layers = (torch.nn.Linear(8, 32), torch.nn.ReLU(), torch.nn.Linear(32, 2), torch.nn.Tanh())
    block = torch.nn.Sequential(*layers)
    hidden = torch.randn(5, 8)
    exact = block(hidden)
    activations = KeptActivations([block], rounded=True)
    with activations.recording():
        output = block(hidden)
    assert torch.equal(output, exact)
    assert activations.saved_bytes == 5 * (2 * 8 + 2 * 32 + 4 * 2)
    expected = torch.autograd.grad(exact.sum(), layers[0].weight)[0]
    actual = torch.autograd.grad(output.sum(), layers[0].weight)[0]
    assert 0 < (actual - expected).norm() < 0.01 * expected.norm()


def test_stages_beside_lossy_links_recompute_less(records: MakeJob, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = Counter[str]()
    checkpointed = recomputing._checkpointed
    for codec in ("none", "rotated"):

        def counted(*args: Any, codec: str = codec, **named: Any) -> Any:
            calls[codec] += any(parameter.requires_grad for parameter in args[0].parameters())
            return checkpointed(*args, **named)

        job = records("plan.recompute=true", "batch.micro=1", FEW_ADAPTERS, f'compress.name="{codec}"')
        plan = with_kept_bytes(plan_of(job, 2), 0.5)
        monkeypatch.setattr(recomputing, "_checkpointed", counted)
        trained(job, plan, 2, 2)
        monkeypatch.setattr(recomputing, "_checkpointed", checkpointed)
    assert calls["rotated"] < 0.7 * calls["none"]


def test_a_pool_gives_its_unused_memory_to_activations(records: MakeJob) -> None:
    job = records(*POOLED, LORA, "batch.micro=1")
    needs = [
        max(load.memory_bytes for load in planned(each, homes(2)).prediction.loads.values())
        for each in (job.with_values({"plan.recompute": True}), job)
    ]
    offer = needs[0] + 0.1 * (needs[1] - needs[0])
    cluster = homes(2)
    plan = planned(job, replace(cluster, devices=tuple(replace(d, memory_bytes=offer) for d in cluster.devices)))
    assert all(segment.recompute and segment.kept_bytes for segment in plan.routes[0].segments)
    assert all(load.memory_bytes <= offer for load in plan.prediction.loads.values())


def test_stages_with_memory_to_spare_upcast_their_weights_once(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    upcast = Counter[int]()
    rows = Stored.rows

    def counted(matrix: Stored, *arguments: Any, **named: Any) -> Any:
        upcast[len(losses)] += matrix.data.dtype == torch.bfloat16
        return rows(matrix, *arguments, **named)

    monkeypatch.setattr(Stored, "rows", counted)
    job = records(*POOLED, "run.steps=2", 'model.adapt.frozen="bfloat16"', 'run.precision="float32"')
    losses = []
    for share in (0.5, 0.0):
        monkeypatch.setattr(pool_plans, "UPCAST_SHARE", share)
        losses.append(train(job, homes(2)).outcomes[A].eval_loss)
    assert losses[0] == pytest.approx(losses[1], rel=1e-6)
    assert upcast[0] < 0.2 * upcast[1]


def test_copies_of_weights_stay_within_the_offer(records: MakeJob) -> None:
    job = records(*POOLED, "batch.micro=1", 'model.adapt.frozen="bfloat16"')
    ample = planned(job, homes(2))
    offer = max(load.memory_bytes for load in ample.prediction.loads.values()) - 1
    cluster = homes(2)
    plan = planned(job, replace(cluster, devices=tuple(replace(d, memory_bytes=offer) for d in cluster.devices)))
    copies = [[segment.upcast_bytes for segment in each.routes[0].segments] for each in (plan, ample)]
    assert 0 < sum(copies[0]) < sum(copies[1])
    assert all(load.memory_bytes <= offer for load in plan.prediction.loads.values())
    assert Plan.from_json(plan.to_json()).routes == plan.routes


def test_a_stage_with_memory_for_its_activations_is_not_planned_to_recompute(records: MakeJob) -> None:
    job = records(*POOLED, "batch.micro=1", 'plan.schedule="eager-1f1b"')
    checkpointing = planned(job.with_values({"plan.recompute": True}), homes(2))
    plain = planned(job, homes(2))
    selective = planning.recut(job.with_values({"plan.recompute": True}), homes(2), plain, selective=True)
    assert selective.prediction.step_s == pytest.approx(plain.prediction.step_s)
    assert selective.prediction.step_s < 0.8 * checkpointing.prediction.step_s


@pytest.mark.parametrize(("codec", "rounded"), [("auto", False), ("int8", True)])
def test_the_planner_expects_rounded_activations_only_beside_a_compressed_link(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch, codec: str, rounded: bool
) -> None:
    job = records(*POOLED, "batch.micro=1", "plan.recompute=true", f'compress.name="{codec}"')
    cluster = flat(2, latency=1e-4, bandwidth=1e7, flops=4e6, memory_bandwidth=1e12)
    before = planned(job, cluster)
    spy = Mock(wraps=estimate.spared_share)
    monkeypatch.setattr(estimate, "spared_share", spy)
    assert bool(planning.recut(job, cluster, before, selective=True).codecs) == rounded
    assert {call.kwargs["rounded"] for call in spy.call_args_list} == {rounded}


def test_measured_speeds_move_the_cut_and_keep_the_order_of_the_members(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = records(*POOLED, layers=4)
    before = planned(job, homes(2))
    first, last = before.routes[0].segments
    cluster = homes(2, **{first.device: 0.55})
    machines = {peer: PoolMachine.of(cluster, peer, {other: Link(1e-4, 1e9)}) for peer, other in ((A, B), (B, A))}
    current = Placement(before, homes(2))
    monkeypatch.setattr(placement, "planned", lambda *_: pytest.fail("a whole new plan may swap the members"))
    after = Chooser(job).choose(machines, current, steps=1000, move_s=0.0, missing=lambda *_: 0.0).plan
    assert [segment.device for segment in after.routes[0].segments] == [first.device, last.device]
    assert len(after.routes[0].segments[0].layers) < len(first.layers)


def test_a_later_stage_does_not_trace_the_earlier_blocks_for_every_length(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    traced = Counter[str]()
    output_like = eager._output_like

    def counted(module: Any, *args: Any) -> Any:
        traced[type(module).__name__] += 1
        return output_like(module, *args)

    job = records("batch.micro=1", FEW_ADAPTERS)
    plan = plan_of(job, 2)
    monkeypatch.setattr(eager, "_output_like", counted)
    assert apart(job, plan) < 1e-4
    assert traced["Embedding"] > 6  # distinct lengths
    assert traced["LlamaDecoderLayer"] == 3


@pytest.mark.usefixtures("brief_measurement")
def test_a_member_that_joins_before_the_first_step_receives_no_parameters(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    moved = []
    run = ReplicaTransfer.run

    def recording(transfer: ReplicaTransfer, moves: Any, **named: Any) -> Any:
        moved.extend(move for move in moves if move.block is not None)
        return run(transfer, moves, **named)

    monkeypatch.setattr(ReplicaTransfer, "run", recording)
    job = records(*ADAPTIVE, "run.steps=2")
    cluster = flat(2, latency=1e-4, bandwidth=1e9, flops=2e5, memory_bandwidth=1e12)
    equal = train(job, cluster, Arrive(B, 0.1), first=1)
    assert not moved
    digests = map(str, itertools.count())
    monkeypatch.setattr(layout, "state_digest", lambda blocks: next(digests))
    different = train(job, cluster, Arrive(B, 0.1), first=1)
    assert moved
    assert len({outcome.digest for played in (equal, different) for outcome in played.stayed}) == 1


def test_the_speed_up_of_a_pipeline_counts_neither_recomputation_nor_further_passes(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def alone_s(count: int, *settings: str) -> float:
        return train(records(*POOLED, "run.steps=2", *settings), homes(count)).reports("step")[-1]["alone_s"]

    with_fixed_cost = alone_s(2)
    monkeypatch.setattr(pipeline, "PASS_TOKENS", 0)  # as in the simulator
    expected = alone_s(1)
    assert alone_s(2, "plan.recompute=true") == pytest.approx(expected, rel=0.05)
    assert with_fixed_cost < 0.9 * expected


@pytest.mark.parametrize("settings", [ADAPTIVE, POOLED], ids=["whole", "pooled"])
def test_the_summarys_speed_up_is_that_over_a_run_of_one_machine(records: MakeJob, settings: tuple[str, ...]) -> None:
    """The records are padded, because the simulator times an evaluation by their number."""
    job = records(*settings, "data.pack=false", "run.steps=2", "run.eval_every=1", "run.sample=0")
    together = train(job, homes(2))
    progress = Progress(speed_up=SpeedUp([A]))
    for peer, report in together.told:
        if peer == A:
            progress(report)
    speed_up = progress.speed_up.over(together.seconds, step=2)
    assert speed_up == pytest.approx(train(job, homes(1)).seconds / together.seconds, rel=0.05)


@pytest.mark.parametrize("settings", [ADAPTIVE, POOLED], ids=["whole", "pooled"])
def test_evaluations_do_not_lower_the_reported_speed(records: MakeJob, settings: tuple[str, ...]) -> None:
    def last_report(eval_every: int) -> tuple[float, float]:
        job = records(*settings, "run.steps=3", "run.log_every=1", f"run.eval_every={eval_every}", "run.keep_best=true")
        fields = train(job, homes(2)).reports("step")[-1]
        return fields["alone_s"] / fields["together_s"], fields["tokens_per_s"]

    assert last_report(eval_every=2) == pytest.approx(last_report(eval_every=3), rel=0.05)
