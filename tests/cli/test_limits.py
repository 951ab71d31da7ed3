"""Input past a limit is refused with one line that names it, before it costs time or memory."""

import tomllib
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal import cluster
from shoal.cluster.cluster import Links
from shoal.errors import UserError
from shoal.utils import limits, schema, toml
from shoal.utils.files import Source

DEVICE = '[[device]]\nname = "gpu"\nspeed = "1 TFLOP/s"\nmemory = "1 GB"\n'
NETWORK = '[defaults.within_island]\nlatency = "1 ms"\nbandwidth = "1 Gbps"\n'
HOSTS = '[[host]]\nname = "node"\ncount = {}\n'


def refusal(ran):
    assert ran.status == 2 and ran.err.count("\n") == 1 and len(ran.err) < 500, ran.err[:1000]
    return ran.err


@pytest.mark.parametrize(
    ("text", "where"),
    [
        (DEVICE + "count = 100_000_000\n", r":5: device\[0\].count"),
        (DEVICE + "per_host = 100_000_000\n", r":5: device\[0\].per_host"),
        (HOSTS.format(100_000_000) + DEVICE + 'host = "node"\n', r":3: host\[0\].count"),
        (HOSTS.format(10_000) + DEVICE + 'host = "node"\nper_host = 10_000\n', r":9: device\[0\].per_host"),
        (DEVICE + "count = 10_000\n" + DEVICE.replace("gpu", "cpu") + "count = 10_001\n", r":10: device\[1\].count"),
    ],
)
def test_too_many_devices_are_refused_with_line_key_and_limit(text, where):
    with pytest.raises(UserError, match=rf"{where}: .* the limit is 16,384"):
        cluster.parse(text + NETWORK)


@pytest.mark.system
def test_the_largest_cluster_loads():
    assert len(cluster.parse(f"{DEVICE}count = {limits.DEVICES}\n{NETWORK}").devices) == limits.DEVICES


@pytest.mark.parametrize(
    "key", ["batch.size", "data.sequence", "model.adapt.rank", "run.threads", "run.sample", "run.steps"]
)
def test_huge_counts_in_a_job_are_refused(shoal, tmp_path, key):
    (tmp_path / "job.toml").write_text('model.adapt.name = "lora"\n')
    assert f"{key}: must be at most " in refusal(shoal("plan", tmp_path / "job.toml", "--set", f"{key}={10**13}"))


@pytest.mark.parametrize(
    "setting",
    [
        "model.args.layers=1000000000",
        "model.args.width=1000000000",
        'mixing={name="gossip", topology={name="base-k-plus-1", k=1000000000}}',
        'mixing={name="gossip", topology={name="random-matching", degree=1000000000}}',
    ],
)
@pytest.mark.system
def test_huge_options_are_refused(shoal, tiny_job, setting):
    message = refusal(shoal("simulate", tiny_job, "--set", setting))
    assert "limits are" in message or "at most 16,384" in message


@pytest.mark.system
def test_too_many_processes_are_not_started(shoal, tiny_job):
    assert "the limit is 256" in refusal(shoal("train", tiny_job, "--workers", 1000))
    assert shoal("simulate", tiny_job, "--workers", 10**8).status == 2
    assert not list(tiny_job.parent.glob("runs/*"))


@pytest.mark.parametrize(
    "text",
    [
        "a = " + "[" * 5000 + "]" * 5000,
        "a = " + "{b = " * 5000 + "1" + "}" * 5000,
        "optimizer" + ".a" * 100_000 + " = 1",
        "[optimizer" + '."a"' * 3000 + "]",
        "a = " + "{b.b.b.b.b.b.b.b = " * 30 + "1" + "}" * 30,
    ],
    ids=["arrays", "tables", "key", "header", "keys in tables"],
)
@pytest.mark.parametrize("command", ["plan", "show"])
def test_deep_nesting_is_refused_with_the_files_name(shoal, tmp_path, command, text):
    (tmp_path / "deep.toml").write_text(f'name = "deep"\n{text}\n')
    message = refusal(shoal(command, tmp_path / "deep.toml"))
    assert "deep.toml" in message and "nested more than 32 deep" in message


