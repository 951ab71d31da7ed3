"""Which files of a folder or glob are read, compared with Git where it decides."""

import json
import random
import shutil
import subprocess
from itertools import product
from pathlib import Path

import pytest

from shoal import data
from shoal.data.accounting import Accounting
from shoal.data.splits import find_files, find_splits
from shoal.data.tasks.image_folders import find_images
from shoal.errors import Notice, UserError

PAGE = "the cod swims in the sea\n"
KEY = f"-----BEGIN {'PRIVATE'} KEY-----\n{'A' * 64}\n"


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def found(root, *patterns):
    return [path.relative_to(root).as_posix() for path in find_files(patterns, root)]


@pytest.fixture
def project(tmp_path):
    names = ["a.py", "src/b.py", "src/out/c.py", "env/pyvenv.cfg", "env/lib/d.py", "web/node_modules/e/f.js"]
    write(tmp_path / "project", dict.fromkeys(names, "text") | {".gitignore": "\ufeffout/\r\n", ".git/HEAD": ""})
    return tmp_path


def test_ignored_folders_are_left_out_and_named(project):
    with pytest.warns(Notice) as notices:
        splits = find_splits(["project"], None, project, held_out=0.1, records=False)
    assert [splits.name(path) for path in splits.files] == ["a.py", "src/b.py"]
    assert [str(notice.message).partition(";")[0] for notice in notices] == [
        "left out project/env: a virtual environment",
        'left out project/src/out: ignored by "out/" in .gitignore',
        "left out project/web/node_modules: installed packages",
    ]


@pytest.mark.parametrize("pattern", ["notes", "notes/**/*"])
@pytest.mark.parametrize("source", ["shards", "files", "records"])
def test_no_source_reads_ignored_private_or_linked_files_or_keys(tmp_path, source, pattern):
    suffix = ".jsonl" if source == "records" else ".txt"
    secrets = ["notes/ignored", "notes/private/a", "notes/own", "notes/closed/a", "outside/a", "outside/b", "notes/.b"]
    texts = {"notes/page": PAGE} | {name: f"SECRET {name}" for name in secrets} | {"notes/account": f"SECRET {KEY}"}
    saved = (lambda text: json.dumps({"text": text})) if source == "records" else str
    write(tmp_path, {name + suffix: saved(text) for name, text in texts.items()})
    write(tmp_path, {"notes/.gitignore": "ignored.*\nprivate/", "notes/id_rsa": "SECRET"})
    (tmp_path / f"notes/own{suffix}").chmod(0o600)
    (tmp_path / "notes/closed").chmod(0o700)
    links = {"folder": "../outside", f"file{suffix}": f"../outside/b{suffix}"}
    links |= {f"to-own{suffix}": f"private/a{suffix}", f"to-hidden{suffix}": f".b{suffix}"}
    for name, target in links.items():
        (tmp_path / "notes" / name).symlink_to(target)

    def read(*files):
        settings = {"tokenizer": "bytes", "sequence": 4, "held_out": 0.0, "args": {}, "base": tmp_path}
        with pytest.warns(Notice) as notices:
            corpus = data.load(source=source, files=files, **settings)
        rows = corpus.store.read(0) if source == "shards" else corpus.rows.train
        return bytes(each % 256 for each in rows.tolist()), " ".join(str(notice.message) for notice in notices)

    text, said = read(pattern)
    assert PAGE[1:-1].encode() in text and b"ECRET" not in text
    assert all(f"notes/{name}" in said for name in ("ignored", "private", "own", "closed", "account", "id_rsa", *links))
    text, said = read(pattern, f"notes/own{suffix}", f"notes/account{suffix}")
    assert text.count(b"ECRET") == 2 and "notes/own" not in said


def test_images_are_listed_by_the_same_rules(tmp_path):
    names = ["pets/cat/1.png", "pets/dog/1.png", "pets/dog/passport.png", "pets/family/1.png", "outside/1.png"]
    write(tmp_path, dict.fromkeys(names, "") | {"pets/.gitignore": "*.png\nfamily/"})
    (tmp_path / "pets/dog/passport.png").chmod(0o600)
    (tmp_path / "pets/cat/more").symlink_to(tmp_path / "outside")
    for pattern in ("pets", "pets/*", "pets/**/*.png"):
        with pytest.warns(Notice, match="left out"):
            images = find_images([pattern], None, tmp_path, Accounting(), validates=False)
        assert [(image.path, image.label) for image in images] == [(tmp_path / n, n.split("/")[1]) for n in names[:2]]


