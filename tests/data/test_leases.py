"""The sample queue of an elastic run, compared with plain sets of positions."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice

from hypothesis import given
from hypothesis import strategies as st

from shoal.core.plan import split
from shoal.data import Drawn, Leases, samples_at, samples_of
from shoal.data.leases import Span


class Many:
    """A dataset of so many samples."""

    def __init__(self, samples: int) -> None:
        self._samples = samples

    def __len__(self) -> int:
        return self._samples

    def batch(self, samples: object) -> tuple[()]:
        return ()


def flat(spans: list[Span] | tuple[Span, ...]) -> list[int]:
    return [place for start, stop in spans for place in range(start, stop)]


def undone(leases: Leases) -> set[int]:
    """Of the places that have been handed out."""
    return set(flat(leases.back))


def queue(leases: Leases, length: int) -> list[int]:
    """What comes next, by the definition."""
    return list(islice((*sorted(undone(leases)), *range(leases.next, leases.next + length)), length))


def test_without_a_change_every_step_has_its_own_samples() -> None:
    train, shares = Many(103), split(8, ["a", "b", "c"])
    drawn = Drawn(leases=Leases(), since=0, shares=((0, shares),))
    for t in range(30):
        ids = [i for peer in shares for i in samples_at(train, 7, drawn.spans(t, peer))]
        assert ids == samples_of(train, 7, t, size=8)


@st.composite
def some_leases(draw: st.DrawFn) -> Leases:
    next_ = draw(st.integers(0, 40))
    back = draw(st.sets(st.integers(0, next_ - 1))) if next_ else set[int]()
    return Leases(next_).returned((place, place + 1) for place in back)


@given(some_leases(), st.integers(0, 30), st.integers(0, 30))
def test_what_went_back_comes_first(leases: Leases, start: int, size: int) -> None:
    assert flat(leases.spans(start, start + size)) == queue(leases, start + size)[start:]
    assert queue(leases.after(start), size) == queue(leases, start + size)[start:]
    assert leases.after(start).seen == leases.seen + start
    assert leases.seen == leases.next - len(undone(leases))


@given(some_leases(), some_leases())
def test_what_either_half_has_done_is_done(one: Leases, other: Leases) -> None:
    both = one | other
    done = (set(range(one.next)) - undone(one)) | (set(range(other.next)) - undone(other))
    assert both.next == max(one.next, other.next)
    assert undone(both) == set(range(both.next)) - done
    assert both == other | one


@given(
    some_leases(),
    st.integers(3, 9),
    st.integers(1, 6),
    st.lists(st.tuples(st.integers(0, 6), st.integers(0, 6)), min_size=3, max_size=3),
    st.integers(1, 6),
)
def test_no_sample_is_lost_and_none_is_done_twice(
    leases: Leases, size: int, steps: int, ranges: list[Span], moved: int
) -> None:
    """Whatever each of three workers has done of the steps since the last change; their shares change in between."""
    since, peers = 5, ["a", "b", "c"]
    later = dict(zip(peers, reversed(split(size, peers).values()), strict=True))
    shares = (since, split(size, peers)), (since + moved, later)
    drawn = Drawn(leases=leases, since=since, shares=shares)
    done = {peer: (since + a, since + b) for peer, (a, b) in zip(peers, ranges, strict=True)}
    upto = since + steps
    left = drawn.closed(upto, done)
    kept = [
        place
        for peer, (first, last) in done.items()
        for t in range(first, min(last, upto))
        for place in flat(drawn.spans(t, peer))
    ]
    taken = [place for t in range(since, upto) for peer in peers for place in flat(drawn.spans(t, peer))]
    assert taken == queue(leases, steps * size)
    assert len(kept) == len(set(kept))
    ahead = queue(left, 100)
    assert not set(ahead) & set(kept)
    assert left.seen == leases.seen + len(kept)
    before = queue(leases, 200)
    assert ahead == sorted(set(before) - set(kept))[:100]


def test_a_lost_worker_gives_back_what_nobody_else_has() -> None:
    drawn = Drawn(leases=Leases(), since=0, shares=((0, {"a": 2, "b": 2}),))
    left = drawn.closed(4, {"a": (0, 4), "b": (0, 2)})
    assert left == Leases(16, ((10, 12), (14, 16)))
    assert Drawn(leases=left, since=4, shares=((4, {"a": 4}),)).spans(4, "a") == [(10, 12), (14, 16)]
    assert Drawn(leases=left, since=4, shares=((4, {"a": 4}),)).spans(5, "a") == [(16, 20)]


@given(st.integers(5, 20), st.integers(0, 9), st.integers(0, 3), st.integers(1, 20))
def test_turns_of_any_size_draw_each_position_of_their_steps_once(
    turn: int, since: int, ahead: int, steps: int
) -> None:
    size = 4
    until = since + steps
    shares = split(turn, ["a", "b", "c"])
    first = since * size + ahead
    drawn = Drawn(leases=Leases(first), since=since, shares=((since, shares),), stride=turn / size, until=until)
    drawn = replace(drawn, ahead=ahead)
    positions = [place for t in range(since, until) for peer in shares for place in flat(drawn.spans(t, peer))]
    assert positions == [*range(first, until * size)]
    assert drawn.closed(until, dict.fromkeys(shares, (since, until))) == Leases(until * size)
    lost = drawn.closed(until, dict.fromkeys("bc", (since, until)))
    assert flat(lost.back) == [place for t in range(since, until) for place in flat(drawn.spans(t, "a"))]
    starts = [position // size for position in range(first, until * size, turn)]
    assert [drawn.turn(t) for t in starts] == [*range(since, since + len(starts))]
    assert [drawn.after_turn(t) for t in starts] == [*starts[1:], until]
    assert [drawn.before_turn(t) for t in [*starts[1:], until]] == starts
