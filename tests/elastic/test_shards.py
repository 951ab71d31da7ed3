"""Members of a simulated elastic run lease the blocks of a corpus, and send each other its shards."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from elastic import clubs, materials
from elastic.clubs import HOST
from runtime.worker.hosted import Members
from shoal.data.shards import Index, Mixture
from shoal.elastic.shards.supply import INDEPENDENT
from shoal.elastic.stages import placement
from shoal.errors import UserError
from shoal.job import load
from shoal.planners import planning
from shoal.simulation.jobs.simulate import rehearse
from shoal.simulation.virtual.faults import Arrive, Crash
from shoal.simulation.virtual.shard_cache import VirtualShardCache
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

FIRST, SECOND = "friend-1", "friend-2"
INDEX = Index.synthetic(blocks=12, shards=2, windows=40, sequence=32768)
"""60 steps, and blocks of 2.6 MB, which take a second of an uplink."""
BOTH_ARRIVE = (Arrive(FIRST, 1.0), Arrive(SECOND, 1.0))


@pytest.fixture
def mixes_four_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The usual number would be most of a small corpus."""
    monkeypatch.setattr(Index, "group_blocks", property(lambda index: 4))


def corpus_bytes(index: Index) -> int:
    return sum(map(index.shard_bytes, range(len(index.shards))))


@pytest.mark.parametrize("seed", some(range(100, 112), 1))
def test_the_host_uploads_a_pass_about_once_to_eight_members_who_come_and_go(seed: int) -> None:
    index = Index.synthetic(blocks=40, shards=2, windows=80, sequence=8192)
    faults, stops = clubs.comings_and_goings(seed, 8, seconds=600)
    club = clubs.play(index, 8, faults=faults, stops=stops, seed=seed)

    club.check_complete(HOST)
    trained = club.surviving
    assert max(trained) < index.windows
    assert len(trained) > 0.98 * index.windows
    assert club.shard_bytes(HOST) <= 1.5 * corpus_bytes(index) * len(trained) / index.windows


@pytest.mark.parametrize("seed", some(range(100, 112), 1))
def test_a_club_that_changes_keeps_the_shares_of_a_mixture_and_fetches_only_what_it_needs(seed: int) -> None:
    sizes = [(40, 2, 60), (40, 1, 10), (1, 1, 30)]
    parts = [Index.synthetic(blocks=blocks, shards=n, windows=windows, sequence=8192) for blocks, n, windows in sizes]
    index = Mixture.of(parts, ["web", "code", "club"], [8, 1, 1])
    faults, stops = clubs.comings_and_goings(seed, 8, seconds=400)
    club = clubs.play(index, 8, passes=0.5, faults=faults, stops=stops, seed=seed)

    club.check_complete(HOST)
    samples = [index.ids_at(seed, position, position + 1, leased=True)[0] for position in club.surviving]
    counts = Counter(index.locate(sample)[0] for sample in samples)
    assert [counts[source] / len(samples) for source in range(3)] == pytest.approx([0.8, 0.1, 0.1], rel=0.02)
    assert club.shard_bytes(HOST) < corpus_bytes(index)


def test_a_single_friend_takes_little_with_it_and_the_next_becomes_independent() -> None:
    index = Index.synthetic(blocks=40, shards=2, windows=24, sequence=8192)
    faults = [Arrive(FIRST, 1.0), Crash(FIRST, at=120), Arrive(SECOND, 130)]
    club = clubs.play(index, 3, faults=faults)

    club.check_complete(HOST, SECOND)
    assert sorted(club.surviving) == list(range(index.windows))
    assert club.shard_bytes(HOST) < 1.1 * corpus_bytes(index)
    (independent_at,) = club.said(HOST, INDEPENDENT)
    assert max(t for at, t, _ in club.passes[HOST] if at < independent_at) < 0.6 * club.results[HOST].step


