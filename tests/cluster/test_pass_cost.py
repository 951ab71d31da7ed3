"""The cost of a pass: its key in the cluster file, its parts on a device, and their fit to timings."""

from dataclasses import replace

import pytest

from shoal import cluster as clusters
from shoal.cluster.pass_cost import PassCost, Timing
from shoal.errors import UserError

FILE = '[[device]]\nname = "a"\nkind = "cuda"\nspeed = "1 TFLOP/s"\nmemory = "8 GB"\nmemory_bandwidth = "360 GB/s"\n'


def test_a_pass_time_is_read_and_written_and_zero_by_default():
    cluster = clusters.parse(FILE + 'pass_time = "200 ms"')
    assert cluster.device("a").pass_time_s == 0.2
    assert clusters.parse(clusters.dump(cluster)) == cluster
    assert clusters.parse(FILE).device("a").pass_time_s == 0.0
    assert "pass_time" not in clusters.dump(clusters.parse(FILE))


@pytest.mark.parametrize("value", ['"-1 ms"', '"fast"', '"3 GB"'])
def test_a_wrong_pass_time_is_named(value):
    with pytest.raises(UserError, match=r"cluster.toml:7: device\[0\].pass_time"):
        clusters.parse(f"{FILE}pass_time = {value}")


def test_dequantising_adds_to_a_pass_and_launches_overlap_it():
    """An RTX 3060 dequantises 6.9 billion weights in 48 ms with the kernel, and in 203 ms without it."""
    device = clusters.parse(FILE + 'pass_time = "500 ms"').device("a")
    cost = replace(device.pass_cost(1e11, 0.0, 1.0, 6_900_000_000), micro=8)
    assert [cost.seconds(samples) for samples in (0, 1, 8, 16)] == pytest.approx([0, 0.5, 0.896, 1.792], abs=1e-3)
    plain = replace(device, lacks_bitsandbytes=True).pass_cost(1e11, 0.0, 1.5, 6_900_000_000)
    assert (plain.fixed_s, plain.least_s) == pytest.approx((3 * 0.203, 0.75), abs=1e-3)


@pytest.mark.parametrize("parts", [{}, {"fixed_s": 2.0}, {"least_s": 2.5}, {"fixed_s": 1.0, "least_s": 3.5}])
def test_three_timings_give_all_parts(parts):
    true = PassCost(sample_s=1.0, micro=8, **parts)
    fitted = PassCost.fitted([Timing(size, true.seconds(size)) for size in (1, 3, 8)], 8)
    assert [*map(fitted.seconds, range(17))] == pytest.approx([*map(true.seconds, range(17))])


@pytest.mark.parametrize("stalled", [1, 3, 8])
def test_one_stalled_pass_invents_no_fixed_time(stalled):
    fitted = PassCost.fitted([Timing(size, size + 20.0 * (size == stalled)) for size in (1, 3, 8)], 8)
    assert fitted.is_plausible
    assert fitted.fixed_s == 0.0
    assert fitted.least_s <= 3.0