@pytest.mark.parametrize(
    ("rules", "names"),
    [
        ("*.jsonl\nprivate/\n*.log", ["README.md", "a.jsonl"]),
        ("private/\n*.log\n*.jsonl\nREADME.md", ["a.jsonl"]),
        ("*", ["README.md", "a.jsonl", "large.log", "private/large.jsonl"]),
    ],
)
def test_only_the_rule_that_would_exclude_all_data_yields_and_keys_stay_out(tmp_path, rules, names):
    large = dict.fromkeys(("private/large.jsonl", "large.log"), PAGE * 9)
    write(tmp_path, {"README.md": PAGE, "a.jsonl": "{}", "server.pem": PAGE, ".gitignore": rules} | large)
    assert found(tmp_path, ".") == names
    with pytest.raises(UserError, match=r"server\.pem: a key"):
        found(tmp_path, "*.pem")


def test_no_rule_yields_if_several_hide_data_of_one_type(tmp_path):
    write(tmp_path, dict.fromkeys(("README.md", "data/a.jsonl", "private/b.jsonl"), PAGE))
    write(tmp_path, {".gitignore": "/data\n/private"})
    with pytest.raises(UserError, match=r"all its data is left out, such as data/a\.jsonl"):
        found(tmp_path, ".")
    write(tmp_path, {"data.dvc": "", "private.dvc": ""})
    assert {"data/a.jsonl", "private/b.jsonl"} <= {*found(tmp_path, ".")}


def test_files_that_are_all_private_or_all_links_are_read(tmp_path):
    write(tmp_path, dict.fromkeys(("own/a.txt", "own/b/c.txt", "blobs/1", "links/README.md"), PAGE))
    for path in (tmp_path / "own").rglob("*"):
        path.chmod(0o700)
    (tmp_path / "links/a.txt").symlink_to("../blobs/1")
    (tmp_path / "links/own").symlink_to("../own")
    assert found(tmp_path, "own") == ["own/a.txt", "own/b/c.txt"]
    assert found(tmp_path, "links") == ["links/README.md", "links/a.txt"]


@pytest.mark.parametrize("pattern", ["a", "a/**/*.txt"])
@pytest.mark.parametrize("target", ["..", "../..", "."])
def test_links_in_a_circle_are_followed_once(tmp_path, pattern, target):
    write(tmp_path, {"a/b/c.txt": PAGE})
    for name in ("x", "y"):
        (tmp_path / "a/b" / name).symlink_to(target)
    (tmp_path / "a/self").symlink_to("self")
    assert found(tmp_path, pattern) == ["a/b/c.txt"]


@pytest.mark.parametrize(
    ("patterns", "names"),
    [
        (["project/**/*.py"], ["a.py", "src/b.py"]),
        (["project/src"], ["src/b.py"]),
        (["project/src/out"], ["src/out/c.py"]),
        (["project/env/lib/*.py"], ["env/lib/d.py"]),
        (["project", "project/web/node_modules"], ["a.py", "src/b.py", "web/node_modules/e/f.js"]),
    ],
)
def test_only_a_folder_that_is_named_is_read(project, patterns, names):
    assert found(project, *patterns) == [f"project/{name}" for name in names]


@pytest.mark.parametrize(
    "rules", [{".gitignore": "data/*"}, {".gitignore": "data"}, {".gitignore": "books", "data/.gitignore": "*"}]
)
def test_data_that_git_ignores_is_read_whole(tmp_path, rules):
    write(tmp_path, {"data/a.txt": "text", "data/books/b.txt": "text", ".git/HEAD": ""} | rules)
    assert found(tmp_path, "data") == ["data/a.txt", "data/books/b.txt"]


def test_listed_folder_is_read_if_nothing_else_is_data(tmp_path):
    names = ["README.md", "books.dvc", "books/a.txt", "env/pyvenv.cfg"]
    write(tmp_path, dict.fromkeys(names, "text") | {".gitignore": "/books"})
    assert found(tmp_path, ".") == ["README.md", "books/a.txt", "books.dvc"]


@pytest.mark.system
@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_gitignore_selects_the_files_that_git_does(tmp_path):
    names = ("a", "ab", "b1")
    folders = [Path(*parts) for depth in range(4) for parts in product(names, repeat=depth)]
    write(tmp_path, {folder / "file": "text" for folder in folders})
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True, timeout=30)
    generator = random.Random(0)

    def rule():
        parts = generator.choices([*names, "a*", "b?", "[ab]", "[^a]1", "**"], k=generator.randrange(2))
        parts.append(generator.choice([*names, "a*", "b[0-9]", "file", "f*"]))
        return generator.choice(["", "", "/", "!"]) + "/".join(parts) + generator.choice(["", "/", " "])

    for _ in range(40):
        rules = {name: f"# a\n{rule()}\n{rule()}\n{rule()}" for name in (".gitignore", "ab/.gitignore")}
        write(tmp_path, rules)
        command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore", "*file"]
        listed = subprocess.run(command, cwd=tmp_path, check=True, timeout=30, capture_output=True, text=True)
        assert not listed.stdout or sorted(found(tmp_path, ".")) == sorted(listed.stdout.split()), rules
