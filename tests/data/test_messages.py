"""Every part and key of a message is read, named or refused."""

import json

import pytest

from data.test_accounting import CALL, CALLED, QA, A, B, Q, load, shown, turn, write
from shoal.data.tasks import load_sequences
from shoal.data.tasks.prompts import record_of
from shoal.errors import Notice, UserError

TEXT = {"type": "text", "text": "Q"}
TOOL = {"tools": [{"name": "f"}]}
PNG = "data:image/png;base64,AA=="


def asking(*parts, **more):
    return {"messages": [turn("user", [*parts, TEXT]), A], **more}


ATTACHED = {
    "LLaVA": {"image": "a", "conversations": [{"from": "human", "value": "<image>\nQ"}, {"from": "gpt", "value": "A"}]},
    "LlamaFactory": {"images": ["a.png"], "messages": [turn("user", "<image>Q"), A]},
    "LlamaFactory's audio": {"audios": ["a.wav"], "messages": [turn("user", "<audio>Q"), A]},
    "LlamaFactory's video": {"videos": [["1.png", "2.png"]], "instruction": "<video>Q", "output": "A"},
    "TRL": asking({"type": "image", "text": None, "index": 0}, images=[{"bytes": None, "path": "a"}]),
    "OpenAI": asking({"type": "image_url", "image_url": {"url": PNG}}),
    "OpenAI's audio": asking({"type": "input_audio", "input_audio": {"data": "AA==", "format": "wav"}}),
    "OpenAI's file": asking({"type": "file", "file": {"file_id": "1"}}),
    "Anthropic": asking({"type": "image", "source": {"type": "base64", "data": "AA=="}}),
    "Gemini": {"messages": [{"role": "user", "parts": [{"fileData": {"mimeType": "video/mp4"}}, {"text": "Q"}]}, A]},
    "Qwen": asking({"type": "image", "image": "a.png", "max_pixels": 64}),
    "Qwen's video": asking({"type": "video", "video": ["1.png"], "fps": 1}),
    "no types": {"messages": [turn("user", [{"audio": "a.mp3"}, {"text": "Q"}]), A]},
    "Ollama": {"messages": [turn("user", "<image>Q", images=["AA=="]), A]},
    "a column": {"image_path": "a", "question": "Q", "answer": "A"},
    "a file's name": {"file_name": "a.JPG", "question": "Q", "answer": "A"},
    "a column of any name": {"scan": PNG, "question": "Q", "answer": "A"},
    "parts as a prompt": {"prompt": [{"type": "image", "url": "a"}, TEXT], "completion": "A"},
    "a history": {"history": [turn("assistant", "", audio={"id": "1"})], "prompt": "Q", "completion": "A"},
    "an unknown part": asking({"type": "hologram", "frames": 3}),
    "calls in another notation": {"messages": [Q, {**A, "function_calls": "f(x=1)"}]},
}


@pytest.mark.parametrize("name", ATTACHED)
def test_what_is_not_text_is_refused_unless_the_text_alone_is_asked_for(tmp_path, name):
    with pytest.raises(UserError, match=r"a\.jsonl: record 2 has .* cannot be given to the model.*text_only=true"):
        load(tmp_path, [{"messages": [Q, B]}, ATTACHED[name]])
    corpus, notices = load(tmp_path, text_only=True)
    assert shown(corpus)[1].removeprefix("assistant: ") == QA
    assert notices[0].startswith("ignored field") and "record 2" in notices[0]


def test_attachments_of_a_system_prompt_a_result_and_a_plain_text_are_refused(tmp_path):
    image = {"type": "image", "data": "AA=="}
    result = {"type": "tool_result", "content": [image]}
    for record in (
        {"systemInstruction": {"parts": [{"inlineData": {"mimeType": "image/png"}}]}, "messages": [Q, A]},
        {"messages": [Q, turn("tool", [image, {"rows": 1}]), A]},
        {"messages": [turn("user", [result]), A]},
        {"image": "a.png", "text": "A cat"},
    ):
        with pytest.raises(UserError, match="has an image"):
            load(tmp_path, [record])


@pytest.mark.parametrize(
    "more",
    [
        {"image": None, "images": [], "video": "", "audio": {"bytes": None, "path": None}},
        {"image_id": "7", "has_image": False, "image_caption": "a cat", "source": "talk.mp4", "file": "a.txt"},
    ],
)
def test_fields_that_hold_no_attachment_are_not_refused(tmp_path, more):
    corpus, _ = load(tmp_path, [{"messages": [Q, A], **more}, {"text": "T", "image_url": "a.png"}])
    assert shown(corpus) == [QA, "T[]"]


def test_prompts_for_rewards_are_refused_likewise(tmp_path):
    write(tmp_path / "a.jsonl", [{"prompt": "<image>Q", "images": ["a.png"], "answer": "A"}])
    settings = {"source": "records", "files": ["a.jsonl"], "tokenizer": "bytes", "sequence": 64, "held_out": 0}
    settings |= dict.fromkeys(["validation", "encoding", "fields", "template"])
    with pytest.raises(UserError, match='has an image in "images"'):
        load_sequences("grpo", **settings, base=tmp_path)
    with pytest.warns(Notice, match='ignored field "images"'):
        (sample,) = load_sequences("grpo", **settings, base=tmp_path, text_only=True).train
    assert record_of(sample)["prompt"] == "Q"


