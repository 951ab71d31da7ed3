"""Every named input of a corpus is learned or refused, and its held-out text represents it without being learned."""

import json
from pathlib import Path

import numpy as np
import pytest

from sharded import shrink, text_of
from shoal import data
from shoal.data.splits import find_splits
from shoal.errors import UserError

pytestmark = pytest.mark.filterwarnings("ignore::shoal.errors.Notice")
TEXTS = [text_of("prose", 80, number) for number in range(200)]
IDS = np.random.default_rng(0).integers(1, 256, 3000).astype("<u2")


@pytest.fixture(autouse=True)
def _in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def write(files):
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, list):
            content = "".join(json.dumps({"text": text}) + "\n" for text in content)
        Path(name).write_bytes(content.encode() if isinstance(content, str) else content.tobytes())


def load(*files, **given):
    table = {"source": "shards", "tokenizer": "bytes", "sequence": 8, "held_out": 0.05, "args": {}} | given
    return data.load(files=files, base=Path.cwd(), **table)


def training_tokens(corpus):
    return np.concatenate([corpus.store.read(number) for block in corpus.index.blocks for number in block.shards])


def documents(tokens):
    return bytes(tokens.tolist()).decode().split("\0")[:-1]


@pytest.mark.parametrize(
    ("files", "settings", "refused"),
    [
        (["web.jsonl", "club.txt"], {"fields": ["text"]}, "club.txt"),
        (["web.jsonl", "german"], {}, "web.jsonl"),
        (["web.jsonl", "german"], {"source": "records"}, "a.txt"),
        (["tokens.bin", "german"], {}, "tokens.bin"),
        (["tokens.bin", "club.txt"], {}, "club.txt"),
        (["german", "papers"], {}, "a.pdf"),
        (["german", "papers/a.pdf"], {"source": "files"}, "a.pdf"),
    ],
)
def test_an_input_of_another_form_is_refused_by_name(files, settings, refused):
    write({"web.jsonl": TEXTS, "club.txt": "cod", "tokens.bin": IDS, "german/a.txt": "".join(TEXTS)})
    write({"papers/a.pdf": "%PDF-1.4", "papers/README.md": "papers"})
    with pytest.raises(UserError, match=f"{refused} would be left out"):
        load(*files, **settings)


def test_what_a_shell_names_beside_the_data_is_not_refused():
    write({"web.jsonl": TEXTS, "README.md": "cod", "empty.txt": ""})
    corpus = load("README.md", "empty.txt", "web.jsonl", fields=["text"], held_out=0)
    assert documents(training_tokens(corpus)) == TEXTS


def test_records_beside_a_readme_are_not_read_as_plain_text():
    write({"set/web.jsonl": TEXTS, "set/README.md": "cod"})
    assert documents(training_tokens(load("set", held_out=0))) == TEXTS


@pytest.mark.parametrize(
    "files",
    [
        {"0.ds": IDS, "0.ds.index": np.array([3000]), "0.ds.metadata": "gpt2|2\n3000\n3 kT"},
        {"web_text_document.bin": IDS.astype("<i4"), "web_text_document.idx": "MMIDIDX\0\0\1"},
        {"tokens.npy": IDS, "README.md": "".join(TEXTS), "prepare.py": "import os"},
    ],
)
def test_a_folder_of_ready_tokens_gives_its_arrays(files):
    write({f"set/{name}": content for name, content in files.items()})
    assert training_tokens(load("set", held_out=0)).tolist() == IDS.tolist()


def test_tokens_with_a_loss_mask_are_refused():
    write({"set/0.ds": IDS, "set/0.ds.metadata": "gpt2|2", "set/0.ds.loss": IDS > 9})
    with pytest.raises(UserError, match=r"0\.ds\.loss marks the tokens to learn"):
        load("set")


@pytest.mark.parametrize(
    ("large", "small", "validation", "is_held_out"),
    [
        ("web/a", "club/train", "club/validation", False),
        ("web/train", "club/train", "club/val/0", False),
        ("web", "train", "val", False),
        ("web_train", "club_train", "club_val", False),
        ("web/train", "club/train", "web/validation", True),
        ("train/web", "train/club", "dev/all", True),
        ("web", "club", "val", True),
    ],
)
def test_a_validation_split_is_held_out_only_if_it_belongs_to_the_corpus(large, small, validation, is_held_out):
    write({f"{large}.jsonl": TEXTS, f"{small}.jsonl": TEXTS[:5], f"{validation}.jsonl": ["cod"]})
    splits = find_splits(["."], None, Path.cwd(), held_out=0.05)
    assert len(splits.train) == 2
    assert [*(splits.validation if is_held_out else splits.skipped)] == [Path(f"{validation}.jsonl").resolve()]


@pytest.mark.parametrize(("names", "count"), [(["."], 1), (["books", "club.txt"], 4)])
def test_a_small_last_file_is_not_the_held_out_text(names, count):
    write({f"books/{k}.txt": "".join(TEXTS[k::count]) for k in range(count)} | {"club.txt": "#" * 600})
    assert training_tokens(load(*names)).tobytes().count(b"#") == 600


def test_a_validation_file_that_is_trained_on_is_not_held_out():
    write({"a.txt": TEXTS[0], "check/copy.txt": TEXTS[0], "check/new.txt": TEXTS[1]})
    assert documents(load("a.txt", source="files", validation=["check"]).rows.held_out) == [TEXTS[1]]


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("extra", [[], ["Accept all cookies. " * 3] * 600])
def test_no_held_out_record_has_a_copy_in_the_training_text(monkeypatch, is_large, extra):
    if is_large:
        shrink(monkeypatch)
    texts = np.random.default_rng(0).permutation(TEXTS * 3 + extra).tolist()
    write({"a.jsonl": texts})
    corpus = load("a.jsonl")
    train, held = documents(training_tokens(corpus)), documents(corpus.held_out.tokens)
    whole = {*held} & {*texts}  # the first of a tail may be the end of a record
    assert len(whole) >= 10 and whole.isdisjoint(train)
    assert len({*TEXTS} - {*train, *held}) <= len({*held} - whole)
    counts = corpus.accounting
    assert sum(each.count for each in (*counts.kept.values(), *counts.dropped.values())) == len(texts)


def test_validation_records_leave_the_training_text():
    write({"a.jsonl": TEXTS, "check.jsonl": TEXTS[50:60], "same.jsonl": TEXTS[:1] * 2, "one.jsonl": TEXTS[:1] * 50})
    corpus = load("a.jsonl", validation=["check.jsonl"])
    assert documents(corpus.held_out.tokens) == TEXTS[50:60]
    assert documents(training_tokens(corpus)) == TEXTS[:50] + TEXTS[60:]
    assert not len(load("one.jsonl").held_out)
    with pytest.raises(UserError, match="all its text is also in the training data"):
        load("one.jsonl", validation=["same.jsonl"])
