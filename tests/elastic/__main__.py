"""Play seeded fault schedules of elastic runs in the simulator, and check how they end and how long they take.

    python -m tests.elastic 70000-70299
    python -m tests.elastic 70017 --verbose

The exit status is 1 if one has failed.
"""

from __future__ import annotations

import argparse
import gc
import os
import re
import sys
import time
import traceback
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

os.environ.update(OMP_NUM_THREADS="1", SHOAL_CPU_BFLOAT16="0")  # torch reads them when it is imported
sys.path.append(str(Path(__file__).parents[1]))  # the helpers of all tests

import shortcuts
from elastic import checks
from elastic.drawing import draw
from elastic.playing import Played, play
from elastic.schedules import STEP_S, Schedule

COMMAND = "python -m tests.elastic"
PROGRESS_EVERY = 50
CPU = "seconds of CPU"
SHOWN_EVENTS = (
    *("roles", "synchronisation", "epoch", "standby", "broken-off", "link-stalled", "refused", "renewal"),
    *("returned", "resume"),
)


def seeds_of(word: str) -> range:
    if not (match := re.fullmatch(r"(\d+)(?:-(\d+))?", word)):
        raise argparse.ArgumentTypeError(f"{word} is no seed or range")
    return range(int(match[1]), int(match[2] or match[1]) + 1)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", nargs="+", type=seeds_of, metavar="SEEDS", help="a seed or a range")
    parser.add_argument("--layout", choices=STEP_S, help="skip the other layouts")
    parser.add_argument("--verbose", action="store_true", help="also print what each member reported, and when")
    parser.add_argument("--show", action="store_true", help="print the schedules instead of playing them")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    schedules = [draw(seed) for seeds in arguments.seeds for seed in seeds]
    schedules = [schedule for schedule in schedules if arguments.layout in (None, schedule.layout)]
    if arguments.show:
        say("\n\n".join(map(str, schedules)))
        return 0
    shortcuts.install()
    gc.freeze()
    began = time.process_time()
    counts = {layout: Counter[str]() for layout in STEP_S}
    failed = []
    for played, schedule in enumerate(schedules, 1):
        schedule_began = time.process_time()
        problems, ingredients = judge(schedule, verbose=arguments.verbose)
        counts[schedule.layout][CPU] += time.process_time() - schedule_began
        counts[schedule.layout].update(["schedules", *ingredients])
        gc.collect()
        gc.freeze()  # libraries are imported as they are needed, and each later collection would scan them
        if played % PROGRESS_EVERY == 0:
            say(f"# {played} of {len(schedules)} are played")
        if problems:
            failed.append(schedule.seed)
            say("\n".join([str(schedule), *(f"FAILED {each}" for each in problems)]))
            say(f"# {COMMAND} {schedule.seed} --verbose\n")
    say(table(counts))
    cpu_s = time.process_time() - began
    say(f"{len(schedules) - len(failed)} passed and {len(failed)} failed in {cpu_s:.0f} s of CPU", *failed)
    return 1 if failed else 0


def judge(schedule: Schedule, *, verbose: bool) -> tuple[list[str], set[str]]:
    """The problems of a schedule, and its ingredients."""
    with TemporaryDirectory() as root:
        try:
            played = play(schedule, Path(root))
            if verbose:
                say(timeline(played))
            return checks.problems(played), checks.ingredients(played)
        except Exception:
            return [traceback.format_exc()], set()


def timeline(played: Played) -> str:
    lines = [(event.at, f"** {event.kind} {', '.join(event.members)}") for event in played.schedule.events]
    lines += [
        (e.at, f"{e.peer} event {e.kind} {without_reports(e.fields)}") for e in played.events if e.kind in SHOWN_EVENTS
    ]
    for launch in played.launches:
        for at, report in launch.reports:
            is_frequent = report.kind in ("step", "checkpoint")
            fields = {key: value for key, value in report.fields.items() if key in ("step", "loss") or not is_frequent}
            lines.append((at, f"{launch.member} {report.kind} {fields}"))
        ending = "".join(traceback.format_exception(launch.error)) if launch.error else launch.outcome or "killed"
        lines.append((launch.ended, f"{launch.member} ends: {ending}"))
    return "\n".join(f"{at:8.2f} {text}" for at, text in sorted(lines, key=lambda line: line[0]))


def without_reports(fields: Mapping[str, object]) -> dict[str, object]:
    return {key: value for key, value in fields.items() if key != "reports"}


def table(counts: Mapping[str, Counter[str]]) -> str:
    """How often each ingredient has occurred in each layout."""
    names = sorted(
        {name for count in counts.values() for name in count}, key=lambda name: (name not in ("schedules", CPU), name)
    )
    columns = {**counts, "all": sum(counts.values(), Counter[str]())}
    rows = [("", *columns), *((name, *(round(count[name]) for count in columns.values())) for name in names)]
    return "\n".join(f"{name:<30}" + "".join(f"{cell:>10}" for cell in cells) for name, *cells in rows)


def say(*words: object) -> None:
    print(*words, flush=True)  # noqa: T201


if __name__ == "__main__":
    sys.exit(main())