def test_friends_finish_without_a_host_who_was_told_that_they_can() -> None:
    club = clubs.play(INDEX, 3, faults=BOTH_ARRIVE, stops={HOST: 130})

    club.check_complete(FIRST, SECOND)
    assert club.results[HOST].step < club.results[FIRST].step - 10
    assert club.said(HOST, "the others need this machine")[0] < club.said(HOST, INDEPENDENT)[0] < 130
    assert not club.said(HOST, "the others lack")
    assert club.surviving.keys() >= {*range(INDEX.windows)}


@pytest.mark.parametrize("returns", [False, True])
def test_friends_use_up_their_blocks_and_then_wait_for_the_host(returns: bool) -> None:
    """The run has two passes, so they could go on by repeating their blocks."""
    index = Index.synthetic(blocks=12, shards=2, windows=16, sequence=1 << 19)
    faults = [Arrive(FIRST, 1.0), *([Arrive(HOST, 300)] if returns else [])]
    club = clubs.play(index, 2, passes=2, faults=faults, stops={HOST: 80})

    assert club.said(HOST, "they will train on what they have, then save a checkpoint and wait")
    (waited_at,) = club.said(FIRST, "waiting for members: none of those present has the remaining")
    assert club.said(FIRST, "of the corpus; absent: host") == [waited_at]
    before = [position for at, _, positions in club.passes[FIRST] if 90 < at < waited_at for position in positions]
    assert before
    assert max(before) < index.windows
    if returns:
        club.check_complete(HOST, FIRST)
        assert sorted(club.surviving)[: index.windows] == list(range(index.windows))
        assert len(club.surviving) == 2 * index.windows
    else:
        assert isinstance(club.results[FIRST], UserError)
        assert "none of those present has" in str(club.results[FIRST])


def test_more_members_than_blocks_all_train() -> None:
    index = Index.synthetic(blocks=2, shards=2, windows=160, sequence=512)
    club = clubs.play(index, 4, faults=[*BOTH_ARRIVE, Arrive("friend-3", 1.0)])

    club.check_complete(*club.results)
    assert len(club.passes) == 4
    assert sorted(club.surviving) == list(range(index.windows))


def test_a_friend_with_a_small_disk_trains_on_more_than_it_holds() -> None:
    disk = VirtualShardCache(INDEX, capacity_bytes=corpus_bytes(INDEX) / 3)
    club = clubs.play(INDEX, 2, faults=BOTH_ARRIVE[:1], caches={FIRST: disk})

    club.check_complete(HOST, FIRST)
    assert sum(len(positions) for _, _, positions in club.passes[FIRST]) > INDEX.windows / 3
    assert len(club.said(FIRST, "the disk is nearly full")) == 1


@pytest.mark.usefixtures("mixes_four_blocks")
@pytest.mark.parametrize(("members", "passes"), [(1, 2), (2, 1)])
def test_a_host_needs_room_only_for_its_next_shards_and_those_that_it_sends(members: int, passes: int) -> None:
    index = Index.synthetic(blocks=32, shards=2, windows=8, sequence=512)
    disk = VirtualShardCache(index, is_origin=True, capacity_bytes=corpus_bytes(index) * 10 / 32)
    club = clubs.play(index, members, passes=passes, faults=BOTH_ARRIVE[: members - 1], caches={HOST: disk})

    club.check_complete(*club.results)
    assert len(club.passes) == members
    assert len(club.surviving) == passes * index.windows
    assert not club.said(HOST, "cannot read the corpus")


def test_a_friend_deletes_used_shards_to_keep_those_that_the_run_still_needs() -> None:
    index = Index.synthetic(blocks=40, shards=2, windows=8, sequence=512)
    disk = VirtualShardCache(index, capacity_bytes=corpus_bytes(index) * 0.7)
    club = clubs.play(index, 2, faults=BOTH_ARRIVE[:1], caches={FIRST: disk})

    club.check_complete(HOST, FIRST)
    assert club.shard_bytes(HOST) > disk.capacity_bytes
    assert not club.said(FIRST, "the disk is nearly full")


