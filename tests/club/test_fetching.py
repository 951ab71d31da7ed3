"""A member of a pooled run downloads only its own tensors, from whichever source has them."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from hubs import FIRST, SECOND, Server, serving
from lobbies import Run
from miniatures import miniature
from shoal.club import fetching, hub_mirror, manifest, packing, run_download
from shoal.club.fitting import fitted
from shoal.core import loading
from shoal.core.checks import verdicts
from shoal.data.tokenizer import save_bytes
from shoal.elastic.stages.placement import Placement
from shoal.elastic.stages.stage_weights import could_take_over, parameter_sizes
from shoal.errors import PeerLost, UserError
from shoal.export.export import export, newest
from shoal.hub import hub_requests, pieces
from shoal.hub.pieces import Artifact
from shoal.job import Job, published
from shoal.models.partial import Copy, complete, manifest_in
from shoal.models.trained import digests
from shoal.planners import planning
from shoal.preparation import relocation
from shoal.preparation.prepare import Prepared, prepare
from shoal.preparation.slots import here
from shoal.runtime.loop.weights import Weights, WeightsUnavailable
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs import rehearse
from shoal.tensors import placeholders
from shoal.transport.peering.lobby import Lobby

pytestmark = pytest.mark.system
peft = pytest.importorskip("peft", reason="needs shoal[hf]")
library = pytest.importorskip("huggingface_hub", reason="needs shoal[hf]")

JOB = """
model = { pretrained = "owner/model", adapt = { name = "lora", rank = 2 } }
data = { source = "files", files = ["text.txt"], sequence = 8 }
batch.size = 2
plan.name = "op-fence"
run = { steps = 1, eval_batches = 1 }
"""


@pytest.fixture(scope="module")
def commits(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Four layers of 3.5 MB in bfloat16; the tied embedding is stored under both names. And one with experts."""
    folders = {commit: tmp_path_factory.mktemp("commit") for commit in (FIRST, SECOND)}
    model: Any = miniature("llama", 256, num_hidden_layers=4, hidden_size=256, intermediate_size=2048)
    model.to(torch.bfloat16).save_pretrained(folders[FIRST])
    tensors = load_file(file := folders[FIRST] / "model.safetensors")
    save_file(tensors | {"lm_head.weight": tensors["model.embed_tokens.weight"].clone()}, file, {"format": "pt"})
    experts: Any = miniature("mixtral", 256, intermediate_size=512)
    experts.save_pretrained(folders[SECOND], max_shard_size="1MB")
    for folder in folders.values():
        save_bytes(folder)
    return folders


@pytest.fixture(autouse=True)
def shared_verdicts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every member's empty cache would have the same architecture tried again."""
    folder = verdicts.cache_folder()
    monkeypatch.setattr(verdicts, "cache_folder", lambda: folder)


@dataclass
class Member:
    lobby: Lobby
    job: Job
    weights: Weights
    catalogue: Artifact
    events: list[dict[str, Any]]

    async def fetch(self, *layers: int) -> None:
        await self.weights.fetch(self.names(*layers), lambda done, of: None)

    def parameters(self) -> dict[str, torch.Tensor]:
        return dict(loading.skeleton(self.job).model.named_parameters())

    @cached_property
    def _names(self) -> list[str]:
        return [*self.parameters()]

    def names(self, *layers: int) -> list[str]:
        return [name for name in self._names if any(f".layers.{layer}." in name for layer in layers)]


