"""Assembles the page and writes its file.

The styles, the chart script and uPlot are inlined. A content security policy forbids loading anything and running any
other script; only the page of ``shoal watch`` may ask its own server for updates.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import Element

from shoal.analysis.report.members import MOST_LISTED
from shoal.analysis.report.page import sections
from shoal.analysis.report.page.anonymity import Anonymiser
from shoal.analysis.report.page.charts import accuracy_chart, loss_chart, metric_chart, step_chart
from shoal.analysis.report.page.club import club_section
from shoal.analysis.report.page.content import Told, gather
from shoal.analysis.report.page.element import data, html, note, table, tag
from shoal.analysis.report.page.evaluations import evaluation_section
from shoal.analysis.report.page.events import event_table
from shoal.analysis.report.page.islands import draw_map
from shoal.analysis.report.page.lanes import draw_lanes
from shoal.analysis.report.page.membership import membership_table
from shoal.analysis.report.placement import plan_headline, plan_table, replica_table, replicas_headline
from shoal.analysis.report.planning import codec_lines
from shoal.analysis.report.summary import data_rows
from shoal.analysis.report.tables import cause_table
from shoal.analysis.report.task_metrics import examples_in, label_of
from shoal.core.tasks import described_task
from shoal.evaluation import results
from shoal.export import task_scores
from shoal.runtime.worker import RunFolder
from shoal.utils.files import check_output, write_whole
from shoal.utils.text import Table, nats, plural, printable

Charts = Mapping[str, dict[str, Any] | None]
ZOOM_HELP = "Drag across a chart to zoom, and double-click to see all."


def write_page(folder: RunFolder, out: Path | None = None) -> Path:
    """Write a run's page to `out`, by default ``report.html`` in its folder, and return the path.

    It names no machine, user or absolute path, so that it can be passed on.

    Raises:
        UserError: `folder` is not a run folder, or the file exists and is no report.
    """
    path = out or folder.root / "report.html"
    check_output(path, _is_page)
    write_whole(path, document(gather(folder), anonymous=True).encode("utf-8", "replace"))
    return path


def _is_page(text: str) -> bool:
    return text.startswith("<!doctype html>\n") and " · Shoal</title><style>" in text.partition("</head>")[0]


def document(told: Told, *, anonymous: bool = False) -> str:
    """The page as HTML; see `Anonymiser` for an `anonymous` one."""
    if not anonymous:
        return page(title_of(told), parts(told), charts(told))
    anonymiser = Anonymiser(told)
    return page(title_of(told), parts(told, rewrite=anonymiser.rewrite), anonymiser.data(charts(told)))


def title_of(told: Told) -> str:
    return f"{told.measured.job.get('name', 'run')} · Shoal"


def page(title: str, parts: Mapping[str, str], charts: Charts, *, version: str | None = None) -> str:
    """The page that consists of `parts`.

    Args:
        version: of the content, if the page is to ask its server for updates.
    """
    program = _program(live=version is not None)
    digest = base64.b64encode(hashlib.sha256(program.encode()).digest()).decode()
    policy = f"default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-{digest}'"
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", http_equiv="Content-Security-Policy", content=policy + ("; connect-src 'self'" if version else "")),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("meta", name="color-scheme", content="light dark"),
        tag("title", title),
        tag("style", _own("uplot/uPlot.min.css") + "\n" + _own("page.css")),
    )
    known = html(data("charts", charts)) + (html(data("version", version)) if version else "")
    body = f"<body><main>{''.join(parts.values())}</main>{known}{html(tag('script', program))}</body>"
    return f'<!doctype html>\n<html lang="en">{html(head)}{body}</html>\n'


def charts(told: Told) -> Charts:
    """The data of each chart, by name."""
    own = {each.name: metric_chart(told, each) for each in described_task(told.prepared.job.model.task).metrics}
    return {"loss": loss_chart(told), "accuracy": accuracy_chart(told), "step": step_chart(told), **own}


def parts(
    told: Told, names: Iterable[str] | None = None, *, rewrite: Callable[[Element], None] = lambda part: None
) -> dict[str, str]:
    """Name → HTML of each part in page order, or only of those in `names`. `rewrite` may change each."""
    found = {name: PARTS[name](told) for name in (PARTS if names is None else names)}
    for name, part in found.items():
        if part is not None:
            rewrite(part)
            part.set("data-part", name)
    return {name: "" if part is None else html(part) for name, part in found.items()}


def _part(title: str, *content: Element) -> Element:
    return tag("section", tag("h2", title), *content)


def _chart(name: str) -> Element:
    return tag("div", class_="chart", data_chart=name)


def _plan(told: Told) -> Element | None:
    """Of an elastic run, the plan of its present members."""
    epoch, waiting, plan = told.epochs.current, told.epochs.waiting, told.prepared.plan
    if waiting:
        return _part("Plan", note(f"Waiting for members: {waiting}."))
    if epoch is not None and epoch.number is not None:
        if epoch.placement is None:
            return None
        plan = epoch.placement.plan
    if epoch is not None and epoch.number is None and plan.experts is None:
        texts, rows = [replicas_headline(len(epoch.members))], replica_table(epoch.marker.fields["shares"])
    else:
        texts, rows = [plan_headline(plan), *codec_lines(plan)], plan_table(plan)
    rows = Table(rows.head, [*rows.rows, *((peer, "spare", "0") for peer in (epoch.spares if epoch else ()))])
    title = f"Plan, since step {epoch.steps.start}" if epoch is not None and epoch.steps.start else "Plan"
    notes = [note(f"{text[0].upper()}{text[1:]}.") for text in texts]
    if len(rows.rows) > 2 and len({tuple(row[1:]) for row in rows.rows}) == 1:
        rows = Table(rows.head, [(f"each of {len(rows.rows):,}", *rows.rows[0][1:])])
    return _part(title, *notes, table(rows.first(sections.MOST_ROWS), wrap=True))


def _loss(told: Told) -> Element:
    task = described_task(told.prepared.job.model.task)
    if task.objective:
        return tag("div", *(_part(label_of(each).capitalize(), _chart(each.name)) for each in task.metrics))
    known = told.steps.with_loss or told.reported.training or told.held_out
    if not known:
        return _part("Loss", note("This run has logged no losses."))
    return _part("Loss", _chart("loss"), note(f"{sections.baseline_verdict(told)} {ZOOM_HELP}".lstrip()))


def _course(told: Told) -> Element | None:
    lines = sections.returns(told)
    if resumes := told.history.resumes:
        lines.append(
            f"Resumed {plural(len(resumes), 'time')}, last from step {resumes[-1]:,}. Step times, membership, links and"
            " events are those since then."
        )
    return _part("Course of the run", tag("ul", *(tag("li", line) for line in lines))) if lines else None


def _accuracy(told: Told) -> Element | None:
    if not (told.reported.training_accuracy or told.reported.held_out_accuracy):
        return None
    task = described_task(told.prepared.job.model.task, told.prepared.job.base)
    return _part(task.accuracy_name.capitalize(), _chart("accuracy"))


def _examples(told: Told) -> Element | None:
    """Those of the first and the last evaluation."""
    reports = told.reported.fields["eval"]
    steps = sorted(step for step, fields in reports.items() if "examples" in fields)
    rows = [
        (prompt, f"{step:,}", *result)
        for step in dict.fromkeys([*steps[:1], *steps[-1:]])
        for prompt, result in examples_in(reports[step]).items()
    ]
    answers = table(Table(("prompt", "step", "answer", "score"), sorted(rows, key=lambda row: row[0])))
    return _part("Held-out examples", tag("div", answers, class_="answers")) if rows else None


def _evaluations(told: Told) -> Element | None:
    evaluations = results.stored(told.prepared.folder)
    return _part("Evaluation", *map(evaluation_section, evaluations)) if evaluations else None


def _data(told: Told) -> Element | None:
    rows = data_rows(told.summary.get("data") or told.history.progress.data)
    return _part("Data", table(Table((), rows), wrap=True)) if rows else None


def _club(told: Told) -> Element | None:
    return club_section(told.club) if told.club else None


def _membership(told: Told) -> Element | None:
    if not told.changes:
        return None
    latest = told.changes[-sections.MOST_ROWS :]
    total = len(told.changes)
    which = "these changes" if len(latest) == total else f"these, the latest of {total:,} changes"
    return _part("Membership", note(f"Dotted lines in the charts mark {which}."), table(membership_table(latest)))


def _step(told: Told) -> Element:
    return _part("Step time", *([_chart("step")] if told.steps.timed else []), sections.predicted(told))


def _causes(told: Told) -> Element:
    why = told.why
    if told.going and told.measured.simulated:
        return _part("Where the time went", note("This is known once the simulation has ended."))
    if isinstance(why, str) or why.missing:
        return _part("Where the time went", note(f"Not known: {why if isinstance(why, str) else why.missing}."))
    return _part("Where the time went", table(cause_table(why.causes).first(sections.MOST_ROWS)))


def _lanes(told: Told) -> Element | None:
    return None if isinstance(told.why, str) else _part("What each worker did", draw_lanes(told.why, told.steps))


def _links(told: Told) -> Element | None:
    drawn = draw_map(told.prepared.cluster, told.measured.peers, told.flows)
    title = f"{'Links' if drawn is None else 'Islands and links'}{', newest steps' * told.recent}"
    if drawn is None:
        return _part(title, sections.links(told, folded=False)) if told.flows or told.unplaced_bytes else None
    return _part(title, drawn, sections.links(told, folded=True))


def _workers(told: Told) -> Element:
    since = f", since step {told.epochs.first_step}" if told.epochs.first_step else ""
    workers = table(sections.workers(told, slowest_first=len(told.workers) > MOST_LISTED).first(sections.MOST_ROWS))
    return _part(f"Workers{', newest steps' if told.recent else since}", workers)


def _happened(told: Told) -> Element | None:
    return _part("Other events", table(event_table(told.happened).first(sections.MOST_ROWS))) if told.happened else None


def _sample(told: Told) -> Element | None:
    progress = told.history.progress
    if sample := told.summary.get("sample"):
        return _part("A sample", tag("pre", str(sample)))
    return (
        _part(f"A sample, at step {progress.sample_step:,}", tag("pre", progress.sample)) if progress.sample else None
    )


def _scores(told: Told) -> Element | None:
    stored = task_scores.stored(told.prepared.folder)
    parts = [part for each in stored for part in (note(f"At step {each.step or 0:,}."), table(each.table()))]
    return _part("Scores of lm-evaluation-harness", *parts) if parts else None


def _sources(told: Told) -> Element | None:
    losses = told.history.progress.held_out_sources
    rows = [[printable(name), nats(loss)] for name, loss in losses.items()]
    return _part("Held-out loss of each source", table(Table(["source", "loss"], rows))) if rows else None


def _notes(told: Told) -> Element | None:
    """Logs that are still being written have no gaps yet, and a simulation writes its logs at the end."""
    notes = () if told.going else told.measured.notes
    return _part("Gaps in the logs", tag("ul", *(tag("li", text) for text in notes))) if notes else None


def _settings(told: Told) -> Element:
    job, cluster = told.measured.job, told.measured.cluster
    return _part("Settings", sections.settings("job", job), sections.settings("cluster", cluster))


PARTS: Mapping[str, Callable[[Told], Element | None]] = {
    "head": sections.head,
    "loss": _loss,
    "sources": _sources,
    "course": _course,
    "accuracy": _accuracy,
    "club": _club,
    "examples": _examples,
    "evaluations": _evaluations,
    "scores": _scores,
    "data": _data,
    "layers": _plan,
    "membership": _membership,
    "step": _step,
    "causes": _causes,
    "lanes": _lanes,
    "links": _links,
    "workers": _workers,
    "happened": _happened,
    "sample": _sample,
    "notes": _notes,
    "settings": _settings,
}
"""In page order. A part that returns None is left out."""

OF_STEPS = ("head", "loss", "sources", "course", "accuracy", "club", "step", "sample")
"""The parts that are cheap to update, since they mostly depend on `Told.steps` and `Told.club`."""


@cache
def _program(*, live: bool) -> str:
    program = f"/*\n{_own('uplot/LICENSE')}*/\n{_own('uplot/uPlot.iife.min.js')}\n{_own('page.js')}{_own('lanes.js')}"
    return program + _own("live.js") if live else program


def _own(name: str) -> str:
    return files("shoal.analysis.report.page").joinpath(name).read_text(encoding="utf-8")
