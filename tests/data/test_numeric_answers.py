"""A CSV file with numeric answers gives the same rewards in the forms that people save."""

import csv
import io
from contextlib import closing

import pytest

from shoal.data.tasks import load_sequences
from shoal.data.tasks.prompts import record_of
from shoal.errors import Notice, UserError
from shoal.rewards.functions import RewardFunctions
from shoal.rewards.process import Call

CLEAN = ["12", "1200", "-3.5", "0.125", "1234567.5"]
SPELLINGS = {
    "clean": (",", CLEAN),
    "floats": (",", ["12.0", "1200.0", "-3.50", ".125", "1234567.50"]),
    "thousands": (",", ["12", "1,200", "-3.5", "0.125", "12,34,567.5"]),
    "german": (";", ["12", "1.200", "-3,5", "0,125", "1.234.567,5"]),
    "french": ("\t", ["12 €", "1\xa0200 €", "\N{MINUS SIGN}3,5 €", "0,125 €", "1 234 567,5 €"]),
    "swiss": (";", ["12", "1'200", "3.5-", "0.125", "1’234’567.5"]),
    "accounting": (",", [" $12.00 ", " $1,200.00 ", " ($3.50)", " $0.125 ", " $1,234,567.50 "]),
    "scientific": (",", ["1.2E+01", "1.2E+03", "-3.5E+00", "1.25E-01", "1.2345675E+06"]),
    "as text": (",", ["'12", '="1200"', "'-3.5", "+0.125", "1234567.5"]),
}


def records(folder, separator, answers, *, encoding="utf-8", title=(), footer=()):
    text = io.StringIO()
    rows = [[f"Sum {number}", answer] for number, answer in enumerate(answers)]
    csv.writer(text, delimiter=separator).writerows([*title, ["question", "answer"], *rows, *footer])
    (folder / "sums.csv").write_bytes(text.getvalue().encode(encoding))
    unset = dict.fromkeys(["validation", "fields", "template"]) | {"encoding": encoding}
    corpus = load_sequences(
        "grpo", source="records", files=["sums.csv"], tokenizer="bytes", sequence=64, held_out=0, base=folder, **unset
    )
    return [record_of(sample) for sample in corpus.train]


@pytest.fixture(scope="module")
def functions(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rewards")
    (folder / "own.py").write_text("def same(completions, answer): return [float(c) == answer[0] for c in completions]")
    with closing(RewardFunctions(folder, 60.0)) as functions:
        yield functions


@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("saved", [{"encoding": "utf-8-sig"}, {"encoding": "utf-16", "title": [["Sums", ""], []]}])
def test_only_the_right_answer_is_rewarded(tmp_path, functions, spelling, saved):
    for right, record in zip(CLEAN, records(tmp_path, *SPELLINGS[spelling], **saved), strict=True):
        texts = [*CLEAN, "1.2", "125", "3.5", "5"]
        call = Call(record=record, texts=texts, answers=texts, tokens=[], truncated=[False] * len(texts), state={})
        for reward in ("exact", "number", "own:same"):
            assert functions.rewards(reward, call) == [text == right for text in texts]


def test_missing_values_and_totals_are_no_answers(tmp_path):
    with pytest.warns(Notice, match="dropped 1 record: a row of totals"):
        kept = records(tmp_path, ",", ["12", "#N/A", ""], footer=[["Total", "12"]])
    assert [(record["answer"], record["columns"]["answer"]) for record in kept] == [("12", 12), ("", None), ("", None)]


def test_an_ambiguous_number_is_named(tmp_path):
    with pytest.raises(UserError, match=r"record 2: the answer 1\.200 may mean 1\.200 or 1200"):
        records(tmp_path, ";", ["12", "1.200"])
    with pytest.warns(Notice, match="1,200 is read as 1200"):
        records(tmp_path, ",", ["12", "1,200"])


@pytest.mark.parametrize("answers", [["007", "12"], ["12", "twelve", "1,2"], ["(1)", "(2)"], ["[0, 1]", "1/4"]])
def test_other_columns_stay_text(tmp_path, answers):
    for answer, record in zip(answers, records(tmp_path, ",", answers), strict=True):
        assert record["answer"] == record["columns"]["answer"] == answer
        assert "accepted" not in record
