"""Records and files as they are published or saved by people: each is read correctly, or named for what it is."""

import datetime
import json
import zipfile

import openpyxl
import pytest

from data.test_accounting import QA, A, B, Q, load, shown, turn, write
from shoal.data.formats import workbook
from shoal.data.records.names import is_preference, preference_pair
from shoal.errors import UserError

ENTITIES = [{"text": "Oslo", "type": "place"}, {"text": "May", "type": "date"}]
GEMINI = [{"role": "user", "parts": [{"text": "Q"}]}, {"role": "model", "parts": [{"text": "A"}]}]


def answered(text):
    return f"user: Q assistant: [{text}]"


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"instruction": "Q", "input": "C", "output": "A", "text": "Q C A"}, "user: Q C assistant: [A]"),
        ({"messages": [Q, A], "text": "Q A"}, QA),
        ({"question": "Q", "answer": {"guests": 2, "name": "Zoë"}}, answered('{"guests": 2, "name": "Zoë"}')),
        ({"question": "Q", "answer": {"from": "Oslo"}}, answered('{"from": "Oslo"}')),
        ({"question": "Q", "answer": ENTITIES}, answered(json.dumps(ENTITIES))),
        ({"input": {"x": 1}, "output": "A"}, 'user: {"x": 1} assistant: [A]'),
        ({"messages": [Q, turn("assistant", ENTITIES)]}, answered(json.dumps(ENTITIES))),
        ({"messages": [Q, turn("assistant", [{"text": "a", "start": 3}])]}, answered('[{"text": "a", "start": 3}]')),
        ({"messages": [Q, turn("assistant", ["Oslo", "May"])]}, answered('["Oslo", "May"]')),
        ({"messages": [Q, turn("assistant", {"x": 1})]}, answered('{"x": 1}')),
        ({"messages": [turn("user", [{"type": "text", "value": "Q"}]), A]}, QA),
        ({"contents": GEMINI}, QA),
        ({"systemInstruction": {"parts": [{"text": "S"}]}, "contents": GEMINI}, f"system: S {QA}"),
    ],
)
def test_published_form_is_read(tmp_path, record, expected):
    assert shown(load(tmp_path, [record])[0]) == [expected]


def test_lines_may_be_lists_of_messages(tmp_path):
    assert shown(load(tmp_path, [[Q, A], [Q, B]])[0]) == [QA, answered("B")]


@pytest.mark.parametrize(
    "fields", [["question", "chosen_reply", "rejected_reply"], ["question", "rejected_reply", "chosen_reply"]]
)
def test_rejected_answer_is_never_learned_or_read(tmp_path, fields):
    record = {"question": "Q", "chosen_reply": "A", "rejected_reply": "B"}
    assert shown(load(tmp_path, [record], fields=fields)[0]) == [QA]


def test_preference_fields_are_recognised_by_their_words():
    assert preference_pair(("input", "preferred_output", "non_preferred_output")) == (
        "preferred_output",
        "non_preferred_output",
    )
    assert preference_pair(("chosen_model", "rejected_model", "chosenResponse", "rejectedResponse")) == (
        "chosenResponse",
        "rejectedResponse",
    )
    assert preference_pair(("chosen_rating", "rejected_rating")) is None
    assert is_preference(["prompt", "response", "rejected_response"])
    assert not is_preference(["prompt", "rejected"])
    assert not is_preference(["title", "non_fiction", "reply"])


@pytest.mark.parametrize(
    ("messages", "note"),
    [
        ([Q, A, Q, turn("assitant", "B")], 'a message has the unknown role "assitant", and is not learned'),
        ([turn("user", ""), A], "a message of the user has no text"),
    ],
)
def test_doubtful_message_is_counted(tmp_path, messages, note):
    _, notices = load(tmp_path, [{"messages": [Q, A]}, {"messages": messages}])
    assert f"noted 1 record: {note} (a.jsonl, record 2)" in notices


def test_unread_key_is_named_if_nothing_is_left(tmp_path):
    with pytest.raises(UserError, match=r'"messages\.message" is not read'):
        load(tmp_path, [{"messages": [Q, {"role": "assistant", "message": "A"}]}])


def test_notes_that_quote_the_data_are_limited(tmp_path):
    _, notices = load(tmp_path, [{"messages": [turn(f"speaker {n}", "Q"), A]} for n in range(100)])
    assert len(notices) == 21 and notices[-1].startswith("noted 80 records: other findings")


