"""The README's picture, which `worth.py --picture` draws: worth against the uplink, and against the size of a group."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

HOME_UPLINK = 20
"""In Mbit/s."""
GROUPS = {"T4": {16: 10.37}, "RTX 4090": {4: 3.34, 8: 4.00}}
"""Card → members → their worth, as `group_worth.py` has printed it for the miniature."""
COLOURS = {"CPU": "C0", "T4": "C1", "RTX 3060": "C2", "RTX 4090": "C3"}


def draw(pairs: Mapping[str, Mapping[float, float]], out: Path) -> None:
    """`pairs`: device → uplink → the worth of two of them."""
    from matplotlib import pyplot  # pyright: ignore[reportMissingImports]

    pyplot.rcParams.update({"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False})
    figure, (left, right) = pyplot.subplots(1, 2, figsize=(9, 3.6), width_ratios=(3, 2))
    _draw_pairs(left, pairs)
    _draw_groups(right)
    figure.suptitle("What friends are worth for an 8B model (simulated times, real losses)", x=0.01, ha="left")
    figure.tight_layout()
    figure.savefig(out, metadata={"Date": None})


def _draw_pairs(axes: Any, pairs: Mapping[str, Mapping[float, float]]) -> None:
    for device, worth in pairs.items():
        axes.semilogx([*worth], [*worth.values()], marker=".", color=COLOURS[device], label=f"two {device}s")
    axes.axhline(1, color="0.5", linestyle="--", label="one machine")
    axes.axvline(HOME_UPLINK, color="0.8", zorder=0)
    axes.annotate(" a home uplink", (HOME_UPLINK, 0.88), color="0.4")
    axes.set(xlabel="uplink, Mbit/s", ylabel="speed-up at equal loss", ylim=(0.8, 2.1))
    ticks = (1, 10, 100, 1000)
    axes.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
    axes.legend(frameon=False, loc="center right")


def _draw_groups(axes: Any) -> None:
    """Only the marked sizes were run, so the lines between them are dotted."""
    sizes = sorted({1, *(members for worth in GROUPS.values() for members in worth)})
    axes.plot(sizes, sizes, color="0.8", label="ideal")
    for card, worth in GROUPS.items():
        axes.plot([1, *worth], [1, *worth.values()], "o:", color=COLOURS[card], label=f"{card}s")
        for members, value in worth.items():
            axes.annotate(f"{value:.1f}", (members, value), (0, -14), textcoords="offset points", ha="center")
    axes.set(xlabel=f"members at {HOME_UPLINK} Mbit/s, in a longer job", xticks=sizes, yticks=sizes, ylim=(0, None))
    axes.legend(frameon=False, loc="upper left")
