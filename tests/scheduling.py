"""A pytest plug-in that divides and orders the files for xdist's workers."""

from collections import defaultdict

import pytest

LAST = ("planners", "schedule", "topology", "utils", "devices", "hub", "tensors")
"""Folders of short files. They keep the other cores busy while the last long file ends."""


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Give all tests of a file to one process, or each process would build their fixtures and graphs."""
    for item in items:
        if item.get_closest_marker("xdist_group") is None:
            item.add_marker(pytest.mark.xdist_group(f"{item.path.parent.name} {item.path.stem}"))
    yield
    if hasattr(config, "workerinput"):
        position = positions([item.path for item in items])
        items.sort(key=lambda item: (position[item.path], item.path))


def positions(files):
    """File → when it starts, from 0 to 1. Each folder is spread over the whole run, so that tests which wait for a
    network run beside tests which compute."""
    folders = defaultdict(list)
    for file in dict.fromkeys(files):
        folders[file.parent].append(file)
    spread = {file: index / len(folder) for folder in folders.values() for index, file in enumerate(folder)}
    return spread | {file: 1 for file in files if file.parent.name in LAST}
