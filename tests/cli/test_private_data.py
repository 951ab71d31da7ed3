"""Jobs with private data: what is refused, what a joining machine gets, and datasets that are split into clients."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from club.test_manifest import hand_over
from shoal import job as jobs
from shoal.core import loading, private
from shoal.errors import UserError
from shoal.preparation import finetuning, job_writing, private_data
from shoal.preparation.prepare import Prepared, prepare
from shoal.preparation.resources import Resources
from shoal.runtime.hooks.federation import members_needed, refuse_unfederated_plan
from task_jobs import CASES, FILMS, PREFERENCES, QUESTIONS, write_images, write_job, write_records

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
PEERS = ("a", "b", "c")


def hosted(file: Path, *overrides: str, **how: Any) -> Prepared:
    overrides = ("data.private=true", *overrides)
    return prepare(file, overrides=overrides, names=("host",), runs=file.parent / "runs", world="open", **how)


@pytest.mark.parametrize(
    ("setting", "key", "reason"),
    [
        ("plan.name=even", "plan.name", "activations of private data"),
        ("plan.name=experts", "plan.name", "activations of private data"),
        ("plan.name=auto", "plan.name", "activations of private data"),
        ("mixing.name=all-reduce", "mixing.name", "gradients or local models"),
        ("mixing.name=diloco", "mixing.name", "gradients or local models"),
        ("mixing.name=auto", "mixing.name", "one federated algorithm"),
        ('mixing.group=[{parameters="*", name="all-reduce"}]', "mixing.group", "one federated algorithm"),
        ("run.epochs=2", "run.epochs", "write run.steps"),
        ("data.clients.by=shards", "data.clients", "brings its own data"),
        ("mixing.codec=int8", "mixing.codec", "cannot compress it.* write mixing.secure=false"),
        ("mixing.clients=1", "mixing.clients", "write mixing.secure=false"),
        ("mixing.name=fedfnn", "mixing.secure", "single members' updates.* write mixing.secure=false"),
        ("mixing.name=cg-fedllm", "mixing.secure", "each member's update.* write mixing.secure=false"),
    ],
)
def test_what_would_not_keep_the_data_private_is_refused(tiny_job: Path, setting: str, key: str, reason: str) -> None:
    with pytest.raises(UserError, match=f"{key}: .*{reason}"):
        hosted(tiny_job, setting)


def test_an_own_algorithm_that_combines_single_updates_must_give_up_secure_aggregation(tiny_job: Path) -> None:
    (tiny_job.parent / "medians.py").write_text(
        "from shoal.mixing.federated import Federated, Options\n"
        "class Median(Federated):\n"
        "    def aggregate(self, updates, weights, t): ...\n"
    )
    with pytest.raises(UserError, match=r"mixing.name: .*`aggregate` .* write mixing.secure=false"):
        hosted(tiny_job, "mixing.name=medians:Median")
    assert not hosted(tiny_job, "mixing.name=medians:Median", "mixing.secure=false").job.options["mixing"].secure


@pytest.mark.parametrize(("settings", "secure"), [((), True), (("mixing.secure=false", "mixing.codec=int8"), False)])
def test_a_hosted_run_is_secure_unless_it_says_otherwise_and_resumes_as_it_began(
    tiny_job: Path, settings: tuple[str, ...], secure: bool
) -> None:
    first = hosted(tiny_job, *settings)
    again = hosted(tiny_job, *settings[1:], resume=True)
    assert again.folder == first.folder
    assert [each.job.options["mixing"].secure for each in (first, again)] == [secure] * 2
    assert ("privacy: secure aggregation" in private_data.protection(again.job)) == secure


def test_a_model_that_does_not_fit_is_not_pooled_and_another_plan_is_not_followed(tiny_job: Path) -> None:
    with pytest.raises(UserError, match="splitting the model would send activations of private data"):
        hosted(tiny_job, resources=Resources(memory_bytes=1e3))
    made = hosted(tiny_job)
    assert made.plan.sync[0].mixing == {"name": "federated", "secure": True}
    other = replace(made.plan, sync=(replace(made.plan.sync[0], mixing="all-reduce"),))
    with pytest.raises(UserError, match="would send activations or gradients"):
        refuse_unfederated_plan(made.job, other, pooled=False)


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        ("mixing.secure=false", "mixing.secure: .* was true and is now false"),
        ("mixing.min_clients=2", "mixing.min_clients: .* was 3 and is now 2"),
        ("mixing.personal=[]", r'mixing.personal: .* was \["head.\*"\] and is now \[\]'),
        ("mixing.privacy.epsilon=9.0", "mixing.privacy.epsilon: .* was 8.0 and is now 9.0"),
        ("mixing.privacy.delta=0.1", "mixing.privacy.delta: "),
        ("mixing.name=wireless-edge", 'mixing.name: .* is now "wireless-edge"'),
        ("mixing.privacy.epsilon=4.0", None),
        ("mixing.min_clients=4", None),
        ("run.steps=999", None),
    ],
)
def test_a_returning_member_refuses_less_protection(tiny_job: Path, change: str, refusal: str | None) -> None:
    settings = ["data.private=true", "mixing.secure=true", "mixing.min_clients=3", 'mixing.personal=["head.*"]']
    settings += [f"mixing.privacy.{value}" for value in ("clip=1.0", "noise=2.0", "epsilon=8.0")]
    agreed, current = jobs.load(tiny_job, settings), jobs.load(tiny_job, [*settings, change])
    with pytest.raises(UserError, match=refusal) if refusal else nullcontext():
        private_data.refuse_less_privacy(agreed, current)
    with pytest.raises(UserError, match=r"mixing.privacy: .* is no longer set"):
        private_data.refuse_less_privacy(agreed, jobs.load(tiny_job, settings[:4]))


def test_a_run_waits_for_its_first_members_and_then_for_a_majority_of_them(tiny_job: Path) -> None:
    job = jobs.load(tiny_job, ["data.private=true", "data.min_members=4", "mixing.secure=true", "mixing.period=10"])
    assert [members_needed(job, t, min_members=4, assembled=True) for t in (0, 9, 10)] == [4, 4, 3]
    assert members_needed(job, 10, min_members=4, assembled=False) == 4
    assert members_needed(job, 10, min_members=1, assembled=True) == 2


@pytest.mark.parametrize("name", ["texts", "images", "masked", "t5", "dpo"])
def test_a_member_builds_the_hosts_model_from_its_own_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """The member of a classifier has only one of the classes."""
    (home := tmp_path / "host").mkdir()
    labels = {"texts": ["fine", "dull"], "images": ["upright", "across"]}.get(name)
    keys = {"model__adapt__name": "lora", "model__kernels": "plain"} | ({"data__labels": labels} if labels else {})
    prepared, own = hosted(CASES[name].write(home, **keys)), tmp_path / "own.jsonl"
    host = loading.load(prepared.job)
    if name == "images":
        write_images(own := tmp_path / "own", 2, seed=1)
        shutil.rmtree(own / "upright")
    else:
        write_records(own, {"texts": FILMS[1:4:2], "masked": FILMS, "t5": QUESTIONS, "dpo": PREFERENCES}[name][:2])
    taken = hand_over(prepared, tmp_path, monkeypatch, data=[str(own)])
    received = taken.manifest + taken.held["job"].read_bytes()
    for secret in (host.corpus.digest(), f'"{prepared.job.data.files[0]}",'):
        assert secret.encode() not in received
    assert "tokens" not in taken.held and jobs.load(taken.held["job"]).data.files == ["private"]
    shutil.rmtree(home)
    member = loading.load(taken.job)
    assert 0 < len(member.corpus.train) <= 2
    torch.testing.assert_close(member.model.state_dict(), host.model.state_dict(), atol=0, rtol=0)
    if labels:
        assert [*member.model.config.id2label.values()] == labels
        assert member.corpus.train.batch([0, 1])[-1].tolist() == [1, 1]


def test_unusable_data_is_reported_before_a_member_enters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home := tmp_path / "host").mkdir()
    file = CASES["texts"].write(home, model__kernels="plain")
    with pytest.raises(UserError, match=r'data.labels: .*your data has \["dull", "fine"\]'):
        hosted(file)
    prepared = hosted(file, 'data.labels=["dull", "fine"]')
    write_records(tmp_path / "other.csv", [*FILMS, {"text": "a cod", "label": "fish"}])
    (tmp_path / "torn.jsonl").write_text('{"text": "a", "label": "fine"}\n{"text": \n{"text": "b", "label": "dull"}\n')
    problems = {
        (): "--data: each member of this run trains on its own private data",
        ("absent.csv",): "--data: no file matches",
        ("other.csv",): '--data: other.csv, record 7 has the class "fish"',
        ("torn.jsonl",): "torn.jsonl",
    }
    for names, problem in problems.items():
        with pytest.raises(UserError, match=problem):
            hand_over(prepared, tmp_path, monkeypatch, data=[str(tmp_path / name) for name in names])
    with pytest.raises(UserError, match="--data: this run's data is not private"):
        hand_over(prepare(file, workers=1, runs=home / "runs"), tmp_path, monkeypatch, data=["other.csv"])


def test_finetune_chooses_a_job_that_can_be_hosted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    CASES["texts"].write(tmp_path)
    job = hosted(job_writing.write_job(finetuning.choose("model", ["data.csv"], private=True)).absolute()).job
    assert (job.name, job.data.labels, job.run.epochs) == ("private", ["dull", "fine"], None)
    assert job.run.steps >= 10 * job.mixing.extra["period"]


# ------------------------------------------------------------------------------------------------- simulated clients


def letters(folder: Path, **clients: Any) -> Path:
    """Sixty records. Those of an author repeat that letter."""
    write_records(folder / "r.jsonl", [{"text": a * (3 + n), "author": a} for a in "uvwxyz" for n in range(10)])
    keys = {"data.source": "records", "data.files": ["r.jsonl"], "data.sequence": 32, "data.held_out": 0.3}
    return write_job(folder, keys | {f"data.clients.{key}": value for key, value in clients.items()})


def letters_in(dataset: Any) -> Counter[str]:
    targets = dataset.batch(range(len(dataset)))[1].flatten().tolist()
    return Counter(chr(token) for token in targets if token >= ord("u"))


@pytest.mark.quick
@pytest.mark.parametrize("how", [{"by": "field", "field": "author"}, {"by": "shards"}, {"by": "random"}])
def test_packed_records_are_divided_without_loss_or_overlap(tmp_path: Path, how: dict[str, str]) -> None:
    job = jobs.load(letters(tmp_path, **how))
    whole = loading.load_corpus(job)
    own = [private.own_corpus(job, whole, PEERS, peer) for peer in PEERS]
    train, held_out = ([letters_in(getattr(each, part)) for each in own] for part in ("train", "held_out"))
    assert (sum(train, Counter()), sum(held_out, Counter())) == (letters_in(whole.train), letters_in(whole.held_out))
    if how["by"] == "field":
        assert [len(a + b) for a, b in zip(train, held_out, strict=True)] == [2, 2, 2]
    else:
        assert (max(train[0]) <= min(train[1]) and max(train[1]) <= min(train[2])) == (how["by"] == "shards")


@pytest.mark.quick
@pytest.mark.parametrize(
    ("how", "peers", "problem"),
    [
        ({"by": "label"}, 3, "have no labels"),
        ({"by": "field", "field": "writer"}, 3, "has no such field.*'author'"),
        ({"by": "field", "field": "author"}, 7, "6 different values, too few for 7 clients"),
        ({"by": "shards"}, 50, "too few for 50 clients"),
    ],
)
def test_an_impossible_split_is_refused(tmp_path: Path, how: dict[str, str], peers: int, problem: str) -> None:
    job = jobs.load(letters(tmp_path, **how))
    with pytest.raises(UserError, match=problem):
        private.overview(job, loading.load_corpus(job), [str(n) for n in range(peers)])


def test_simulated_clients_are_skewed_by_label_and_evaluate_their_own_data(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    keys = {"data__held_out": 0.25, "data__clients__by": "label", "run__steps": 4, "mixing__period": 2}
    file = CASES["texts"].write(tmp_path, **keys, run__eval_batches=100, model__kernels="plain")
    words = ["the", "film", "was", "very", "cod", "oak", "a", "fish", "tree", "name"]
    records = [{"text": f"{a} {b} {c}", "label": c} for a in words for b in words for c in ("fine", "dull")]
    write_records(tmp_path / "data.csv", records)

    def skew(alpha: float) -> float:
        job = jobs.load(file, [f"data.clients.alpha={alpha}"])
        clients = private.overview(job, loading.load_corpus(job), [str(n) for n in range(5)])
        assert sum(client.training for client in clients) == 150 and all(client.training for client in clients)
        return sum(client.training * max(client.commonest.values()) for client in clients) / 150

    assert skew(0.01) > 0.9 and skew(1e4) < 0.6
    ran = shoal("simulate", file, "--workers", 3, "--set", "data.clients.alpha=5", "--json")
    assert ran.status == 0, ran.err
    lines = {line["kind"]: line for line in map(json.loads, ran.out.splitlines())}
    members, summary = lines["eval"]["members"], lines["summary"]
    held_out = {client["name"]: client["held_out"] for client in lines["clients"]["clients"]}
    assert {name: each["weight"] for name, each in members.items()} == held_out and len({*held_out.values()}) > 1
    assert summary["held_out_members"] == members
    for key in ("loss", "accuracy"):
        assert summary[f"held_out_{key}"] == pytest.approx(sum(m[key] * m["weight"] for m in members.values()) / 50)
    shown = shoal("simulate", file, "--workers", 3, "--open", "--set", "data.clients.alpha=5").out
    assert "split by label (Dirichlet, alpha = 5) among 3 clients" in shown and "\nmembers " in shown
