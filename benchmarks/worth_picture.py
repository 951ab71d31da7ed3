"""Draws the README's picture from the worths in docs/benchmarks.md. It needs matplotlib.

python benchmarks/worth_picture.py docs/worth.svg
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from pathlib import Path
from typing import Any

HOME_UPLINK = 20
UPLINKS = (0.5, 2, 5, 10, 20, 50, 200)
"""In Mbit/s."""
PAIRS = {
    "CPU": (1.91, 1.92, 1.89, 1.92, 1.93, 1.96, 1.97),
    "T4": (0.99, 1.63, 1.81, 1.87, 1.90, 1.91, 1.92),
    "RTX 3060": (0.99, 1.39, 1.73, 1.79, 1.83, 1.86, 1.87),
    "RTX 4090": (0.96, 0.96, 0.97, 1.17, 1.55, 1.71, 1.80),
}
"""Device → the worth of two of them at each of the `UPLINKS`."""
ADAPTERS = {"T4": {16: 14.1}, "RTX 4090": {4: 3.90, 8: 6.90}}
ALL_WEIGHTS = {"RTX 3060": {16: 10.5, 32: 13.1}, "RTX 4090": {8: 4.00}}
"""Card → members → their worth."""
COLOURS = {"CPU": "C0", "T4": "C1", "RTX 3060": "C2", "RTX 4090": "C3"}


def draw(out: Path) -> None:
    from matplotlib import pyplot  # pyright: ignore[reportMissingImports]

    pyplot.rcParams.update({"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False})
    figure, (left, middle, right) = pyplot.subplots(1, 3, figsize=(10, 3.6), width_ratios=(5, 4, 4))
    _draw_pairs(left)
    _draw_groups(middle, ADAPTERS, "groups: LoRA on 8B")
    _draw_groups(right, ALL_WEIGHTS, "groups: all weights of 560 M")
    figure.suptitle("What friends are worth (simulated times, real losses of small models)", x=0.01, ha="left")
    figure.tight_layout()
    figure.savefig(out, metadata={"Date": None})


def _draw_pairs(axes: Any) -> None:
    for device, worths in PAIRS.items():
        axes.semilogx(UPLINKS, worths, marker=".", color=COLOURS[device], label=f"{device}s")
    axes.axhline(1, color="0.5", linestyle="--")
    axes.axvline(HOME_UPLINK, color="0.8", zorder=0)
    axes.annotate(" a home uplink", (HOME_UPLINK, 0.86), color="0.4")
    axes.set(xlabel="uplink, Mbit/s", ylabel="speed-up at equal loss", ylim=(0.8, 2.1))
    axes.set_title("two machines: LoRA on 8B", loc="left", fontsize="medium")
    ticks = (1, 10, 100)
    axes.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
    axes.legend(frameon=False, loc=(0.64, 0.18), fontsize="small", handlelength=1.2)


def _draw_groups(axes: Any, groups: Mapping[str, Mapping[int, float]], title: str) -> None:
    """Only the marked sizes were run, so the lines between them are dotted."""
    sizes = sorted({1, *(members for worths in groups.values() for members in worths)})
    axes.plot(sizes, sizes, color="0.8", label="ideal")
    for card, worths in groups.items():
        axes.plot([1, *worths], [1, *worths.values()], "o:", color=COLOURS[card], label=f"{card}s")
        for members, worth in worths.items():
            axes.annotate(f"{worth:.1f}", (members, worth), (2, -14), textcoords="offset points", ha="center")
    axes.set(xlabel=f"members at {HOME_UPLINK} Mbit/s", xticks=sizes, yticks=sizes, ylim=(0, None))
    axes.set_title(title, loc="left", fontsize="medium")
    axes.legend(frameon=False, loc="upper left", fontsize="small")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("out", type=Path)
    draw(parser.parse_args().out)
