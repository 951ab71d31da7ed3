"""Which peers use torch.distributed, and how their links are priced."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.job import Job
from shoal.transport.engines import HashStore, nccl_group
from shoal.worlds.fast_links import STAGED, Facts, describe, fast_groups, priced, site_of
from shoal.worlds.process_addresses import lead_engines

TWO_HOSTS = """
defaults.within_host = {{ latency = "5 us", bandwidth = "{within_host}" }}
defaults.within_island = {{ latency = "{latency}", bandwidth = "{bandwidth}" }}
device = [{{ name = "g", count = 4, per_host = 2, kind = "{kind}", speed = "10 TFLOP/s", memory = "24 GiB" }}]
"""
ALL = [("g-0", "g-1", "g-2", "g-3")]
BY_HOST = [("g-0", "g-1"), ("g-2", "g-3")]


def two_hosts(**changed: str) -> Cluster:
    fields = {"within_host": "50 GB/s", "latency": "0.1 ms", "bandwidth": "25 Gbps", "kind": "cuda"}
    return clusters.parse(TWO_HOSTS.format(**fields | changed))


def job_with(**run: Any) -> Job:
    return Job.model_validate({"run": run})


def facts_of(job: Job, cluster: Cluster, *, emulated: bool = False) -> dict[str, Facts]:
    """What the workers publish if each host of `cluster` is a machine with a GPU for each."""
    facts_by_peer = {}
    for device in cluster.devices:
        facts_by_peer[device.name] = Facts(machine=device.host, gpu=device.name, nccl=True)
        if (site := site_of(job, cluster, device.name, emulated=emulated)) is not None:
            facts_by_peer[device.name] = replace(
                facts_by_peer[device.name], site=site.name, backend="nccl", trusted=site.trusted
            )
    return facts_by_peer


@pytest.mark.parametrize(
    ("run", "cluster", "groups"),
    [
        ({}, {}, ALL),
        ({}, {"bandwidth": "1 Gbps"}, BY_HOST),
        ({"fast_links": "always"}, {"latency": "20 ms"}, BY_HOST),
        ({"transport": "iroh"}, {}, BY_HOST),
        ({}, {"within_host": "100 Mbps"}, []),
        ({"fast_links": "never"}, {}, []),
        ({"on_failure": "continue"}, {}, []),
    ],
)
def test_groups_follow_the_stated_links_and_the_job(run: Any, cluster: Any, groups: Any) -> None:
    assert fast_groups(facts_of(job_with(**run), two_hosts(**cluster))) == groups


def test_hosts_of_the_cluster_stay_apart_on_one_machine() -> None:
    for facts in facts_of(Job(), two_hosts(), emulated=True), facts_of(Job(), two_hosts(bandwidth="1 Gbps")):
        assert fast_groups({peer: replace(one, machine="here") for peer, one in facts.items()}) == BY_HOST


def test_one_untrusted_machine_confines_its_site() -> None:
    facts = facts_of(Job(), two_hosts())
    assert fast_groups(facts | {"g-3": replace(facts["g-3"], trusted=False)}) == BY_HOST


def test_workers_that_share_a_gpu_or_lack_nccl_use_the_transport() -> None:
    facts = facts_of(Job(), two_hosts())
    shared = facts | {"g-1": replace(facts["g-1"], gpu="g-0")}
    assert describe(shared, "streams") == "NCCL between g-2, g-3; otherwise TCP through host memory"
    without = {peer: replace(one, backend="") for peer, one in facts.items()}
    assert describe(without, "iroh") == "iroh through host memory"


def test_cpus_use_gloo_only_on_request() -> None:
    sites = [site_of(job_with(fast_links=choice), clusters.local(2), "worker-0") for choice in ("auto", "always")]
    assert [site and site.gloo for site in sites] == [False, True]


def test_the_link_within_a_host_is_priced_by_its_path() -> None:
    def bandwidth(cluster: Cluster) -> float:
        return cluster.link(*cluster.peers[:2]).bandwidth_bytes_per_s

    staged = STAGED.bandwidth_bytes_per_s
    assert bandwidth(priced(Job(), two_hosts())) == 50e9
    assert bandwidth(priced(job_with(fast_links="never"), two_hosts())) == staged
    assert bandwidth(priced(job_with(on_failure="continue"), two_hosts())) == staged
    assert bandwidth(priced(Job(), two_hosts(), shared_gpus=True)) == staged
    assert bandwidth(priced(Job(), two_hosts(kind="xpu"))) == staged
    assert bandwidth(priced(job_with(fast_links="never"), two_hosts(within_host="1 GB/s"))) == 1e9
    local = clusters.local(2)
    gpus = replace(local, devices=tuple(replace(device, kind="cuda") for device in local.devices))
    assert (bandwidth(priced(Job(), local)), bandwidth(priced(Job(), gpus))) == (1e9, 10e9)


def test_within_a_host_nccl_listens_on_loopback_whatever_the_user_has_set() -> None:
    environment = {"NCCL_SOCKET_IFNAME": "eth0"}
    lead_engines("127.0.0.1", environment, insist=True)
    assert environment["NCCL_SOCKET_IFNAME"] == "=lo"


def test_an_nccl_group_connects_at_once_and_does_not_kill_its_process(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    seen = list[str]()
    group = Mock()
    monkeypatch.setenv(name, "1")  # as torchrun does
    nccl = Mock(side_effect=lambda *_: seen.append(os.environ[name]) or group)
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", nccl, raising=False)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 1)
    assert nccl_group(HashStore(), rank=0, size=2, deadline=1.0) is group
    group.eager_connect_single_device.assert_called_once_with(torch.device("cuda", 1))
    assert (seen, os.environ[name]) == (["2"], "1")
