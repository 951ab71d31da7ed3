from __future__ import annotations

import itertools
from collections.abc import Sequence
from pathlib import Path

import pytest

from shoal.errors import UserError
from shoal.simulation.lab import Change, load_script

HOSTS = ("oslo", "bern")


def script(folder: Path, text: str) -> Path:
    path = folder / "outage.toml"
    path.write_text(text, encoding="utf-8")
    return path


def test_changes_come_in_the_order_of_their_times(tmp_path: Path) -> None:
    text = """
[[event]]
at = "20 s"
do = "heal"
host = "bern"
[[event]]
at = "500 ms"
do = "set"
from = "oslo"
to = "bern"
bandwidth = "8 Mbps"
latency = "50 ms"
loss = "1 %"
one_way = true
"""
    assert load_script(script(tmp_path, text), HOSTS) == [
        Change(do="set", at=0.5, from_="oslo", to="bern", one_way=True, bandwidth=1e6, latency=0.05, loss=0.01),
        Change(do="heal", at=20.0, host="bern"),
    ]


@pytest.mark.parametrize(
    ("event", "problem"),
    [
        ('do = "cut"\nhost = "brn"', "event[0].host: no such host, got 'brn'; did you mean"),
        ('do = "cut"', "an event needs exactly one target"),
        ('do = "cut"\nfrom = "oslo"', "a link has two ends"),
        ('do = "pause"\nfrom = "oslo"\nto = "bern"', "pause applies to a host"),
        ('do = "set"\nfrom = "oslo"\nto = "bern"', "nothing to set"),
        ('do = "cut"\nhost = "bern"\nloss = "1 %"', "cut takes no link properties"),
        ('do = "explode"\nhost = "bern"', "event[0].do"),
        ('do = "cut"\nhost = "bern"\nlatncy = "1 s"', "latency"),
    ],
)
def test_mistakes_are_pointed_at(tmp_path: Path, event: str, problem: str) -> None:
    with pytest.raises(UserError) as caught:
        load_script(script(tmp_path, f'[[event]]\nat = "1 s"\n{event}\n'), HOSTS)
    assert problem in str(caught.value) and "outage.toml" in str(caught.value)


def test_a_bare_number_is_no_time(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="needs a unit"):
        load_script(script(tmp_path, '[[event]]\nat = 5\ndo = "cut"\nhost = "bern"\n'), HOSTS)


def played(folder: Path, text: str, hosts: Sequence[str] = HOSTS) -> list[tuple[float, str, str | None]]:
    return [(change.at, change.do, change.host) for change in load_script(script(folder, text), hosts)]


def test_what_lasts_ends_by_itself(tmp_path: Path) -> None:
    """At one moment what ends comes before what begins."""
    text = """
[[event]]
at = "5 s"
do = "cut"
host = "bern"
for = "10 s"
[[event]]
at = "15 s"
do = "cut"
host = "bern"
[[event]]
at = "1 s"
do = "set"
from = "oslo"
to = "bern"
corrupt = "1 %"
for = "2 s"
"""
    assert played(tmp_path, text) == [
        (1.0, "set", None),
        (3.0, "restore", None),
        (5.0, "cut", "bern"),
        (15.0, "heal", "bern"),
        (15.0, "cut", "bern"),
    ]
    assert load_script(tmp_path / "outage.toml", HOSTS)[1] == Change(do="restore", at=3.0, from_="oslo", to="bern")


CHURN = """
[[event]]
at = "10 s"
do = "crash"
every = "10 s"
until = "{until} s"
seed = {seed}
[[event]]
at = "15 s"
do = "join"
every = "10 s"
until = "{until} s"
"""


@pytest.mark.parametrize("seed", [0, 1, 2])
def test_churn_is_drawn_from_its_seed(tmp_path: Path, seed: int) -> None:
    """Whoever dies is there, whoever joins is not, and the same seed draws the same."""
    hosts = [f"h{n}" for n in range(8)]
    text = CHURN.format(until=300, seed=seed)
    found = played(tmp_path, text, hosts)
    assert [(at, do) for at, do, _ in found] == sorted(
        [(10.0 * n, "crash") for n in range(1, 31)] + [(10.0 * n + 5, "join") for n in range(1, 30)]
    )
    there = set(hosts)
    for _, do, host in found:
        assert (host in there) == (do == "crash")
        there ^= {str(host)}
    assert len({host for _, do, host in found if do == "crash"}) > 5
    assert found == played(tmp_path, text, hosts)
    assert found != played(tmp_path, CHURN.format(until=300, seed=seed + 7), hosts)


def test_the_last_one_is_left_alone(tmp_path: Path) -> None:
    killed = played(tmp_path, '[[event]]\nat = "1 s"\ndo = "kill"\nevery = "1 s"\nuntil = "9 s"\n', ["a", "b", "c"])
    assert [do for _, do, _ in killed] == ["kill", "kill"]


def test_groups_are_cut_off_from_one_another(tmp_path: Path) -> None:
    text = '[[event]]\nat = "1 s"\ndo = "cut"\ngroups = [["a", "b"], ["c"]]\n'
    (cut,) = load_script(script(tmp_path, text), "abcde")
    whole = [pair for pair in itertools.combinations("abcde", 2) if not cut.crosses(*pair)]
    assert whole == [("a", "b"), ("d", "e")]


@pytest.mark.parametrize(
    ("event", "problem"),
    [
        ('do = "kill"\nevery = "1 s"', "event[0].every: every and until must be given together"),
        ('do = "kill"\nhost = "bern"\nfor = "1 s"', "event[0].for: kill has no duration"),
        ('do = "kill"\nevery = "1 us"\nuntil = "1 d"', "more than 100,000 times"),
        ('do = "join"\nhost = "bern"\n[[event]]\nat = "2 s"\ndo = "join"\nhost = "bern"', "is already a member at 2 s"),
        ('do = "cut"\ngroups = [["oslo", "brn"]]', "got [['oslo', 'brn']]; did you mean 'bern'?"),
        ('do = "pause"\ngroups = [["oslo"]]', "pause applies to a host"),
        ('do = "jump-clock"\nhost = "bern"', "jump-clock needs by"),
        ('do = "cut"\nhost = "bern"\nback = true', "back applies only to jump-clock"),
    ],
)
def test_mistakes_about_times_and_groups_are_pointed_at(tmp_path: Path, event: str, problem: str) -> None:
    with pytest.raises(UserError) as caught:
        load_script(script(tmp_path, f'[[event]]\nat = "1 s"\n{event}\n'), HOSTS)
    assert problem in str(caught.value) and "outage.toml:" in str(caught.value)
