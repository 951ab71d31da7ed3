"""`shoal finetune` decides how this machine holds the model, and `shoal worth` what friends would add."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from resumed_jobs import repeated_finetuning, store
from shoal import job as jobs
from shoal import memory
from shoal.analysis.predict import worth
from shoal.club import needs
from shoal.club.hosting import begin
from shoal.club.reachability import Access
from shoal.cluster import cards, cluster
from shoal.cluster.cards import Card
from shoal.core import streaming
from shoal.devices import kernels
from shoal.devices.hardware import GpuInfo
from shoal.errors import Notice, UserError
from shoal.launcher.invitation_texts import conditions_text
from shoal.preparation import finetuning, holding, job_writing
from shoal.preparation.arrangement import Arranger
from shoal.preparation.prepare import prepare
from shoal.preparation.slots import Slot
from shoal.roster.credentials import NetworkFolder
from task_jobs import QUESTIONS, save_model, write_records

pytestmark = pytest.mark.system

FROZEN = "model.adapt.frozen"
SMALL = ("model.adapt.rank=1", "batch.size=4", "batch.micro=1", "plan.recompute=false", "run.precision=float32")
MIB = 2**-10
"""In the unit of a card's memory."""
CARDS = (
    Card("slow", 1e-4, 6 * MIB),
    Card("fast", 1e3, 6 * MIB),
    Card("roomy", 1e-4, 1),
    Card("tiny", 1e-4, 0.01 * MIB),
)


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    """A model with 6.3 MB of weights, most of them in two equal blocks."""
    folder = tmp_path_factory.mktemp("inputs")
    save_model(folder / "model", "llama", num_hidden_layers=2, hidden_size=128, intermediate_size=1900)
    write_records(folder / "fish.jsonl", QUESTIONS)
    return folder


@pytest.fixture(autouse=True)
def home(inputs, tmp_path, monkeypatch):
    for path in inputs.iterdir():
        (tmp_path / path.name).symlink_to(path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cards, "CARDS", (*cards.CARDS, *CARDS))


@pytest.fixture
def machine(monkeypatch):
    """Gives this machine GPUs with these megabytes."""
    here = Slot.here()

    def install(*megabytes, model="slow", kind="cuda", main_bytes=1e9):
        gpus = [GpuInfo(f"g{n}", 1e6 * each, model=model, kind=kind) for n, each in enumerate(megabytes)]
        monkeypatch.setattr(Slot, "here", lambda: replace(here, gpus=tuple(gpus), memory_bytes=main_bytes))

    return install


def choose(*overrides, **options):
    return finetuning.choose("model", ["fish.jsonl"], [*SMALL, *overrides], **options)


def decided(*overrides, **options):
    """The format of the weights, the planner, and the line that explains them."""
    settings = {setting.key: setting for setting in choose(*overrides, **options)}
    frozen = settings.get(FROZEN)
    planner = settings.get("plan.name")
    reasons = [setting.reason for setting in (frozen, planner) if setting is not None]
    return frozen and frozen.value, planner and planner.value, " ".join(reasons)


@pytest.mark.parametrize(
    ("megabytes", "gpu", "frozen", "planner", "reason"),
    [
        pytest.param([1000], {}, "published", None, "fit on the GPU", id="ample"),
        pytest.param([9], {}, "published", None, "on the GPU; `--set model.adapt.frozen=nf4`", id="weights take most"),
        pytest.param([5], {}, "nf4", None, "frozen=published` streams them exactly", id="streaming would be hidden"),
        pytest.param([5], {"main_bytes": 2e6}, "nf4", None, "more main memory, `--set", id="no main memory"),
        pytest.param([3], {}, "nf4", None, "in nf4 they stream from main memory", id="even nf4 streams"),
        pytest.param([5], {"kind": "mps"}, "nf4", None, "in nf4 they fit", id="shared memory"),
        pytest.param([6, 6], {"main_bytes": 4e6}, "nf4", None, "in nf4 they fit", id="replicas before stages"),
        pytest.param([0.01], {}, "published", None, "only a pool", id="nothing fits"),
    ],
)
def test_weights_stay_on_the_gpu_in_nf4_if_they_must(machine, megabytes, gpu, frozen, planner, reason):
    machine(*megabytes, **gpu)
    decision = decided(shares_data=True)
    assert decision[:2] == (frozen, planner)
    assert reason in decision[2]