def test_system_prompt_is_given_to_conversations_without_one(tmp_path):
    records = [{"question": "Q", "answer": "A"}, {"system": "T", "question": "Q", "answer": "A"}, {"messages": [Q, B]}]
    corpus, _ = load(tmp_path, records, system="S")
    assert shown(corpus) == [f"system: S {QA}", f"system: T {QA}", f"system: S {answered('B')}"]
    assert corpus.system == "S"
    assert load(tmp_path)[0].system is None  # a third of the conversations have "T"
    with pytest.raises(UserError, match=r"data\.system: the data has no conversations"):
        load(tmp_path, [{"text": "plain"}], system="S")


def save_workbook(path, **sheets):
    book = openpyxl.Workbook()
    book.remove(book.active)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        sheet.sheet_state = "hidden" if name == "hidden" else "visible"
        for row in rows:
            sheet.append(row)
    book.save(path)


def test_escapes_in_cells_give_whole_characters_or_a_refusal(tmp_path):
    save_workbook(tmp_path / "a.xlsx", first=[["question", "answer"], ["Q", "_xD83D__xDC1F_"]])
    assert shown(load(tmp_path, files=["a.xlsx"])[0]) == [answered("🐟")]
    save_workbook(tmp_path / "b.xlsx", first=[["question", "answer"], ["Q", "_xD83D_"]])
    with pytest.raises(UserError, match=r"b\.xlsx is a record with half of a character"):
        load(tmp_path, files=["b.xlsx"])
    with pytest.raises(UserError, match="record 1 has an escape for half of a character"):
        load(tmp_path, [{"messages": '[{"role": "assistant", "content": "\\ud83d"}]'}])


def test_workbook_is_read_sheet_by_sheet(tmp_path):
    first = [["Our questions"], [], ["Question", "Answer"], ["Q", "A"], [], ["Q", 7], ["Q", "#N/A"]]
    second = [["answer", "question"], [datetime.date(2024, 5, 1), "Q"]]
    save_workbook(tmp_path / "faq.xlsx", first=first, second=second, hidden=[["question", "answer"], ["Q", "B"]])
    corpus, notices = load(tmp_path, files=["faq.xlsx"])
    assert shown(corpus) == [QA, answered("7"), answered("2024-05-01")]
    assert notices == ['dropped 1 record: "Answer" is missing or empty (faq.xlsx, record 3)']


def test_workbook_beside_other_records_is_read_only_by_name(tmp_path):
    write(tmp_path / "all/faq.jsonl", [{"question": "Q", "answer": "A"}])
    save_workbook(tmp_path / "all/faq.xlsx", first=[["question", "answer"], ["Q", "B"]])
    corpus, notices = load(tmp_path, files=["all"])
    assert shown(corpus) == [QA] and "a workbook beside other records" in notices[0]
    assert shown(load(tmp_path, files=["all", "all/faq.xlsx"])[0]) == [QA, answered("B")]


def test_damaged_or_huge_workbook_is_refused(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "damaged.xlsx", "w") as archive:
        archive.writestr("xl/workbook.xml", "<workbook/>")
    with pytest.raises(UserError, match=r"damaged\.xlsx cannot be read as a workbook"):
        load(tmp_path, files=["damaged.xlsx"])
    monkeypatch.setattr(workbook, "MOST_BYTES", 5)
    with pytest.raises(UserError, match="unpacks to 11 B"):
        load(tmp_path, files=["damaged.xlsx"])


@pytest.mark.parametrize("source", ["files", "records"])
@pytest.mark.parametrize(
    ("name", "content", "kind"),
    [
        ("a.pdf", b"%PDF-1.4\n1 0 obj\n", "a PDF file"),
        ("a.DOCX", b"PK\3\4\0\0", "a Word document"),
        ("a.zip", b"PK\3\4\0\0", "an archive"),
        ("a.xls", b"\xd0\xcf\x11\xe0\0\0", "a spreadsheet"),
    ],
)
def test_other_file_is_named_for_what_it_is(tmp_path, source, name, content, kind):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UserError, match=f"{name} is {kind}") as refusal:
        load(tmp_path, source=source, files=[name])
    assert "bytes" not in str(refusal.value)