def exchange(call, result):
    return {"messages": [Q, call, result, A], **TOOL}


RESULT = turn("tool", {"y": 2})
CALLING = {
    "LangChain": exchange(turn("ai", "", tool_calls=[{"name": "f", "args": {"x": 1}, "type": "tool_call"}]), RESULT),
    "Anthropic": exchange(
        turn("assistant", [{"type": "tool_use", "id": "1", "name": "f", "input": {"x": 1}}]),
        turn("user", [{"type": "tool_result", "tool_use_id": "1", "content": [{"type": "text", "text": '{"y": 2}'}]}]),
    ),
    "Gemini": exchange(
        {"role": "model", "parts": [{"functionCall": {"name": "f", "args": {"x": 1}}}]},
        {"role": "user", "parts": [{"functionResponse": {"name": "f", "response": {"y": 2}}}]},
    ),
    "arguments beside the function": exchange(
        turn("assistant", "", toolCalls=[{"function": {"name": "f"}, "arguments": {"x": 1}}]), RESULT
    ),
}


@pytest.mark.parametrize("name", CALLING)
def test_calls_and_results_are_read_in_the_forms_of_other_libraries(tmp_path, name):
    corpus, notices = load(tmp_path, [CALLING[name]])
    assert (shown(corpus), notices) == ([CALLED], [])


def test_text_beside_a_call_and_a_result_keeps_its_place(tmp_path):
    call = turn("assistant", [{"type": "text", "text": "Wait."}, {"type": "tool_use", "name": "f", "input": {"x": 1}}])
    result = turn("user", [{"type": "tool_result", "content": "2"}, TEXT])
    tools = [{"name": "f", "input_schema": {"type": "object"}}]
    anthropic = {"system": [{"type": "text", "text": "S"}], "messages": [Q, call, result, A], "tools": tools}
    messages = [turn("system", "S"), Q, turn("assistant", "Wait.", tool_calls=[CALL]), turn("tool", "2"), Q, A]
    tools = [{"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}]
    corpus, notices = load(tmp_path, [anthropic, {"messages": messages, "tools": tools}])
    first, second = shown(corpus)
    assert (first, notices) == (second, []) and '[Wait. <tool_call> {"name": "f", "arguments": {"x": 1}}' in first


@pytest.mark.parametrize(
    "rows",
    [
        [{"profile_id": 7, "city": "Oslo"}],
        [{"type": "file", "name": "a.txt", "path": "a.txt"}, {"type": "dir", "name": "b"}],
        [{"type": "text", "label": "Name"}],
        [{"image": "nginx"}],
        [{"text": "one"}, {"text": "two"}],
        ["Oslo"],
        [],
    ],
    ids=json.dumps,
)
def test_rows_that_a_tool_returns_are_written_as_json(tmp_path, rows):
    corpus, notices = load(tmp_path, [{"messages": [Q, turn("tool", rows), A]}])
    assert (shown(corpus), notices) == ([f"user: Q tool: {json.dumps(rows)} assistant: [A]"], [])


def marked(text, train):
    return {"type": "text", "text": text, "train": train}


def test_parts_that_are_marked_as_context_are_not_learned(tmp_path):
    corrected = turn("assistant", [marked("It is 5.", False), marked(" No, 4.", True)], reasoning="It is 5. No, 4.")
    repeated = turn("assistant", "It is 5. No, 4.")
    messages = [Q, turn("assistant", [marked("B", False)]), Q, repeated, Q, corrected]
    corpus, notices = load(tmp_path, [{"messages": messages}])
    first = "user: Q assistant: Buser: Q assistant: [It is 5. No, 4.]"
    assert shown(corpus) == [f"{first}user: Q assistant: [<think> It is 5. No, 4. </think> ]It is 5.[ No, 4.]"]
    assert not notices


@pytest.mark.parametrize(
    ("message", "problem"),
    [
        ({"role": "user", "message": "Q"}, r'a message without content, and "messages\.message" is not read'),
        (turn("assistant", "", tool_calls=[{"name": "f", "kwargs": {"x": 1}}]), r'without arguments, and ".*kwargs"'),
        (turn("user", [{"type": "tool_result", "content": [{"type": "tool_result"}]}]), "belongs in a message"),
        (turn("user", "Q", tool_calls=[CALL]), "a tool call outside an answer"),
        (turn("assistant", [{"type": "tool_result", "content": "2"}, TEXT]), "the result of a tool inside an answer"),
    ],
)
def test_message_that_would_lose_its_meaning_is_refused(tmp_path, message, problem):
    with pytest.raises(UserError, match=problem):
        load(tmp_path, [{"messages": [Q, message, A]}])


def test_null_content_beside_other_keys_is_only_noted(tmp_path):
    _, notices = load(tmp_path, [{"messages": [turn("user", None, language="en"), A]}])
    assert '"messages.language"' in notices[0] and "a message of the user has no text" in notices[1]


def test_second_values_are_named_and_a_refusal_is_an_answer(tmp_path):
    question = {**Q, "text": "other", "value": "Q", "speaker": "Ann", "train": True}
    corpus, (notice,) = load(tmp_path, [{"messages": [question, turn("assistant", None, refusal="A")]}])
    assert shown(corpus) == [QA]
    assert notice.startswith('ignored fields "messages.speaker", "messages.text", "messages.train" in 1 record')
