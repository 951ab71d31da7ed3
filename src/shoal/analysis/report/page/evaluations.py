"""The results of ``shoal evaluate`` on a run's page."""

from __future__ import annotations

from xml.etree.ElementTree import Element

from shoal.analysis.report.page.element import note, table, tag
from shoal.evaluation.results import Evaluation
from shoal.utils.text import Table


def evaluation_section(evaluation: Evaluation) -> Element:
    """The scores, a classifier's confusions, and some answers side by side."""
    title = evaluation.title()
    parts = [note(f"{title[0].upper()}{title[1:]}."), table(evaluation.score_table())]
    parts += [note(f"{text[0].upper()}{text[1:]}.") for text in evaluation.notes if text]
    if (matrix := evaluation.confusion_table()) is not None:
        parts.append(table(matrix))
    if not evaluation.examples:
        return tag("div", *parts)
    columns = ["input", "reference", *evaluation.scores]
    rows = [[example.model_dump().get(column) or "" for column in columns] for example in evaluation.examples]
    return tag("div", *parts, tag("div", table(Table(columns, rows)), class_="answers"))