def test_a_model_is_split_only_if_no_card_holds_it_and_a_host_would_rather_stream(machine):
    exact = f"{FROZEN}=published"
    machine(6, 6, main_bytes=4e6)
    for hosted in (False, True):
        _, planner, reason = decided(exact, shares_data=hosted)
        assert planner == "op-fence"
        assert "divided among the GPUs" in reason
    machine(6, 6, model="fast")
    assert decided(exact, shares_data=True)[1] is None


@pytest.mark.parametrize("installed", [False, True])
def test_the_kernel_is_suggested_only_if_it_is_missing(machine, monkeypatch, installed):
    machine(5)
    monkeypatch.setattr(holding, "find_spec", lambda name: object() if installed else None)
    assert ("bitsandbytes" in decided()[2]) != installed


def test_a_model_that_does_not_fit_is_refused_before_its_weights_are_read(machine):
    machine(0.5, main_bytes=2e6)
    save_model(Path("outline"), "llama", num_hidden_layers=2, hidden_size=128, intermediate_size=1900)
    Path("outline/model.safetensors").unlink()
    with pytest.raises(UserError, match=r"more GPU memory than is free here.* at most 286k parameters"):
        finetuning.choose("outline", ["fish.jsonl"], SMALL)
    assert "only a pool" in decided(starts=False)[2]


def test_hosting_changes_no_setting_of_a_model_that_is_quantised(machine):
    machine(5, model="fast")
    assert choose(shares_data=True) == choose()


def test_given_settings_limit_the_decision(machine):
    machine(5, model="fast")
    assert decided("plan.name=op-fence", shares_data=True)[:2] == (None, "op-fence")
    assert decided(f"{FROZEN}=int8")[0] == "int8"
    machine(1000)
    assert decided("memory.name=resident", private=True, memory_bytes=5e6)[0] == "nf4"


@pytest.mark.parametrize("hosted", [False, True])
def test_a_resumed_run_keeps_its_decision(machine, hosted):
    job = jobs.load(job_writing.write_job(choose(f"{FROZEN}=nf4", "plan.name=op-fence")))
    store(job, hosted=hosted)
    machine(1000)
    resumed = repeated_finetuning("model", "fish.jsonl", *SMALL, hosted=hosted).job
    assert (resumed.model.adapt.frozen, resumed.plan.name) == ("nf4", "op-fence")


def test_a_resumed_run_keeps_the_card_that_it_chose(machine):
    machine(0.01, 1000)
    job = job_writing.write_job(choose())
    with pytest.warns(Notice, match="is left out: this job does not fit"):
        first = prepare(job)
    machine(2000, 1000)
    resumed = prepare(job, resume=True)
    assert resumed.folder.root == first.folder.root
    assert [device.gpu for device in resumed.cluster.devices] == ["g1"]


def test_a_host_that_streams_its_weights_needs_no_pool(machine):
    machine(5)
    prepared = begin(job_writing.write_job(choose(f"{FROZEN}=published", shares_data=True)), label="host")
    (route,) = prepared.plan.routes
    assert prepared.job.plan.name == "data-parallel"
    assert route.segments[0].memory["name"] == "window"


def as_flags(settings):
    return [word for setting in settings for word in ("--set", setting)]


def test_an_invitation_says_what_a_friend_needs_if_that_is_much(machine, monkeypatch):
    machine(9)
    job = job_writing.write_job(choose(shares_data=True))
    assert NetworkFolder(begin(job, label="host").folder.root).needs == ""
    monkeypatch.setattr(needs, "MODEST_BYTES", 1e6)
    monkeypatch.setattr(needs, "SMALL_GPU_BYTES", 5e6)
    text = conditions_text(Access("ipv6"), NetworkFolder(begin(job, label="host").folder.root).needs)
    assert re.search(r"\na friend needs a GPU with [78]\.\d+ MB free, .* free main memory; .*frozen=nf4`$", text)