@dataclass
class Pool:
    """Machines with separate caches."""

    root: Path
    patch: pytest.MonkeyPatch
    hub: Server
    run: Run = field(default_factory=Run)

    def prepare(self, *overrides: str) -> Prepared:
        (self.root / "text.txt").write_text("to be or not to be, that is the question\n" * 40)
        (self.root / "job.toml").write_text(JOB)
        self.use("host")
        return prepare(self.root / "job.toml", overrides=overrides, workers=1, runs=self.root / "runs")

    def use(self, name: str) -> None:
        self.patch.setenv("XDG_CACHE_HOME", str(self.root / name / "cache"))
        self.patch.setattr(library.constants, "HF_HUB_CACHE", str(self.root / name / "hf"))

    def offline(self, value: bool = True) -> None:
        self.patch.setattr(library.constants, "HF_HUB_OFFLINE", value)

    async def host(self, *overrides: str) -> Member:
        prepared = self.prepare(*overrides)
        self.prepared = prepared
        packing.pack(prepared, prepared.folder.root)
        folder = str(published.model_folder(prepared.job))
        job = prepared.job.model_copy(
            update={
                "model": prepared.job.model.model_copy(update={"pretrained": folder}),
                "data": prepared.job.data.model_copy(update={"tokenizer": folder}),
            }
        )
        self.offline()
        return self.seated(await self.run.peer("host"), job, prepared.folder.root)

    async def join(self, name: str, catalogue: Artifact, **how: Any) -> Member:
        self.use(name)
        lobby = await self.run.peer(name)
        folder = self.root / name / "run"
        folder.mkdir(parents=True)
        taken = await run_download.download_run(lobby.downloader, catalogue, "host", home=folder, **how)
        manifest.keep(folder, taken.manifest, taken.held)
        return self.seated(lobby, taken.job, folder)

    def seated(self, lobby: Lobby, job: Job, folder: Path) -> Member:
        (shelf, catalogue) = manifest.shelf(folder)
        events: list[dict[str, Any]] = []
        self.run.shelves[lobby.me]._held |= shelf._held
        weights = manifest.weights(
            folder, lobby.downloader, lambda kind, **fields: events.append({"kind": kind, **fields})
        )
        return Member(lobby, job, weights, catalogue, events)

    def kill(self, member: Member) -> None:
        for other in self.run.lobbies.keys() - {member.lobby.me}:
            self.run.cables.cut(member.lobby.me, other)
        del self.run.lobbies[member.lobby.me]


