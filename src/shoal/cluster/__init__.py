"""The cluster file, ``cluster.toml``: devices, hosts, islands and the links between them. Measuring a cluster belongs
to `shoal.analysis.probe`."""

from shoal.cluster.build import load, parse
from shoal.cluster.cluster import Cluster, Device, Host, Island, Link, Links, Rule, roofline_s
from shoal.cluster.local import local
from shoal.cluster.template import template
from shoal.cluster.write import dump, matrix_text

__all__ = [
    "Cluster",
    "Device",
    "Host",
    "Island",
    "Link",
    "Links",
    "Rule",
    "dump",
    "load",
    "local",
    "matrix_text",
    "parse",
    "roofline_s",
    "template",
]
