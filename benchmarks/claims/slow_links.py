"""Time to a target loss against link speed, for the main families of methods on a published model.

    python benchmarks/claims/slow_links.py docs/slow-links.svg    # about fifteen minutes; needs matplotlib

Four simulated machines of 50 GFLOP/s, 20 ms apart, train LoRA on distilgpt2 with 256 tokens per step, one seed and one
learning rate. The target is one machine's held-out loss after `TARGET_STEP` steps. Losses are really computed, and read
from their `trend`. Times are simulated, and exclude evaluations.
"""

from __future__ import annotations

import argparse
import math
from dataclasses import replace
from pathlib import Path
from statistics import linear_regression

from comparisons import published
from rows import Result, Row, run_all

LINKS = (1, 3, 10, 30, 100)
"""In Mbit/s."""
SECONDS = (10, 30, 100, 300)
"""The ticks of the time axis."""
TARGET_STEP = 20
STEPS = 32
LOCAL_STEPS = 80
"""For the methods whose replicas differ."""
LOCAL_BELOW = 10
"""The slowest link at which `adaptive` still sums gradients."""
ALONE = "one machine"
ADAPTIVE = "adaptive, the default of shoal host"
FOUR = published('name="direct-all-reduce"', steps=STEPS, workers=4).having(
    "batch={size=8, micro=2}", "run.eval_every=4", "run.eval_batches=8", "plan.name=data-parallel"
)
PIPELINE = ("plan.name=equal-compute", "batch.micro=1", "run.eval_batches=16", 'compress={name="rotated", bits=8}')


def longer(row: Row) -> Row:
    return replace(row, steps=LOCAL_STEPS).having("run.eval_every=8")


METHODS = {
    ALONE: replace(FOUR, workers=1),
    "all-reduce": FOUR,
    "all-reduce, int4": replace(FOUR, mixing='name="all-reduce", codec="int4"'),
    "gossip, int8": longer(replace(FOUR, mixing='name="gossip", topology="one-peer-exponential", codec="int8"')),
    "local steps, int4": longer(replace(FOUR, mixing='name="local-sgd", period=4, codec="int4"')),
    "pipeline, 8 bits": FOUR.having(*PIPELINE),
    ADAPTIVE: replace(FOUR, mixing="", elastic=True),
}


def at(link: int, name: str) -> Row:
    row = replace(METHODS[name], near=("20 ms", f"{link} Mbps"))
    return longer(row) if name == ADAPTIVE and link < LOCAL_BELOW else row


def learning(name: str, link: int) -> Row:
    """The run that has a method's losses. They depend on the link only if the method adapts to it."""
    if name == ADAPTIVE:
        return at(link, name)
    return METHODS[ALONE if name == "all-reduce" else name]


def trend(result: Result) -> tuple[float, float]:
    """The slope and intercept of the held-out loss over the logarithm of the step.

    Single evaluations are so noisy that the first one below a target can be early by half of the run.
    """
    steps, losses = zip(*(each for each in result.losses if each[0]), strict=True)
    return linear_regression([math.log(step) for step in steps], losses)


def steps_to(target: float, result: Result) -> float:
    """Infinite if the trend does not reach `target` within the run."""
    slope, intercept = trend(result)
    if slope * math.log(result.losses[-1][0]) + intercept > target:
        return math.inf
    return math.exp((target - intercept) / slope)


def seconds_to_target() -> dict[str, list[float]]:
    """Method → its seconds at each of `LINKS`."""
    cases = [(name, link) for name in METHODS for link in LINKS]
    timed = run_all({(name, link): replace(at(link, name), timing=True) for name, link in cases})
    learned = run_all({row: row for row in (learning(*case) for case in cases)})
    slope, intercept = trend(learned[METHODS[ALONE]])
    target = slope * math.log(TARGET_STEP) + intercept
    found: dict[str, list[float]] = {name: [] for name in METHODS}
    for name, link in cases:
        found[name].append(steps_to(target, learned[learning(name, link)]) * timed[name, link].step_s)
    return found


def draw(seconds: dict[str, list[float]], out: Path) -> None:
    from matplotlib import pyplot  # pyright: ignore[reportMissingImports]

    pyplot.rcParams["svg.fonttype"] = "none"
    figure, axes = pyplot.subplots(figsize=(8, 4.5))
    styles = {ALONE: {"color": "0.5", "linestyle": "--"}, ADAPTIVE: {"color": "black", "linewidth": 3, "marker": "o"}}
    for name, own in seconds.items():
        label = name if min(own) < math.inf else f"{name}: not reached"
        axes.loglog(LINKS, own, label=label, **styles.get(name, {"marker": "."}))
    axes.set(xlabel="link speed, Mbit/s", ylabel="simulated seconds to the target loss")
    axes.set_xticks(LINKS, map(str, LINKS))
    axes.set_yticks(SECONDS, map(str, SECONDS))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.tight_layout()
    figure.savefig(out, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("picture", type=Path)
    out = parser.parse_args().picture
    seconds = seconds_to_target()
    print(f"{'Mbit/s':36}" + "".join(f"{link:8}" for link in LINKS))
    for name, own in seconds.items():
        print(f"{name:36}" + "".join(f"{each:8.1f}" for each in own))
    draw(seconds, out)


if __name__ == "__main__":
    main()