@pytest.fixture
def pool(commits: dict[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pool]:
    with serving(commits, tmp_path / "unused", monkeypatch) as server:
        yield Pool(tmp_path, monkeypatch, server)


def assert_same_values(member: Member, host: Member, *layers: int) -> None:
    actual = member.parameters()
    expected = host.parameters()
    names = member.names(*layers)
    assert names and all(torch.equal(placeholders.values(actual[n]), placeholders.values(expected[n])) for n in names)


@pytest.mark.parametrize(
    "overrides",
    [(), ("model.adapt.frozen=nf4",), ("run.precision=float64",), ("model.adapt={}",), (f"model.revision={SECOND}",)],
    ids=["lora", "quantised", "float64", "full", "sharded experts"],
)
def test_a_partial_copy_has_its_share_and_the_same_digests(pool: Pool, overrides: tuple[str, ...]) -> None:
    async def test() -> None:
        host = await pool.host(*overrides)
        joiner = await pool.join("joiner", host.catalogue)
        assert joiner.weights.missing_bytes(joiner.names(1)) > 0 == host.weights.missing_bytes(joiner.names(1))
        await joiner.fetch(1)
        assert joiner.weights.missing_bytes([*joiner.names(1), "unknown"]) == 0
        assert_same_values(joiner, host, 1)
        with pytest.raises(UserError, match=r"holds only a part of the model: bytes .* have not been downloaded"):
            assert_same_values(joiner, host, 0)
        actual, expected = (loading.skeleton(each.job) for each in (joiner, host))
        assert loading.checkpoint_digest(joiner.job) == loading.checkpoint_digest(host.job)
        assert loading.describe(actual.model) == loading.describe(expected.model)
        assert actual.frozen == expected.frozen
        await pool.run.close()

    asyncio.run(test())


def test_a_joiner_downloads_little_more_than_its_share_and_can_plan(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        joining = joiner.lobby.downloader.received_bytes
        seen: list[tuple[int, int]] = []
        await joiner.weights.fetch(joiner.names(1, 2), lambda done, of: seen.append((done, of)))
        share = sum(
            2 * p.numel() for n, p in joiner.parameters().items() if n in joiner.names(1, 2) and "lora" not in n
        )
        total = joiner.lobby.downloader.received_bytes
        assert share < total <= 1.1 * share
        assert joiner.events == [{"kind": "fetched", "bytes": total - joining, "hub_bytes": 0, "background": False}]
        assert seen[0] == (0, total - joining) and seen[-1] == (total - joining, total - joining)
        model: Any = loading.skeleton(joiner.job).model
        assert model.get_input_embeddings().weight is model.get_output_embeddings().weight
        assert not [*(pool.root / "joiner").rglob("*.safetensors")]  # nobody reads its holes as zeros
        planned = planning.plan(joiner.job, pool.prepared.cluster)
        assert (planned.model_digest, planned.blocks) == (pool.prepared.plan.model_digest, pool.prepared.plan.blocks)
        await pool.run.close()

    asyncio.run(test())


def test_members_with_parts_replace_the_host(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner, second = [await pool.join(name, host.catalogue) for name in ("joiner", "second")]
        await joiner.fetch(0)
        await second.fetch(1)
        pool.kill(host)
        third = await pool.join("third", second.catalogue)
        with pytest.raises(WeightsUnavailable, match=r"no connected member has 3\.\d+ MB of \S*layers\.3\..*OFFLINE"):
            await third.fetch(0, 1, 3)
        assert third.weights.missing_bytes(third.names(0, 1)) == 0
        assert_same_values(third, host, 0, 1)

        pool.offline(False)
        pool.patch.setenv("HF_TOKEN", "made-up")
        pool.patch.setattr(library.constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", False)
        lacking = third.weights.missing_bytes(third.names(3))
        await third.fetch(0, 1, 3)
        assert pool.hub.range_bytes == lacking == third.events[-1]["hub_bytes"] == third.events[-1]["bytes"]
        assert pool.hub.tokens == {"Bearer made-up"}
        assert_same_values(third, host, 3)
        await pool.run.close()

    asyncio.run(test())


def hold_back(pool: Pool, source: Member, *, after: int, until: asyncio.Event) -> None:
    """`source` sends only `after` pieces before the event."""
    serve = source.lobby.downloader._serve
    requests = count()

    async def serve_later(*request: Any) -> None:
        if next(requests) >= after:
            await until.wait()
        await serve(*request)

    pool.patch.setattr(source.lobby.downloader, "_serve", serve_later)


@pytest.mark.parametrize("range_limit", [None, 3_000_000], ids=["steady", "breaks off"])
def test_the_hub_supplies_what_a_slow_member_has_not_sent(pool: Pool, range_limit: int | None) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        pool.offline(False)
        pool.hub.range_limit = range_limit
        pool.hub.requests = 0
        hold_back(pool, host, after=2, until=asyncio.Event())
        await joiner.fetch(0, 1, 2, 3)
        (fetched,) = joiner.events
        assert 0 < fetched["bytes"] - fetched["hub_bytes"] <= 2 * pieces.PIECE_BYTES
        assert pool.hub.requests == (1 if range_limit is None else 5)
        assert_same_values(joiner, host, 0, 1, 2, 3)
        await pool.run.close()

    asyncio.run(test())


@pytest.mark.parametrize("fault", ["refuses", "stalls"])
def test_members_supply_the_model_if_the_hub_fails(pool: Pool, fault: str) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        pool.offline(False)
        pool.patch.setattr(hub_requests, "ANSWER_S", 600.0)  # the download must not wait for this
        pool.hub.refusals["model.safetensors"] = 100 if fault == "refuses" else 0
        pool.hub.range_limit = pieces.PIECE_BYTES + 1000
        pool.hub.stalls = True
        has_failed = asyncio.Event()
        hold_back(pool, host, after=0, until=has_failed)
        names = joiner.names(0, 1, 2, 3)
        fetch = asyncio.create_task(joiner.weights.fetch(names, lambda done, of: done and has_failed.set()))
        async with asyncio.timeout(60):
            while not (await asyncio.wait([fetch], timeout=0.05))[0]:
                if 0 < pool.hub.refusals["model.safetensors"] < 100:
                    has_failed.set()
        await fetch
        assert joiner.events[0]["hub_bytes"] == (0 if fault == "refuses" else pieces.PIECE_BYTES)
        assert_same_values(joiner, host, 0, 1, 2, 3)
        await pool.run.close()

    asyncio.run(test())


@pytest.mark.parametrize("fault", ["refuses", "stalls"])
def test_the_hub_as_the_only_source_is_asked_again(pool: Pool, fault: str) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        pool.kill(host)
        pool.offline(False)
        pool.patch.setattr(hub_mirror, "RETRY_S", 0.01)
        pool.patch.setattr(hub_requests, "ANSWER_S", 0.3)
        pool.hub.refusals["model.safetensors"] = 2 if fault == "refuses" else 0
        pool.hub.range_limit = 1000 if fault == "stalls" else None
        pool.hub.stalls = True
        pool.hub.requests = 0

        def recover(done: int, of: int) -> None:
            if pool.hub.requests > 1:
                pool.hub.range_limit = None

        await joiner.weights.fetch(joiner.names(2), recover)
        assert pool.hub.requests > 2
        assert_same_values(joiner, host, 2)
        await pool.run.close()

    asyncio.run(test())


def test_a_copy_is_completed_from_a_hub_whose_answers_break_off(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        pool.offline(False)
        pool.hub.range_limit = 3_000_000
        folder = Path(str(joiner.job.model.pretrained))
        complete(folder, Copy(folder, manifest_in(folder)).everything)
        assert_same_values(joiner, host, 0, 1, 2, 3)
        await pool.run.close()

    asyncio.run(test())


def test_no_weights_pass_through_a_public_relay(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host("plan.name=data-parallel")
        pool.patch.setattr(Lobby, "way", lambda lobby, peer: SimpleNamespace(public_relay=True))
        with pytest.raises(
            PeerLost, match=r"host-\w+ is connected only through a public relay.*OFFLINE.*forwarded port"
        ):
            await pool.join("offline", host.catalogue)
        pool.offline(False)
        joiner = await pool.join("joiner", host.catalogue)
        assert_same_values(joiner, host, 0, 1, 2, 3)
        own_weights = pool.run.shelves[host.lobby.me].put(b"w" * pieces.PIECE_BYTES)
        with pytest.raises(PeerLost, match="carries no model weights"):
            await joiner.lobby.downloader.fetch(own_weights, pool.root / "weights", most=1e9, is_weights=True)
        assert all(lobby.heard(host.lobby.me) < pieces.PIECE_BYTES for lobby in pool.run.lobbies.values())
        await pool.run.close()

    asyncio.run(test())


def test_a_member_prefetches_only_the_nearest_layers_that_it_could_hold(pool: Pool) -> None:
    job = pool.prepare("plan.name=even").job
    cluster = here(["first", "second", "spare"])
    plan = planning.plan(job, replace(cluster, devices=cluster.devices[:2]))
    first, second = (segment.device for segment in plan.routes[0].segments)
    sizes = parameter_sizes(job)

    def layers(peer: str, free_bytes: float) -> set[int]:
        used_bytes = plan.planned_bytes(peer) if peer in plan.peers else 0.0
        devices = tuple(replace(device, memory_bytes=used_bytes + free_bytes) for device in cluster.devices)
        names = could_take_over(Placement(plan, replace(cluster, devices=devices)), peer, sizes)
        return {int(name.partition(".layers.")[2][0]) for name in names if ".layers." in name}

    shares = (0.2, 0.5, 1.1)  # of three layers at the first stage, and one at the second
    assert [layers(first, share * plan.planned_bytes(second)) for share in shares] == [set(), set(), {3}]
    assert [layers(second, share * plan.planned_bytes(first)) for share in shares] == [set(), {2}, {0, 1, 2}]
    assert layers("spare", 0.9 * min(map(plan.planned_bytes, plan.peers))) == set()
    assert layers("spare", max(map(plan.planned_bytes, plan.peers))) == {0, 1, 2, 3}


def test_other_bytes_on_the_hub_are_refused(pool: Pool, tmp_path: Path) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        pool.kill(host)
        pool.offline(False)
        (tmp_path / "other").mkdir()
        (tmp_path / "other" / "model.safetensors").write_bytes(bytes(20_000_000))
        pool.hub.commits = {FIRST: tmp_path / "other"}
        lacking = joiner.weights.missing_bytes(joiner.names(2))
        with pytest.raises(WeightsUnavailable, match="on the Hub differs from the run's"):
            await joiner.fetch(2)
        assert joiner.weights.missing_bytes(joiner.names(2)) == lacking
        await pool.run.close()

    asyncio.run(test())


def test_a_cancelled_fetch_resumes_and_a_lost_source_is_replaced(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner, second = [await pool.join(name, host.catalogue) for name in ("joiner", "second")]
        names = joiner.names(0, 1, 2, 3)
        total = joiner.weights.missing_bytes(names)
        task = asyncio.create_task(joiner.weights.fetch(names, lambda done, of: done > of / 4 and task.cancel()))
        await asyncio.wait([task])
        assert task.cancelled() and 0 < (rest := joiner.weights.missing_bytes(names)) < 0.75 * total
        again = manifest.weights(pool.root / "joiner" / "run", joiner.lobby.downloader, lambda kind, **fields: None)
        seen = set[int]()
        await again.fetch(names, lambda done, of: seen.add(of))
        assert seen == {rest}

        def lose(done: int, of: int) -> None:
            if done and host.lobby.me in pool.run.lobbies:
                pool.kill(host)

        await second.weights.fetch(names, lose)
        assert_same_values(second, host, 0, 1, 2, 3)
        await pool.run.close()

    asyncio.run(test())


def test_the_hugging_face_cache_is_used_first(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        shutil.copytree(pool.root / "host" / "hf", pool.root / "joiner" / "hf", symlinks=True)
        labels = []
        joiner = await pool.join("joiner", host.catalogue, progress=lambda done, total, label: labels.append(label))
        assert joiner.weights.missing_bytes(joiner.parameters()) == 0
        assert joiner.lobby.downloader.received_bytes < pieces.PIECE_BYTES
        assert digests(Path(joiner.job.model.pretrained or "")) == digests(Path(host.job.model.pretrained or ""))
        assert "tokenizer/tokenizer.json" not in labels
        assert (Path(joiner.job.data.tokenizer) / "tokenizer.json").is_file()

        shutil.copytree(pool.root / "host" / "hf", pool.root / "second" / "hf", symlinks=True)
        with next((pool.root / "second" / "hf").rglob("model.safetensors")).open("r+b") as damaged:
            damaged.seek(5_000_000)
            damaged.write(b"damaged")
        next((pool.root / "second" / "hf").rglob("tokenizer.json")).write_text("damaged")
        second = await pool.join("second", host.catalogue, progress=lambda done, total, label: labels.append(label))
        assert "tokenizer/tokenizer.json" in labels
        await second.fetch(0, 1, 2, 3)
        assert_same_values(second, host, 0, 1, 2, 3)
        await pool.run.close()

    asyncio.run(test())


def with_free_bytes(patch: pytest.MonkeyPatch, free: float) -> None:
    usage = shutil.disk_usage("/")._replace(free=int(free))
    patch.setattr(shutil, "disk_usage", lambda path: usage)


def test_a_prefetch_yields_to_a_fetch_and_keeps_the_reserve(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        own = joiner.names(0)
        near = joiner.names(2)
        far = joiner.names(3)
        with_free_bytes(pool.patch, pieces.RESERVE_BYTES + joiner.weights.missing_bytes(near) + 1e6)
        joiner.weights.prefetch(joiner.names(1))
        joiner.weights.prefetch([*near, *far])
        await joiner.weights.fetch(own, lambda done, of: None)
        assert [event["background"] for event in joiner.events] == [False]
        assert isinstance(joiner.weights, fetching.Fetcher) and joiner.weights._background is not None
        await joiner.weights._background
        assert joiner.weights.missing_bytes(near) == 0
        assert min(joiner.weights.missing_bytes(far), joiner.weights.missing_bytes(joiner.names(1))) > 2e6
        await pool.run.close()

    asyncio.run(test())


def test_a_partial_copy_exports_its_adapter_and_completes_itself_to_merge(pool: Pool, tmp_path: Path) -> None:
    async def joined() -> Member:
        joiner = await pool.join("joiner", (await pool.host()).catalogue)
        await pool.run.close()
        return joiner

    joiner = asyncio.run(joined())
    prepared = pool.prepared
    pool.use("host")
    rehearse(prepared.job, prepared.cluster, prepared.plan, folder=prepared.folder).or_raise()
    checkpoint = newest(prepared.folder.checkpoints, None)
    export(prepared.job, checkpoint, tmp_path / "expected", layout="huggingface", merge_adapter=True)
    pool.use("joiner")
    export(joiner.job, checkpoint, tmp_path / "adapter", layout="huggingface")
    about = json.loads((tmp_path / "adapter" / "adapter_config.json").read_bytes())
    assert (about["base_model_name_or_path"], about["revision"]) == ("owner/model", FIRST)
    assert (tmp_path / "adapter" / "tokenizer.json").read_bytes() == (
        pool.hub.commits[FIRST] / "tokenizer.json"
    ).read_bytes()
    with pytest.raises(UserError, match=r"lacks 14\.\d MB of the base model's model\.safetensors \(HF_HUB_OFFLINE"):
        export(joiner.job, checkpoint, tmp_path / "merged", layout="huggingface", merge_adapter=True)
    assert not (tmp_path / "merged").exists()
    pool.offline(False)
    export(joiner.job, checkpoint, tmp_path / "merged", layout="huggingface", merge_adapter=True)
    merged, expected = (load_file(tmp_path / name / "model.safetensors") for name in ("merged", "expected"))
    assert merged.keys() == expected.keys() and all(torch.equal(merged[name], expected[name]) for name in merged)


def test_a_member_with_a_partial_copy_can_host_the_run_again(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        await joiner.fetch(2)
        pool.kill(host)
        packing.pack(replace(pool.prepared, job=joiner.job), folder := pool.root / "joiner" / "run")
        second = await pool.join("second", pool.seated(joiner.lobby, joiner.job, folder).catalogue)
        await second.fetch(2)
        assert_same_values(second, host, 2)
        await pool.run.close()

    asyncio.run(test())


@pytest.mark.parametrize("missing", ["transformers", "peft", "tokenizers"])
def test_a_missing_library_is_reported_before_the_download(pool: Pool, missing: str) -> None:
    async def test() -> None:
        host = await pool.host("plan.name=data-parallel")
        pool.patch.setitem(sys.modules, missing, None)
        with pytest.raises(
            UserError, match=rf"not installed here: {missing}; .*pip install .*{missing}.*, then .*shoal join"
        ):
            await pool.join("joiner", host.catalogue)
        assert [path.suffix for path in (pool.root / "joiner" / "cache" / "shoal").iterdir()] == [".job"]
        await pool.run.close()

    asyncio.run(test())


def test_a_small_disk_suffices_for_a_small_run_and_a_full_one_is_named(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host("plan.name=data-parallel")
        with_free_bytes(pool.patch, 20e6)
        message = (
            r"joiner/cache/shoal: the disk has 20 MB free and needs 14\.\d MB .* reserve of 14\.\d MB; .*shoal join"
        )
        with pytest.raises(UserError, match=message):
            await pool.join("joiner", host.catalogue)
        assert not [*(pool.root / "joiner").rglob("*.safetensors*"), *(pool.root / "joiner").rglob("*.tokens")]
        with_free_bytes(pool.patch, 900 * 2**20)
        assert_same_values(await pool.join("second", host.catalogue), host, 0, 1, 2, 3)
        await pool.run.close()

    asyncio.run(test())


def test_too_little_memory_is_reported_before_the_weights_are_downloaded(pool: Pool) -> None:
    (device,) = (cluster := here(["joiner"])).devices
    fit = partial(fitted, cluster=replace(cluster, devices=(replace(device, memory_bytes=5e6),)))

    async def test() -> None:
        host = await pool.host("plan.name=data-parallel", "memory.name=resident")
        with pytest.raises(UserError, match=r"needs [\d.]+ MB more memory than the 5 MB of a worker .*shoal join"):
            await pool.join("joiner", host.catalogue, fit=fit)
        assert sum(lobby.downloader.received_bytes for lobby in pool.run.lobbies.values()) < 1e6
        await pool.run.close()

    asyncio.run(test())


def test_a_member_continues_after_its_cache_is_cleared_and_its_folder_holds_no_weights_of_the_hub(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        await joiner.fetch(1)
        folder = RunFolder(pool.root / "joiner")
        network = pool.root / "joiner" / "run"
        relocation.store(joiner.job, folder, "open", skeleton=manifest.skeleton_in(manifest.stored_in(network)))
        assert sum(path.stat().st_size for path in folder.inputs.rglob("*")) < 2 * pieces.PIECE_BYTES
        joiner.job = relocation.restored(joiner.job, folder)
        names = joiner.names(1)

        shutil.rmtree(pool.root / "joiner" / "cache")
        assert loading.describe(loading.skeleton(joiner.job).model) == loading.describe(
            loading.skeleton(host.job).model
        )
        shutil.rmtree(pool.root / "joiner" / "cache" / "shoal" / Path(joiner.job.model.pretrained or "").name)
        await joiner.weights.fetch(names, lambda done, of: None)
        assert_same_values(joiner, host, 1)
        await pool.run.close()

    asyncio.run(test())


@pytest.mark.parametrize("reader", ["names", "planner"])
def test_a_member_reads_its_model_again_if_the_cache_is_being_cleared_meanwhile(
    pool: Pool, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    """A deletion that is under way has removed only some of the files."""

    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        folder = RunFolder(pool.root / "joiner")
        network = pool.root / "joiner" / "run"
        relocation.store(joiner.job, folder, "open", skeleton=manifest.skeleton_in(manifest.stored_in(network)))
        job = relocation.restored(joiner.job, folder)
        expected = [*parameter_sizes(host.job)]
        doomed = [published.model_folder(job) / "config.json"]
        load_corpus = loading.load_corpus

        def load_corpus_and_delete(job: Job) -> Any:
            corpus = load_corpus(job)
            if doomed:
                doomed.pop().unlink()
            return corpus

        monkeypatch.setattr(loading, "load_corpus", load_corpus_and_delete)
        if reader == "names":
            names = [*parameter_sizes(job)]
        else:
            names = loading.inspect_job(job, lambda loaded: [name for name, _ in loaded.model.named_parameters()])
        assert not doomed
        assert names == expected
        await pool.run.close()

    asyncio.run(test())


def test_a_running_member_still_serves_newcomers_after_its_cache_is_cleared(pool: Pool) -> None:
    async def test() -> None:
        host = await pool.host()
        joiner = await pool.join("joiner", host.catalogue)
        folder = RunFolder(pool.root / "joiner")
        network = folder.root / "run"
        skeleton = manifest.skeleton_in(manifest.stored_in(network))
        relocation.store(joiner.job, folder, "open", skeleton=skeleton)
        listed = manifest_in(Path(joiner.job.model.pretrained or ""))
        assert listed is not None
        file, start, _ = skeleton[0]
        request = (listed.files[file].name, start // pieces.PIECE_BYTES)
        served, _ = manifest.shelf(network)
        piece = served.piece(*request)

        shutil.rmtree(pool.root / "joiner" / "cache")
        assert piece and served.piece(*request) == piece
        await pool.run.close()

    asyncio.run(test())
