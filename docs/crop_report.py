"""Cut the picture of a pool's failure out of the screenshot of a report: ``python docs/crop_report.py``.

``report-light.png`` shows the page that ``shoal report`` wrote for a simulated pool that loses a member. To replace it,
run ``shoal simulate JOB --open --faults SCRIPT`` with a pipeline planner and a ``crash`` event, take a screenshot of
the run's report in a window 1,000 pixels wide, and adjust `ROWS`.
"""

from pathlib import Path

from PIL import Image

FOLDER = Path(__file__).parent
ROWS = {"title": (0, 90), "loss": (184, 600), "membership": (973, 1140)}
"""Part of the report → its top and bottom in the screenshot, in pixels."""


def main() -> None:
    report = Image.open(FOLDER / "report-light.png").convert("RGB")
    parts = [report.crop((0, top, report.width, bottom)) for top, bottom in ROWS.values()]
    picture = Image.new("RGB", (report.width, sum(part.height for part in parts)))
    top = 0
    for part in parts:
        picture.paste(part, (0, top))
        top += part.height
    picture.quantize(colors=256).save(FOLDER / "pool-failure.png", optimize=True)


if __name__ == "__main__":
    main()