class Hub(VirtualShardCache):
    """An origin that makes shards on request, except the first `failures` times."""

    def __init__(self, index: Index, failures: float = 0) -> None:
        super().__init__(index, is_origin=True)
        self._failures = failures
        self._has_failed = False
        self.held = {*index.essential}

    def prepare(self, shards: Sequence[int]) -> None:
        self._has_failed = self._failures > 0
        self._failures -= 1
        self.held.update(() if self._has_failed else shards)

    def failure(self, shard: int) -> str:
        return "the Hub does not answer" if self._has_failed and shard not in self.held else ""


def test_members_read_the_hub_and_one_that_cannot_is_served_by_a_friend() -> None:
    caches = {HOST: Hub(INDEX), FIRST: Hub(INDEX), SECOND: Hub(INDEX, failures=math.inf)}
    club = clubs.play(INDEX, 3, faults=BOTH_ARRIVE, caches=caches)

    club.check_complete(HOST, FIRST, SECOND)
    assert len(club.passes) == 3
    assert {(event.peer, event.fields["source"]) for event in club.events_of("shards")} == {(SECOND, FIRST)}
    assert len(club.said(SECOND, "the Hub does not answer")) == 1
    assert len(caches[HOST].held) < len(INDEX.shards)


def test_a_host_that_cannot_read_the_corpus_for_a_while_waits_and_goes_on() -> None:
    index = Index.synthetic(blocks=3, shards=2, windows=40, sequence=512)
    club = clubs.play(index, 1, caches={HOST: Hub(index, failures=2)})

    club.check_complete(HOST)
    assert club.said(HOST, "waiting for members: none of those present has")
    assert sorted(club.surviving) == list(range(index.windows))


class EditedFiles(Hub):
    def lasting_failure(self, shard: int) -> UserError:
        return UserError("a file has changed")


def test_a_host_whose_files_have_changed_stops_instead_of_waiting() -> None:
    club = clubs.play(INDEX, 2, faults=BOTH_ARRIVE[:1], caches={HOST: EditedFiles(INDEX, failures=math.inf)})

    assert str(club.results[HOST]) == "a file has changed"


class Stalling(VirtualShardCache):
    """Cannot store the second block that it is sent, the first few times."""

    def __init__(self, index: Index) -> None:
        super().__init__(index)
        self._puts = 0

    def put(self, shard: int, content: bytes) -> None:
        self._puts += 1
        if 2 < self._puts <= 9:
            raise OSError(28, "No space left on device")
        super().put(shard, content)


@pytest.mark.usefixtures("mixes_four_blocks")
def test_the_others_go_on_without_a_member_that_lacks_its_next_block_until_it_has_one() -> None:
    index = Index.synthetic(blocks=24, shards=2, windows=24, sequence=512)
    club = clubs.play(index, 2, faults=BOTH_ARRIVE[:1], caches={FIRST: Stalling(index)})

    club.check_complete(HOST, FIRST)
    assert len(club.said(FIRST, "shards cannot be stored: No space left on device")) == 1
    assert club.said(FIRST, "receiving this member's next shards of the corpus")
    (dismissed_at,) = club.said(HOST, "no samples for friend-1 until")
    back_at = min(at for at, _, _ in club.passes[FIRST] if at > dismissed_at)
    assert sum(dismissed_at < at < back_at for at, _, _ in club.passes[HOST]) > 3
    assert not [report for _, _, report in club.reports if report.fields.get("left")]


# ------------------------------------------------------------------------------------------------------- with values