def predicted(shoal, *words):
    ran = shoal("worth", "model", "fish.jsonl", *as_flags(SMALL), *words, "--json")
    assert ran.status == 0, ran.err
    return json.loads(ran.out)


def test_the_worth_falls_with_the_uplink(shoal):
    fast = predicted(shoal, "--card", "roomy", "--uplink", "1 Gbps")
    assert fast["roles"] == {"host": "worker", "friend-1": "worker"}
    assert 1.8 < fast["worth"] <= 2
    assert fast["in_nf4"] is None
    assert predicted(shoal, "--card", "roomy", "--uplink", "1 kbps")["worth"] < fast["worth"] - 0.3


def test_a_prediction_takes_a_count_and_says_when_more_friends_stop_helping(shoal, monkeypatch):
    monkeypatch.setattr(worth, "MOST_CARDS", 8)
    monkeypatch.setattr("shoal.cli.worth.ASSUMED_WORDS", 50)
    save_model(Path("outline"), "llama", num_hidden_layers=1)
    words = ("worth", "outline", "--card", "roomyx4", "--uplink", "5 Mbps")
    long = json.loads(shoal(*words, "--records", "100000", "--json").out)
    assert (len(long["members"]), long["steps"]) == (4, pytest.approx(100000 / 16, rel=0.06))
    worths = [long["worth"], *long["with_more"].values()]
    assert len(worths) > 1
    assert worths == sorted(worths)
    short = shoal(*words, "--records", "40").out
    assert "\n3 friends   roomy: " in short
    assert re.search("one more friend stops helping at|one more roomy would not help", short)


def replayed_s(plan, device, samples):
    """One pass of a plan that streams its weights, on the bus of `device`."""
    (segment,) = plan.routes[0].segments
    forward = plan.costs.forward_flops
    flops = forward + plan.costs.backward_flops + segment.recompute * forward
    parts = streaming.parts_of(segment.pages, samples, recompute=segment.recompute)
    moves = memory.make(segment.memory).streams(parts).both(1 / (3 + segment.recompute), 1.0)
    end, _ = memory.Bus(streaming.below(device)).carry(moves, 0.0, samples * flops / device.flops)
    return end


