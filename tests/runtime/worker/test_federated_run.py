"""Federated runs of a whole job: members that come, leave and fail, resuming, and what their messages reveal."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from unittest.mock import patch

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from runtime.worker.networks import NET
from runtime.worker.test_elastic_run import RUN, STEPS, crowd, train
from runtime.worker.test_export import loss_of
from runtime.worker.test_initial import SMALL, rounded, trained
from shoal.club import fitting
from shoal.club.member import ledger_of
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.state import Block
from shoal.core.world import Payload, Peer, Tag
from shoal.errors import UserError
from shoal.export.export import FILE, export, newest
from shoal.job import Job
from shoal.mixing.federated import GLOBAL, Federated
from shoal.planners import planning
from shoal.runtime.step.initial import VALUES
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import Rehearsal, rehearse
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Part, Partition
from shoal.simulation.virtual.world import VirtualWorld
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
FLOAT64 = 'run.precision="float64"'


def federated(options: str = "") -> str:
    return f'mixing={{name="federated", period=4, bucket="4 KiB"{options and ", "}{options}}}'


def simulate(
    job: Job, n: int, folder: Path | None = None, *faults: Fault, flops: float = 7e7, **more: object
) -> tuple[Rehearsal, list[Report]]:
    reports = list[Report]()
    cluster = flat(n, latency=1e-3, bandwidth=1e7, flops=flops, memory_bandwidth=2e8)
    late = {fault.peer for fault in faults if isinstance(fault, Arrive)}
    plan = planning.plan(job, crowd(n - len(late)))
    kept = folder and RunFolder(folder).make()
    return rehearse(job, cluster, plan, folder=kept, faults=faults, tell=reports.append, **more), reports  # type: ignore[arg-type]


def notes(reports: list[Report]) -> list[str]:
    return [report.fields["text"] for report in reports if report.kind == "note"]


@dataclass
class Wire:
    """Every message of a run, and the values that only one member should know."""

    sent: list[tuple[Peer, float, Tag, bytes]] = field(default_factory=list)
    local: list[Tensor] = field(default_factory=list)
    public: list[Tensor] = field(default_factory=list)

    def leaks(self) -> set[str]:
        """The kinds of the messages that contain the bytes of a local float64 value, at any offset."""
        local, public = (torch.cat(values).numpy() for values in (self.local, self.public))
        secret = np.setdiff1d(local, public)
        secret = set(secret[secret != secret.astype(np.float32)].view(np.uint64).tolist())  # not such as 1.0
        assert len(secret) > 1000
        return {
            tag.kind
            for _, _, tag, raw in self.sent
            if len(raw) >= 8 and not secret.isdisjoint(np.ndarray(len(raw) - 7, np.uint64, raw, strides=1).tolist())
        }


@pytest.fixture
def wire(monkeypatch: pytest.MonkeyPatch) -> Wire:
    wire = Wire()
    send = VirtualWorld.send
    update = Federated.update
    make_update = Federated.make_update

    async def sending(world: VirtualWorld, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        wire.sent.append((world.me, world.now(), tag, b"".join(t.numpy().tobytes() for t in body.tensors)))
        await send(world, to, tag, body, priority=priority)

    async def updating(self: Federated, block: Block, t: int) -> None:
        wire.public.append(block.mixing_state[GLOBAL].clone())
        wire.local.append(block.g.clone())
        await update(self, block, t)
        for fields in block.state().values():
            kept = (value for name, value in fields.items() if not name.startswith("mixing"))
            wire.local += [value.flatten().double().clone() for value in kept if isinstance(value, Tensor)]

    def making(self: Federated, t: int) -> Tensor:
        wire.local.append(built := make_update(self, t))
        return built.clone()

    monkeypatch.setattr(VirtualWorld, "send", sending)
    monkeypatch.setattr(Federated, "update", updating)
    monkeypatch.setattr(Federated, "make_update", making)
    return wire


@pytest.mark.parametrize("fault", [Crash("p0000", 0.4), Part("p0001", 0.4), Arrive("p0003", 0.4)])
def test_the_members_end_with_one_model(make_job: MakeJob, fault: Fault) -> None:
    job = make_job(*RUN, federated('clients=2, server="adam", proximal=0.1, codec="int8", broadcast_codec="int8"'))
    outcomes, reports = train(job, 3 + isinstance(fault, Arrive), fault, first=3)
    stayed = [outcome for outcome in outcomes.values() if not outcome.stopped]
    assert any(report.kind == "members" for _, report in reports)
    assert len(stayed) >= 2 and {(outcome.step, outcome.digest) for outcome in stayed} == {(STEPS, stayed[0].digest)}
    assert stayed[0].eval_loss is not None and stayed[0].eval_loss < 5.4


@pytest.mark.parametrize(
    ("peer", "after"),
    some(
        [
            ("p0002", "shares"),
            ("p0000", "vector"),
            *(("p0002", phase) for phase in ("offer", "keys", "vector", "reveal")),
            *(("p0000", phase) for phase in ("invitation", "shares", "reveal", "result", "mean")),
        ],
        2,
    ),
)
def test_a_member_that_is_killed_in_the_last_secure_round_costs_no_round(
    make_job: MakeJob, wire: Wire, peer: Peer, after: str
) -> None:
    job = make_job(*RUN, "run.steps=4", "schedule.warmup=0", federated("secure=true"))
    whole = simulate(job, 3, open=True)[0].outcomes["p0001"]
    at = next(at for sender, at, tag, _ in wire.sent if sender == peer and tag.part[-1:] == (after,))
    done, reports = simulate(job, 3, None, Crash(peer, at + 1.5e-3), open=True)
    survivors = [outcome for name, outcome in done.outcomes.items() if name != peer]
    assert len(survivors) == 2 and len({outcome.digest for outcome in survivors}) == 1
    assert not any("skipped" in text for text in notes(reports))
    assert survivors[0].eval_loss == pytest.approx(whole.eval_loss, abs=0.02) and survivors[0].seconds < 10


@pytest.mark.parametrize("secure", [True, False])
def test_no_message_holds_a_local_value(make_job: MakeJob, wire: Wire, tmp_path: Path, secure: bool) -> None:
    """With a joiner, a partition and a failure, and evaluation and checkpoints within rounds. Without secure
    aggregation the updates are found, which shows that the search works."""
    options = federated(f'secure={str(secure).lower()}, personal=["head.*"], server="adam"')
    often = ("run.eval_every=3", "run.checkpoint_every=5", 'run.peer_deadline="0.15 s"', "run.eval_batches=2")
    job = make_job(*RUN[:-1], *NET, FLOAT64, options, *often, "run.steps=40" if secure else "run.steps=4")
    faults = (Arrive("p0003", 0.15), Partition((("p0000", "p0002"),), 0.4, 0.3), Crash("p0001", step=34))
    done, reports = simulate(job, 4, tmp_path, *faults[: 3 * secure], flops=5e6, open=True)
    assert wire.leaks() == (set() if secure else {"round"})
    if not secure:
        return
    assert {done.outcomes[peer].step for peer in ("p0000", "p0002", "p0003")} == {40}
    changes = [report.fields for report in reports if report.kind == "members"]
    assert any(len(change["came"]) == 2 for change in changes) and any(
        change["left"] == ["p0001"] for change in changes
    )
    kinds = {tag.kind for _, _, tag, _ in wire.sent}
    assert "state" in kinds and not kinds & {"mean", "norm", "factors-meet", "replica"}
    transfers = b"".join(raw for _, _, tag, raw in wire.sent if tag.kind == "state")
    assert GLOBAL.encode() in transfers
    assert not any(word in transfers for word in (b"head.", b"optimizer.", b"running_", b"model/"))
    evaluations = [np.frombuffer(raw) for sender, _, tag, raw in wire.sent if (tag.kind, sender) == ("eval", "p0003")]
    assert evaluations and not any(values[2:4].any() for values in evaluations)  # distance and norm


def test_each_member_exports_its_personal_parameters(make_job: MakeJob, tmp_path: Path) -> None:
    job = make_job(*RUN[:-1], *NET, "run.steps=4", federated('personal=["head.*"]'))
    simulate(job, 3, tmp_path)[0].or_raise()
    stored = newest(RunFolder(tmp_path).checkpoints, None)
    with pytest.raises(UserError, match="personal parameters"):
        export(job, stored, tmp_path / "all")
    a, b = (load_file(export(job, stored, tmp_path / peer, peer=peer).path) for peer in ("p0000", "p0002"))
    assert torch.equal(a["stem.weight"], b["stem.weight"]) and not torch.equal(a["head.weight"], b["head.weight"])


def test_a_checkpoint_within_a_round_exports_and_resumes_the_global_model(make_job: MakeJob, tmp_path: Path) -> None:
    often = (
        "run.steps=8",
        "run.eval_every=2",
        "run.checkpoint_every=6",
        "batch.micro=2",
        "run.eval_batches=3",
        FLOAT64,
    )
    job = make_job(*RUN, *often, federated('clients=2, server="adam"'))
    whole, reports = simulate(job, 3, tmp_path / "whole")
    losses = {report.fields["step"]: report.fields["loss"] for report in reports if report.kind == "eval"}
    assert losses[2] > losses[4] == losses[6] > losses[8]
    export(job, newest(RunFolder(tmp_path / "whole").checkpoints, 6), tmp_path / "out")
    assert loss_of(job, tmp_path / "out" / FILE) == pytest.approx(losses[4], abs=1e-12)

    def resumed(n: int) -> tuple[Rehearsal, list[Report]]:
        (RunFolder(tmp_path / "whole").checkpoints / "step-00000008" / "manifest.json").unlink()
        return simulate(
            make_job(*RUN, *often, "run.eval_every=1", federated('clients=2, server="adam"')),
            n,
            tmp_path / "whole",
            resume=True,
        )

    assert resumed(3)[0].outcomes["p0001"].digest == whole.outcomes["p0001"].digest
    first = next(report.fields for report in resumed(2)[1] if report.kind == "eval")
    assert (first["step"], first["loss"]) == (7, pytest.approx(losses[4], abs=1e-12))


@pytest.mark.parametrize("elastic", [False, True])
def test_the_privacy_budget_ends_the_run_and_stays_spent(
    make_job: MakeJob, wire: Wire, tmp_path: Path, elastic: bool
) -> None:
    job = make_job(
        *RUN, "run.steps=20", federated("secure=true, privacy={clip=0.1, noise=2.0, epsilon=3.5}")
    )  # for two rounds
    for resume, end in ((False, 12), (True, 16)):
        done, reports = simulate(job, 2, tmp_path, open=elastic, resume=resume)
        assert {(outcome.step, outcome.stopped) for outcome in done.or_raise().outcomes.values()} == {(end, False)}
        assert "the run ends: 2 of 2 members have spent their privacy budget" in notes(reports)
        assert newest(RunFolder(tmp_path).checkpoints, None).step == end
        budgets = [report.fields for report in reports if report.kind == "privacy"]
        assert budgets[0]["rounds_left"] == (0 if resume else 2) and budgets[-1]["exhausted"]
        assert budgets[-1]["epsilon"] == pytest.approx(2.943, abs=1e-3)
        assert budgets[-1]["member_epsilon"] > 3.5
        assert json.loads(RunFolder(tmp_path).ledger("p0001").read_text())["releases"] == [[2.0, 2]]
        assert sum((sender, *tag.part[-1:]) == ("p0001", "vector") for sender, _, tag, _ in wire.sent) == 2


def test_a_lone_member_skips_its_secure_rounds(make_job: MakeJob) -> None:
    _, reports = simulate(make_job(*RUN, "run.steps=4", "run.eval_every=2", federated("secure=true")), 1)
    assert notes(reports) == ["round 1 is skipped: it needs the updates of at least 2 members"]
    assert len({report.fields["loss"] for report in reports if report.kind == "eval"}) == 1


@pytest.mark.parametrize("members", [2, 3])
def test_two_members_are_told_that_each_can_infer_the_update_of_the_other(make_job: MakeJob, members: int) -> None:
    _, reports = simulate(make_job(*RUN, "run.steps=4", federated("secure=true")), members)
    assert sum("each can infer the other's update" in text for text in notes(reports)) == (2 if members == 2 else 0)


@pytest.mark.parametrize("secure", [True, False])
def test_a_round_may_take_longer_than_the_deadlines_if_its_updates_are_large(make_job: MakeJob, secure: bool) -> None:
    """The links have 5 Mbit/s, and one member is not sampled, so it only waits."""
    options = federated(f'secure={str(secure).lower()}, secure_timeout="10 ms", clients=3')
    job = make_job(*RUN, "run.steps=4", 'run.wait_deadline="20 ms"', options)
    cluster = flat(4, latency=1e-3, bandwidth=5e6 / 8, flops=7e10, memory_bandwidth=2e10)
    outcomes = rehearse(job, cluster, planning.plan(job, crowd(4))).or_raise().outcomes
    fast = simulate(make_job(*RUN, "run.steps=4", federated("clients=3")), 4)[0].outcomes["p0000"]
    assert outcomes["p0000"].seconds > 0.1 and len({outcome.digest for outcome in outcomes.values()}) == 1
    assert outcomes["p0000"].eval_loss == pytest.approx(fast.eval_loss, abs=1e-4)


def test_a_joiner_with_other_rounding_is_not_sent_the_untrained_tensors_of_a_member(
    make_job: MakeJob, wire: Wire
) -> None:
    """A forward pass may have written its data into them, as into a codebook or a moving average."""
    assert len(trained(make_job(*SMALL, federated()), 2, rounded, first=1)) == 2
    kinds = {tag.kind for _, _, tag, _ in wire.sent}
    assert "state" in kinds and VALUES not in kinds


def test_simulated_clients_share_the_corpus_and_the_digest_of_the_plan(make_job: MakeJob) -> None:
    job = make_job(*RUN, "run.steps=4", federated("clients=2"))
    plan = planning.plan(job, crowd(6))
    with (
        patch.object(loading, "_open_corpus", wraps=loading._open_corpus) as loads,
        patch.object(Plan, "to_json", autospec=True, side_effect=Plan.to_json) as serialisations,
    ):
        rehearse(job, crowd(6), plan).or_raise()
        assert (loads.call_count, serialisations.call_count) == (1, 1)
        loading.load_corpus(job)
        assert loads.call_count == 2  # the files may have changed since


def test_a_member_that_returns_under_another_name_or_in_another_folder_keeps_its_spent_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    first = RunFolder(tmp_path / "job-open" / "1")
    second = RunFolder(tmp_path / "elsewhere" / "job-open" / "1")
    ledger_of(first, "oslo-7fq2mxak").write(Counter({1.0: 3}))
    ledger_of(first, "oslo-aaaaaaaa").write(Counter({1.0: 9}))
    assert ledger_of(second, "bern-7fq2mxak").read() == {1.0: 3}
    ledger_of(second, "bern-7fq2mxak").write(Counter({1.0: 5}))
    assert ledger_of(first, "oslo-7fq2mxak").read() == {1.0: 5}
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "new state"))
    assert ledger_of(second, "bern-7fq2mxak").read() == {1.0: 5}


def test_a_joiner_without_the_privacy_extra_gets_an_error_that_names_it(
    make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fitting, "_is_installed", lambda name: name != "dp_accounting")
    fitting.check_extras(make_job(federated("secure=true")))
    with pytest.raises(UserError, match=r"the privacy extra; .*pip install .*dp-accounting"):
        fitting.check_extras(make_job(federated("privacy={clip=1, noise=1, epsilon=1}")))


@pytest.mark.parametrize("seed", some(range(20), 1))
def test_secure_rounds_survive_any_mix_of_faults(make_job: MakeJob, seed: int) -> None:
    random = Random(seed)
    first, second = random.sample(["p0000", "p0001", "p0002", "p0003"], 2)
    faults = [
        Crash(first, random.uniform(0.1, 0.9), silent=random.random() < 0.5),
        Arrive("p0004", random.uniform(0.1, 0.6)),
        random.choice([Part(second, random.uniform(0.1, 0.9)), Partition(((second,),), random.uniform(0.1, 0.4), 0.3)]),
    ]
    options = random.choice(["secure=true", 'secure=true, clients=3, server="adam", broadcast_codec="int8"'])
    outcomes, reports = train(make_job(*RUN, "run.steps=18", federated(options)), 5, *faults, first=4, seed=seed)
    last_members = {peer: report.fields["peers"] for peer, report in reports if report.kind in ("start", "members")}
    together = max(last_members.values(), key=lambda peers: sum(peers == last_members[peer] for peer in outcomes))
    stayed = [outcomes[peer] for peer in together]  # the run may end before a partitioned member is back
    assert len(stayed) >= 3 and {(outcome.step, outcome.digest) for outcome in stayed} == {(18, stayed[0].digest)}
    assert stayed[0].eval_loss is not None and stayed[0].eval_loss < 5.4
    assert max(outcome.seconds for outcome in stayed) < 10  # nobody has waited for a deadline


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_thirty_members_that_come_and_go_lose_no_secure_round(make_job: MakeJob, seed: int) -> None:
    random = Random(seed)
    names = [f"p{number:04}" for number in range(32)]
    gone = random.sample(names[:30], 6)
    faults = [Crash(peer, random.uniform(0.1, 2.0), silent=random.random() < 0.5) for peer in gone[:4]]
    faults += [Part(peer, random.uniform(0.1, 2.0)) for peer in gone[4:]]
    faults += [Arrive(peer, random.uniform(0.1, 1.0)) for peer in names[30:]]
    job = make_job(*RUN, "run.steps=16", "batch.size=32", federated("secure=true"))
    reports = list[Report]()
    cluster = flat(32, latency=0.02, bandwidth=20e6 / 8, flops=7e7, memory_bandwidth=2e8)
    done = rehearse(job, cluster, planning.plan(job, crowd(30)), faults=faults, tell=reports.append, open=True)
    stayed = [done.outcomes[peer] for peer in names if peer not in gone]
    assert {(outcome.step, outcome.digest) for outcome in stayed} == {(16, stayed[0].digest)}
    assert not any("skipped" in text for text in notes(reports))
    assert stayed[0].eval_loss is not None and stayed[0].eval_loss < 5.4 and stayed[0].seconds < 60