STEPS = 24
SMALL = Index.synthetic(blocks=8, shards=2, windows=STEPS * materials.BATCH // 8, sequence=16)
CLUSTER = flat(3, latency=1e-3, bandwidth=1e6, flops=1e5)
A, B, C = CLUSTER.peers


def members_of(root: Path, *settings: str, caches: dict[str, VirtualShardCache] | None = None) -> Members:
    """A model with a parameter for each position, and shards whose order those positions follow."""
    model = f"model.args={{samples={SMALL.windows}, width=8, layers=2}}"
    job = load(materials.JOB_FILE, [model, f"batch.size={materials.BATCH}", f"run.steps={STEPS}", *settings])
    if job.plan.name == "data-parallel":
        plan = planning.plan(job, replace(CLUSTER, devices=CLUSTER.devices[:1]))
    else:
        plan = placement.planned(job, replace(CLUSTER, devices=CLUSTER.devices[:2]))
    shards = {peer: VirtualShardCache(SMALL, is_origin=peer == A) for peer in CLUSTER.peers} | (caches or {})
    return Members(job, plan, CLUSTER, root, shards=shards)


def test_a_stopped_group_resumes_and_trains_on_every_sample_once(tmp_path: Path) -> None:
    """The run has as many samples as the model has marks, so one that counted twice would leave a mark at zero."""
    members = members_of(tmp_path)
    stopped = members.run((A,), Arrive(B, 0.1), Arrive(C, 0.2), ends={A: 2.0})
    assert 5 < stopped.outcomes[A].step < STEPS - 5
    finished = members.run((A, B))

    assert finished.outcomes[B].step == STEPS
    members.check_exports([A, B])
    assert members.exported(B)[materials.MARKS].all()


def test_the_work_that_a_crash_has_cost_is_made_up_for_within_the_pass(tmp_path: Path) -> None:
    members = members_of(tmp_path, 'mixing={name="adaptive", period=4}')
    session = members.run((A, B, C), Crash(C, step=10))

    assert session.outcomes[A].again > 0
    assert session.outcomes[A].step == STEPS
    members.check_exports([A, B])
    assert members.exported(A)[materials.MARKS].all()


def test_friends_save_and_wait_although_the_end_of_an_epoch_takes_a_step_back(tmp_path: Path) -> None:
    """With late gradients they could otherwise repeat their last step for ever."""
    partial = {peer: VirtualShardCache(SMALL) for peer in (A, B)}
    for cache in partial.values():
        cache.held = {shard for block in SMALL.blocks[:3] for shard in block.shards}
    members = members_of(tmp_path, 'mixing={name="adaptive", codec="none", late=true}', caches=partial)
    session = members.run((A, B), leaves={A: 20.0, B: 21.0})

    assert [fields["step"] for fields in session.fields(B, "members") if A in fields["peers"]] == [8]
    assert "none of those present has the remaining" in session.fields(B, "waiting")[0]["text"]
    assert members.saved(B)[-1] == 3 * SMALL.sizes[0] // materials.BATCH - 1


class Damaged(VirtualShardCache):
    def __init__(self, index: Index) -> None:
        super().__init__(index)
        self.held = {*range(len(index.shards))}

    def read(self, shard: int) -> bytes:
        return super().read(shard ^ 1)


def test_damaged_shards_are_fetched_from_another_member(tmp_path: Path) -> None:
    members = members_of(tmp_path, caches={B: Damaged(SMALL)})
    session = members.run((A, B, C))

    assert session.outcomes[C].step == STEPS
    notes = [fields["text"] for fields in session.fields(C, "note")]
    assert sum(text.startswith(f"{B} has sent damaged shards") for text in notes) == 1
    assert session.outcomes[C].work[C] > 0
    assert members.exported(C)[materials.MARKS].all()


def test_a_pool_gets_the_shards_and_keeps_the_order_of_a_fixed_run(tmp_path: Path) -> None:
    pool = ('plan={name="even", execution="graph"}', "batch.micro=6")
    members = members_of(tmp_path / "sharded", *pool)
    members.run((A, B))
    plain = replace(members, root=tmp_path / "plain", shards={})
    plain.run((A, B))

    members.check_exports([A, B], plain.exported(A))
    assert members.shards[B].held == {*range(len(SMALL.shards))}


def test_a_rehearsal_in_timing_mode_charges_the_shards() -> None:
    job = members_of(Path()).job
    plan = planning.plan(job, CLUSTER)
    large = Index.synthetic(blocks=8, shards=2, windows=SMALL.sizes[0], sequence=1024)
    plain, sharded = (rehearse(job, CLUSTER, plan, timing=True, open=True, index=index) for index in (None, large))

    assert sharded.or_raise().outcomes[A].sent_bytes - plain.outcomes[A].sent_bytes > corpus_bytes(large) / 2
