"""List each tier's files and tests with the most CPU time, from the JUnit reports of the Makefile's test targets.

python tests/slowest.py build/durations --count 40
"""

from __future__ import annotations

import argparse
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree


def table(report: Path, count: int) -> Iterator[str]:
    """The total of a report, then its `count` slowest files and tests, with their fixtures and all their cases."""
    files = defaultdict[str, list[float]](list)
    tests = defaultdict[str, list[float]](list)
    for case in ElementTree.parse(report).iter("testcase"):
        seconds = sum(float(each.attrib["value"]) for each in case.iterfind(".//property[@name='cpu_s']"))
        file = case.get("file", "")
        function = case.attrib["name"].partition("[")[0].partition("@")[0]  # without parameters and xdist's group
        files[file].append(seconds)
        tests[f"{file}::{function}"].append(seconds)
    durations = [seconds for cases in files.values() for seconds in cases]
    yield f"{report.stem}: {sum(durations):.1f} CPU seconds in {len(durations)} cases"
    for heading, groups in (("file", files), ("test", tests)):
        yield f"\nseconds  cases  {heading}"
        for name, cases in sorted(groups.items(), key=lambda group: -sum(group[1]))[:count]:
            yield f"{sum(cases):7.1f}  {len(cases):5}  {name}"


def main() -> None:
    parser = argparse.ArgumentParser(description="List the slowest files and tests of each tier.")
    parser.add_argument("folder", type=Path, help="where the JUnit reports are")
    parser.add_argument("--count", type=int, default=20, help="how many files and tests to list per tier")
    arguments = parser.parse_args()
    reports = sorted(arguments.folder.glob("*.xml"))
    if not reports:
        sys.exit(f"{arguments.folder} has no durations yet; run make test or make test-system first")
    sys.stdout.write("\n\n".join("\n".join(table(report, arguments.count)) for report in reports) + "\n")


if __name__ == "__main__":
    main()
