"""Small versions of benchmarks/large_groups.py, with headers and control messages charged to the uplinks."""

import re
from dataclasses import replace
from statistics import median

import pytest

from elastic.crowds import ARRIVAL_S, BATCH, HOST, UPLINK_BYTES_PER_S, Crowd, in_pair, job_of, measure, plan_of
from shoal.elastic.links import wanted_links
from shoal.elastic.monitor import HICCUP_S
from shoal.elastic.replicas.bases import SNAPSHOT_CODEC
from shoal.elastic.reports import MemberLinks
from shoal.mixing.pricing.group_links import Sizes
from shoal.simulation.virtual.faults import Freeze, Strain
from shoal.simulation.virtual.wire import PACKET_BYTES, PACKET_OVERHEAD_BYTES

pytestmark = pytest.mark.system

FOUR = Crowd(members=4)
SIXTEEN = Crowd(members=16)
SLOW = pytest.mark.slow


def workers(run):
    return [peer for peer, share in run.choice["shares"].items() if share]


@pytest.mark.parametrize(("members", "training"), [(16, 16), pytest.param(64, 45, marks=SLOW)])
def test_a_member_uploads_little_more_than_twice_what_each_of_two_does(members, training):
    run = measure(Crowd(members=members))
    assert len(workers(run)) >= training
    assert 1.5 < run.most_bytes / in_pair(run).most_bytes <= 2.2


def test_no_uplink_carries_the_control_messages_of_the_others():
    run = measure(SIXTEEN)
    for uploads, kind in ((run.uploads_before, "report"), (run.uploads_before, "link-burst"), (run.uploads, "metric")):
        amounts = [kinds[kind] for kinds in uploads.values()]
        assert 0 < max(amounts) < 1.3 * median(amounts), kind


def test_a_member_measures_as_few_links_in_a_larger_group():
    small, large = (measure(crowd).uploads_before[HOST]["link-burst"] for crowd in (Crowd(members=8), SIXTEEN))
    assert large == small


def test_a_departure_from_a_large_group_needs_no_measurement():
    peers = "abcdef"
    links = {peer: MemberLinks(unmeasured=tuple((peers * 2)[k + 2 : k + 5])) for k, peer in enumerate(peers)}
    machines = {peer: peer for peer in peers}
    assert not any(wanted_links(links, machines, again=False).values())
    wanted = wanted_links(links | {"c": MemberLinks(unmeasured=tuple("defa"))}, machines, again=False)
    assert {peer: others for peer, others in wanted.items() if others} == {"a": ["c"], "c": ["d", "e"]}


def test_doubling_the_group_raises_its_worth():
    worths = [measure(Crowd(members=members)).worth for members in (2, 4, 8, 16)]
    assert worths == sorted(worths)


@pytest.mark.parametrize("members", [4, pytest.param(16, marks=SLOW)])
def test_friends_that_arrive_at_once_all_train(members):
    """Their measurements must not share the host's uplink, and neither may their snapshots."""
    run = measure(Crowd(members=members, arrives=True))
    bandwidths = [event.fields["bandwidth_bytes_per_s"] for event in run.events_of("link")]
    assert min(bandwidths) > 0.8 * UPLINK_BYTES_PER_S
    assert len(workers(run)) == members
    assert run.settled_s - ARRIVAL_S < 50 * members.bit_length()


@SLOW
def test_thirty_members_that_arrive_one_by_one_each_receive_the_model_about_once():
    crowd = Crowd(members=30, arrives=True, arrival_gap_s=10.0, seconds=20.0)
    run = measure(crowd)
    assert run.settled_s < 400
    assert not run.later_epochs
    assert run.records / BATCH / run.seconds >= 3.6  # the job's steps per second
    _, note = run.notes[-1]
    assert all(peer in note for peer in crowd.peers if peer not in workers(run))
    snapshot_bytes = Sizes(plan_of(job_of(crowd)).blocks).total(SNAPSHOT_CODEC)
    sent_bytes = sum(kinds["snapshot"] for kinds in run.uploads_before.values())
    payload_bytes = sent_bytes * PACKET_BYTES / (PACKET_BYTES + PACKET_OVERHEAD_BYTES)
    assert payload_bytes <= 1.2 * snapshot_bytes * (len(workers(run)) - 1)


@pytest.mark.parametrize(("kind", "mbit_per_s"), [("uplink", 0.14), ("downlink", 0.28)])
def test_the_note_for_a_member_that_stands_by_for_its_link_names_that_link(kind, mbit_per_s):
    """Its seven paths together fall to 1 or 2 Mbit/s."""
    crowd = Crowd(members=8, seconds=110.0)
    slow = crowd.peers[3]
    links = {(slow, peer) if kind == "uplink" else (peer, slow) for peer in crowd.peers if peer != slow}
    strain = Strain(links=frozenset(links), at=40.0, seconds=1e6, bandwidth=mbit_per_s * 1e6 / 8)
    run = measure(replace(crowd, faults=(strain,)))
    assert slow not in workers(run)
    _, note = run.notes[-1]
    (named,) = re.findall(rf"{slow}, since the others would wait for {slow}'s {kind} of (\S+) Mbit", note)
    assert float(named) == pytest.approx(mbit_per_s, rel=0.2)


@pytest.mark.parametrize("crowd", [FOUR, pytest.param(SIXTEEN, marks=SLOW)], ids=["four", "sixteen"])
def test_a_member_at_a_tenth_of_the_speed_costs_the_others_under_5_per_cent(crowd):
    assert measure(replace(crowd, members=crowd.members + 1, slow=0.1)).worth > 0.95 * measure(crowd).worth


@pytest.mark.parametrize(
    ("crowd", "every_s"), [(FOUR, 150.0), pytest.param(SIXTEEN, 600.0, marks=SLOW)], ids=["four", "sixteen"]
)
def test_stalls_of_ten_seconds_begin_no_epoch(crowd, every_s):
    """In both groups, some member is stalled for a quarter of the time."""
    run = measure(replace(crowd, stall_every_s=every_s, seconds=every_s))
    assert not run.later_epochs
    assert run.speed_up > 0.85 * measure(crowd).speed_up


def test_a_member_that_has_slept_during_a_pass_soon_times_another():
    """The first makes it seem so slow that it stands by."""
    sleep = Freeze("friend-1", 20.0, 25.0)
    run = measure(replace(FOUR, seconds=130.0, faults=(sleep,)))
    assert any(event.fields["roles"].get(sleep.peer) == "standby" for event in run.later_epochs)
    assert sleep.peer in workers(run)


@SLOW
def test_sixteen_members_keep_their_speed_if_one_is_replaced_every_five_minutes():
    assert measure(replace(SIXTEEN, churn_s=300.0, seconds=600.0)).speed_up > 0.85 * measure(SIXTEEN).speed_up


def test_a_group_keeps_its_speed_while_members_come_and_go():
    """A fifth member stands by. The second to leave, at 250 s, has a power cut."""
    crowd = Crowd(members=5, settings=("batch.adjustable=false",))
    run = measure(replace(crowd, churn_s=200.0, seconds=400.0))
    assert min(event.at for event in run.events_of("broken-off")) == pytest.approx(250 + HICCUP_S, abs=3)
    assert len(run.later_epochs) <= 6
    assert run.speed_up > 0.85 * measure(crowd).speed_up
