"""Removes host names, user names, addresses and absolute paths from a page that is written to be passed on.

Names that people have chosen for others to see stay: a member's ``--name``, and the devices and islands of a cluster.
"""

from __future__ import annotations

import platform
import re
from collections.abc import Iterator
from typing import Any
from xml.etree.ElementTree import Element

from shoal.analysis.report.page.content import Told
from shoal.hub.local_paths import without_paths
from shoal.roster.credentials import NetworkFolder
from shoal.transport.peering.keys import key_part

SHORTEST_HOST = 4
"""A shorter name would also match ordinary words and units."""
_NAME = re.compile(r"[A-Za-z0-9](?:[\w-]*[A-Za-z0-9])?")
_ADDRESS = re.compile(r"(?<![\w.])(?:\d{1,3}\.){3}\d{1,3}(?!\w|\.\d)|\[[0-9a-f]*(?::[0-9a-f]*){2,7}\]")


class Anonymiser:
    """Rewrites the texts of one run's page."""

    def __init__(self, told: Told) -> None:
        self._project = told.prepared.job.base
        self._aliases = _host_aliases(told) | {peer: f"member-{key_part(peer)}" for peer in _unnamed_members(told)}

    def text(self, text: str) -> str:
        text = _ADDRESS.sub("…", without_paths(text, self._project))
        return _NAME.sub(lambda name: self._aliases.get(name[0], name[0]), text)

    def data(self, value: Any) -> Any:
        """The data of a chart."""
        if isinstance(value, dict):
            return {self.data(key): self.data(each) for key, each in value.items()}
        if isinstance(value, list | tuple):
            return [*map(self.data, value)]
        return self.text(value) if isinstance(value, str) else value

    def rewrite(self, element: Element) -> None:
        """Change `element` in place. Samples of the data and the model's answers stay as they are."""
        element.tail = element.tail and self.text(element.tail)
        if element.tag == "pre" or element.get("class") == "answers":
            return
        element.text = element.text and self.text(element.text)
        element.attrib = {key: self.text(value) for key, value in element.attrib.items()}
        for child in element:
            self.rewrite(child)


def _host_aliases(told: Told) -> dict[str, str]:
    """For this machine, and for the cluster's hosts, which ``shoal probe`` calls by their host names."""
    cluster = told.prepared.cluster
    hosts = dict.fromkeys([*cluster.hosts, platform.node().partition(".")[0]])
    chosen = {*cluster.peers, *cluster.islands, *(member.name for member in told.club)}
    named = [host for host in hosts if host not in chosen and not re.fullmatch(r"host(-\d+)?", host)]
    return {host: f"machine-{number}" for number, host in enumerate(named, 1) if len(host) >= SHORTEST_HOST}


def _unnamed_members(told: Told) -> Iterator[str]:
    """The peers of a hosted run whose names begin with a host name, since their users have given none."""
    network = NetworkFolder(told.prepared.folder.root)
    if not network.root.is_dir():
        return
    named = {peer for member in told.club if member.name for peer in member.workers}
    named |= {*told.prepared.workers} if network.name else set()
    peers = {*told.workers, *told.prepared.workers, *told.prepared.plan.peers, *network.known_members()}
    peers |= {peer for member in told.club for peer in member.workers}
    peers |= {contact.peer for contact in network.contacts()}
    peers |= {peer for each in told.happened if isinstance(peer := each.fields.get("peer"), str)}
    yield from peers - named
