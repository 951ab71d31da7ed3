"""Measures devices, links and clock offsets (a *survey*), and writes the result as a cluster file."""

from shoal.analysis.probe.describe import as_text, to_cluster
from shoal.analysis.probe.figures import About, Figure, HostFacts, Settings, Survey, Way
from shoal.analysis.probe.measure import Progress, measure
from shoal.analysis.probe.merge import Change, merge
from shoal.analysis.probe.protocol import survey
from shoal.cluster.islands import find_islands

__all__ = [
    "About",
    "Change",
    "Figure",
    "HostFacts",
    "Progress",
    "Settings",
    "Survey",
    "Way",
    "as_text",
    "find_islands",
    "measure",
    "merge",
    "survey",
    "to_cluster",
]