@pytest.mark.parametrize("count", [2, 8])
def test_the_worth_of_streaming_cards_is_at_most_the_ratio_of_their_passes(monkeypatch, count):
    monkeypatch.setattr(cluster, "OTHER_BELOW", (4.0, 2e6))
    one_pass = ("batch.size=8", "batch.micro=8", "data.pack=false")
    job = finetuning.chosen_job(choose(*one_pass, f"{FROZEN}=published", "memory.name=window", "run.steps=500"))
    card = Card("streaming", 1.6e-4, 1)
    homes = cards.homes([card], 1e9)
    alone = Arranger(job).whole(job, homes, "float32")
    times = [replayed_s(alone.plan, homes.devices[0], samples) for samples in (8, 8 // count)]
    prediction = worth.predict_worth(alone.job, [card] * count, 1e9, may_quantise=False)
    assert 1.2 < times[0] / times[1] < 0.8 * count
    assert 0.9 * times[0] / times[1] < prediction.worth <= times[0] / times[1]


def test_launches_limit_the_worth_of_fast_cards(shoal):
    prediction = predicted(shoal, "--card", "4090", "--uplink", "1 Gbps", "--set", "batch.micro=4")
    launches_s = 2 * cards.OPERATORS_PER_LAYER * cards.LAUNCH_S
    assert prediction["members"][0]["single_s"] == pytest.approx(launches_s)
    assert prediction["worth"] == 1.0


def test_the_dequantising_kernel_is_priced_only_if_it_can_be_imported(monkeypatch):
    job = finetuning.chosen_job(choose(f"{FROZEN}=nf4"))
    homes = cards.homes([Card("narrow", 1e3, 1, memory_gbps=1.0)], 1e9)

    def step_s(*, importable, elsewhere=False):
        monkeypatch.setattr(kernels, "import_bitsandbytes", lambda: importable)
        return Arranger(job, elsewhere=elsewhere).whole(job, homes, "float32").step_s

    with_kernel = step_s(importable=True)
    assert step_s(importable=False) == pytest.approx(with_kernel * 10.6 / 2.5, rel=1e-3)
    assert step_s(importable=False, elsewhere=True) == with_kernel


def test_both_formats_are_compared_if_a_friend_would_stream_the_hosts(shoal):
    words = ("--card", "roomy", "--card", "slow", "--uplink", "1 Gbps")
    exact = predicted(shoal, *words)
    quantised = exact["in_nf4"]
    assert (exact["frozen"], quantised["frozen"]) == ("published", "nf4")
    assert [each["members"][1]["offloads"] for each in (exact, quantised)] == [True, False]
    assert quantised["together_s"] < 0.6 * exact["alone_s"]
    ran = shoal("worth", "model", "fish.jsonl", *as_flags(SMALL), *words)
    assert f"in nf4      with `--set {FROZEN}=nf4`, the model fits 1 of 1 friend" in ran.out


def test_a_friend_who_cannot_hold_the_model_is_worth_nothing(shoal):
    prediction = predicted(shoal, "--card", "roomy", "--card", "tiny")
    assert (prediction["worth"], prediction["members"][1]["step_s"]) == (1.0, None)


def test_a_model_that_needs_a_pool_gets_the_planners_prediction(shoal):
    whole = ("--set", "memory.name=resident", "--set", f"{FROZEN}=published")
    prediction = predicted(shoal, *whole, "--card", "slow")
    assert (prediction["worth"], prediction["alone_s"]) == (None, None)
    assert prediction["together_s"] > 0
    assert prediction["method"].startswith("a pool of 2 stages")


def test_a_pools_worth_falls_with_its_bits_and_says_when_those_were_not_measured(shoal):
    pool = ("--set", "plan.name=equal-compute", "--card", "roomy", "--uplink", "10 Gbps")
    tables = [f'compress={{name="rotated", bits={bits}}}' for bits in (8, 6, 4)]
    predictions = [predicted(shoal, *pool, "--set", table) for table in tables]
    worths = [each["worth"] for each in predictions]
    assert worths[0] > worths[1] > 1.1 * worths[2]
    assert not any(each["unmeasured"] for each in predictions)
    lowest, highest = predictions[-1]["worth_range"]
    assert lowest < worths[-1] < highest
    ran = shoal("worth", "model", "fish.jsonl", *as_flags(SMALL), *pool, "--set", tables[-1])
    assert f"{lowest:.2f} to {highest:.2f} times as fast" in ran.out
    ran = shoal("worth", "model", "fish.jsonl", *as_flags(SMALL), *pool, "--set", "compress.name=int8")
    assert "extrapolated: the cost in loss was not measured with int8" in ran.out


def test_a_prediction_needs_neither_weights_nor_data(shoal):
    save_model(Path("outline"), "llama", num_hidden_layers=1)
    Path("outline/model.safetensors").unlink()
    before = {*Path().iterdir()}
    ran = shoal("worth", "outline", "--card", "NVIDIA GeForce RTX 4090", "--card", "t4", "--uplink", "5 Mbps")
    assert ran.status == 0, ran.err
    for text in ("RTX 4090", "T4", "assumed", "times as fast as the host alone", "predicted"):
        assert text in ran.out
    assert {*Path().iterdir()} == before


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--card", "voodoo"], "write one of T4, "),
        (["--card", "voodoox8"], "write one of T4, "),
        (["--card", "T4x0"], "counts from 1"),
        (["--card", "T4x60", "--card", "RTX4090 x 5"], "at most 64 cards"),
        (["fish.jsonl", "--card", "T4", "--records", "500"], "DATA sets the number"),
        ([], "no card is named"),
        (["--card", "T4", "--uplink", "20"], "--uplink"),
        (["--card", "T4", "--uplink", "0 Mbps"], "--uplink"),
    ],
)
def test_a_mistake_in_a_prediction_gives_one_line(shoal, words, message):
    ran = shoal("worth", "model", *words)
    assert (ran.status, ran.err.count("\n")) == (2, 1)
    assert message in ran.err
