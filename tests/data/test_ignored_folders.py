"""The folders of a project that a sharded corpus leaves out, compared with Git where it decides."""

import random
import shutil
import subprocess
from itertools import product
from pathlib import Path

import pytest

from shoal.data.splits import find_files, find_splits
from shoal.errors import Notice


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def found(root, *patterns, ignoring=True):
    return [path.relative_to(root).as_posix() for path in find_files(patterns, root, ignoring=ignoring)]


@pytest.fixture
def project(tmp_path):
    names = ["a.py", "src/b.py", "src/out/c.py", "env/pyvenv.cfg", "env/lib/d.py", "web/node_modules/e/f.js"]
    write(tmp_path / "project", dict.fromkeys(names, "text") | {".gitignore": "\ufeffout/\r\n", ".git/HEAD": ""})
    return tmp_path


def test_ignored_folders_are_left_out_and_named(project):
    with pytest.warns(Notice) as notices:
        splits = find_splits(["project"], None, project, held_out=0.1, records=False, ignoring=True)
    assert [splits.name(path) for path in splits.files] == ["a.py", "src/b.py"]
    folders = "project/env (a virtual environment), project/src/out (listed in .gitignore), project/web/node_modules"
    assert folders in str(notices[0].message)
    assert len(found(project, "project", ignoring=False)) == 6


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


@pytest.mark.parametrize("rules", [{".gitignore": "data/*"}, {".gitignore": "data\nbooks"}, {"data/.gitignore": "*"}])
def test_data_that_git_ignores_is_read_whole(tmp_path, rules):
    write(tmp_path, {"data/a.txt": "text", "data/books/b.txt": "text", ".git/HEAD": ""} | rules)
    assert found(tmp_path, "data") == ["data/a.txt", "data/books/b.txt"]


def test_listed_folder_is_read_if_nothing_else_is_data(tmp_path):
    names = ["README.md", "books.dvc", "books/a.txt", "env/pyvenv.cfg"]
    write(tmp_path, dict.fromkeys(names, "text") | {".gitignore": "/books"})
    assert found(tmp_path, ".") == ["README.md", "books/a.txt", "books.dvc"]


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_gitignore_selects_the_folders_that_git_does(tmp_path):
    names = ("a", "ab", "b1")
    folders = [Path(*parts) for depth in range(4) for parts in product(names, repeat=depth)]
    write(tmp_path, {folder / "file": "text" for folder in folders})
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True, timeout=30)
    generator = random.Random(0)

    def rule():
        parts = generator.choices([*names, "a*", "b?", "[ab]", "[^a]1", "**"], k=generator.randrange(2))
        parts.append(generator.choice([*names, "a*", "b[0-9]"]))
        return generator.choice(["", "", "/", "!"]) + "/".join(parts) + generator.choice(["", "/", " "])

    for _ in range(15):
        rules = {name: f"# a\n{rule()}\n{rule()}\n{rule()}" for name in (".gitignore", "ab/.gitignore")}
        write(tmp_path, rules)
        command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore", "*file"]
        listed = subprocess.run(command, cwd=tmp_path, check=True, timeout=30, capture_output=True, text=True)
        assert sorted(found(tmp_path, ".")) == sorted(listed.stdout.split()), rules