@pytest.mark.parametrize("setting", ["optimizer" + ".a" * 3000 + "=1", "model.args.a=" + "[" * 5000])
def test_deep_nesting_in_a_flag_is_refused(shoal, tmp_path, setting):
    (tmp_path / "job.toml").write_text('name = "job"\n')
    assert "nested more than 32 deep" in refusal(shoal("plan", tmp_path / "job.toml", "--set", setting))


@pytest.mark.parametrize("number", ["9" * 30, "9" * 10_000, "0x" + "f" * 10_000])
def test_numbers_beyond_64_bits_are_refused(number):
    with pytest.raises(UserError, match="more than 64 bits"):
        Source.parse(f"run.seed = {number}", file="job.toml")


def test_a_data_file_in_the_place_of_the_job_is_not_parsed(shoal, tmp_path):
    with (tmp_path / "data.jsonl").open("wb") as file:
        file.truncate(10**10)  # sparse
    assert "larger than 16 MB" in refusal(shoal("plan", tmp_path / "data.jsonl"))


@given(st.text("[]{}.,=#\"'\\\n a", max_size=200))
def test_brackets_and_dots_in_text_and_comments_are_not_nesting(text):
    comment = text.replace("\n", "")
    written = toml.dumps({"a": {text: [text, [1.5] * 40]}}) + f"# {comment}\nb = '''{'[.' * 40}\n'''\n"
    assert tomllib.loads(written)["a"][text][0] == text
    assert toml.too_deep(written, 2) is None
    assert toml.too_deep(written + "c = [[[1]]]", 2) == written.count("\n") + 1


@pytest.mark.parametrize("count", [50, 500])
def test_equal_hosts_share_a_row(shoal, tmp_path, monkeypatch, count):
    (tmp_path / "c.toml").write_text(f"{DEVICE}count = {count}\n{NETWORK}")
    pairs = []
    find = Links.find
    monkeypatch.setattr(Links, "find", lambda links, *pair: pairs.append(pair) or find(links, *pair))
    lines = shoal("show", tmp_path / "c.toml").out.splitlines()
    assert len(lines) == 8 and f"0 and {count - 1} more" in lines[1] and f"({count} hosts)" in lines[-1]
    assert len(pairs) < 10


def test_the_links_of_many_unequal_hosts_are_counted(shoal, tmp_path, monkeypatch):
    hosts = [f'[[host]]\nname = "h{n}"\nup = "{n + 1} Mbps"\n{DEVICE}host = "h{n}"\n' for n in range(70)]
    (tmp_path / "c.toml").write_text("".join(text.replace("gpu", f"g{n}") for n, text in enumerate(hosts)) + NETWORK)
    assert shoal("show", tmp_path / "c.toml").out.endswith("\nand 6 more hosts\n")
    monkeypatch.setattr(limits, "PAIRED_HOSTS", 69)
    assert "at most 69 hosts, and there are 70" in refusal(shoal("show", tmp_path / "c.toml", "--json"))


@pytest.mark.parametrize(("count", "rest"), [(2, []), (1200, ["  and 1,190 more"])])
def test_the_first_problems_of_a_file_get_a_line_each(shoal, tmp_path, monkeypatch, count, rest):
    (tmp_path / "c.toml").write_text(f"{DEVICE}cuont = 1\n" * count)
    described = []
    suggest = schema.suggest
    monkeypatch.setattr(schema, "suggest", lambda *key, **more: described.append(key) or suggest(*key, **more))
    ran = shoal("show", tmp_path / "c.toml")
    head, *lines = ran.err.splitlines()
    assert ran.status == 2 and head.endswith(f"c.toml: {count:,} problems") and lines[10:] == rest
    assert all(f"c.toml:{5 * n + 5}: device[{n}].cuont: unknown key" in line for n, line in enumerate(lines[:10]))
    assert len(described) == len(lines[:10]) == min(count, 10)


@pytest.mark.parametrize(
    ("opening", "repeated", "closing"),
    [
        ('"', "x", '"'),
        ('"', "\\n", '"'),
        ('"""', 'x"x', '"""'),
        ("'''", "x'x", "'''"),
        ("1", "\n#", ""),
        ("1", "\n", ""),
    ],
)
def test_a_long_value_takes_memory_in_proportion(opening, repeated, closing):
    text = f"a = {opening}{repeated * 10_000}{closing}\nb = 2\n"
    tracemalloc.start()
    try:
        source = Source.parse(text, file="job.toml")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert source.line(("b",)) == text.count("\n") and peak < 8 * len(text)
