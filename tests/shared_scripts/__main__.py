"""Play seeded fault schedules of shared scripts in the simulator.

    python -m tests.shared_scripts 1000-1099
    python -m tests.shared_scripts 1017 --verbose

The exit status is 1 if one has failed.
"""

from __future__ import annotations

import argparse
import gc
import sys
import time
import traceback
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.append(str(Path(__file__).parents[1]))  # the helpers of all tests

from elastic.__main__ import say, seeds_of, without_reports
from shared_scripts.groups import Group
from shared_scripts.schedules import draw_scripts, ingredients, play, problems

COMMAND = "python -m tests.shared_scripts"
SHOWN_EVENTS = ("synchronisation", "renewal", "standby", "broken-off", "dropped", "refused")


def main() -> int:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", nargs="+", type=seeds_of, metavar="SEEDS", help="a seed or a range")
    parser.add_argument(
        "--verbose", action="store_true", help="also print the members' epochs and their scripts' steps"
    )
    arguments = parser.parse_args()
    seeds = [seed for each in arguments.seeds for seed in each]
    began = time.process_time()
    counts = Counter[str]()
    failed = []
    for seed in seeds:
        gc.collect()
        gc.freeze()  # each later collection would scan the libraries again
        schedule = draw_scripts(seed)
        with TemporaryDirectory() as root:
            try:
                group = play(schedule, Path(root))
                if arguments.verbose:
                    say(timeline(group))
                found = problems(schedule, group)
                counts.update(ingredients(schedule, group))
            except Exception:
                found = [traceback.format_exc()]
        if found:
            failed.append(seed)
            say("\n".join([str(schedule), *(f"FAILED {each}" for each in found), f"# {COMMAND} {seed} --verbose\n"]))
    say(", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    say(f"{len(seeds) - len(failed)} passed and {len(failed)} failed in {time.process_time() - began:.0f} s", *failed)
    return 1 if failed else 0


def timeline(group: Group) -> str:
    lines = [(e.at, f"{e.peer} {e.kind} {without_reports(e.fields)}") for e in group.events if e.kind in SHOWN_EVENTS]
    for launch in group.launches:
        for each in launch.script.taken:
            kind = "trial" if each.order is not None and each.order.is_trial else "step"
            lines.append((each.at, f"{launch.member} takes {kind} {each.step} with {len(each.positions)}"))
        ending = "".join(traceback.format_exception(launch.error)) if launch.error else launch.outcome or "killed"
        lines.append((launch.ended, f"{launch.member} ends: {ending}"))
    return "\n".join(f"{at:8.2f} {text}" for at, text in sorted(lines, key=lambda line: line[0]))


if __name__ == "__main__":
    sys.exit(main())
