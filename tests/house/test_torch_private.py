"""The private APIs of torch are used in one module, those of transformers and peft in another, and each has a test."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
import torch
from torch import nn

ROOT = Path(__file__).parent.parent.parent
MODULE = ROOT / "src" / "shoal" / "devices" / "torch_private.py"
TRANSFORMERS_MODULE = ROOT / "src" / "shoal" / "hub" / "transformers_private.py"


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


@cache
def private_attributes() -> frozenset[str]:
    """Those of the torch objects that Shoal handles, and those that the module uses."""
    tensor = torch.ones(1, requires_grad=True).sin()
    objects = tensor, tensor.grad_fn, tensor.untyped_storage(), nn.Identity(), torch.ops.aten.sin.default
    attributes = [node for node in ast.walk(ast.parse(MODULE.read_bytes())) if isinstance(node, ast.Attribute)]
    used = {node.attr for node in attributes if ast.unparse(node.value) != "_aten"}  # tables may name operators
    names = {name for each in (*objects, torch.optim.Optimizer, torch.fx.Node) for name in dir(each)}
    return frozenset(filter(is_private, {*names, *used, "_step_supports_amp_scaling"}))


def names_private_api(text: str) -> bool:
    return text in private_attributes() or (text.startswith("torch._") and " " not in text)


def private_uses(source: str | bytes) -> Iterator[tuple[int, str]]:
    """Line and name of each use. Attributes that the file's own classes define are not torch's."""
    text = source.decode() if isinstance(source, bytes) else source
    if not {"torch", "aten", *private_attributes()} & {*re.findall(r"\w+", text)}:  # parsing takes much longer
        return
    nodes = [*ast.walk(ast.parse(source))]
    from_torch, own = (
        {"aten"},
        {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)},
    )
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                if (parts := (prefix + alias.name).split("."))[0] == "torch":
                    from_torch.add(alias.asname or alias.name.partition(".")[0])
                    yield from ((node.lineno, part) for part in parts if is_private(part))
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            own.add(node.attr)
    for node in nodes:
        if isinstance(node, ast.Attribute) and is_private(node.attr):
            below_torch = ast.unparse(node).partition(".")[0] in from_torch
            is_own = node.attr in own and ast.unparse(node.value) == "self"
            if below_torch or (node.attr in private_attributes() and not is_own):
                yield node.lineno, node.attr
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and names_private_api(node.value):
            yield node.lineno, node.value


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("from torch.utils._pytree import tree_map", ["_pytree"]),
        ("from torch.nn.modules.batchnorm import _NormBase", ["_NormBase"]),
        ("import torch._dynamo", ["_dynamo"]),
        ("import torch.distributed as dist\ndist.distributed_c10d._anything()", ["_anything"]),
        ("def f(m): return m._buffers, m.weight._version", ["_buffers", "_version"]),
        ("class A(Module):\n def f(self): return self._modules", ["_modules"]),
        ("getattr(x, '_cdata'), import_module('torch._C')", ["_cdata", "torch._C"]),
        ("import torch\nclass A:\n def f(self): self._buffers = torch.__version__, other._ours", []),
    ],
)
def test_private_uses_are_found(source: str, found: list[str]) -> None:
    assert [name for _, name in private_uses(source)] == found


@pytest.mark.system
def test_no_other_module_uses_a_private_torch_api() -> None:
    files = [file for file in sorted((ROOT / "src").rglob("*.py")) if file != MODULE]
    found = [f"{f.relative_to(ROOT)}:{line}: {name}" for f in files for line, name in private_uses(f.read_bytes())]
    assert not found, "use or extend shoal.devices.torch_private:\n" + "\n".join(found)


def test_no_other_module_uses_the_private_names_of_transformers() -> None:
    names = {*re.findall(r'[."](_[a-z]\w+)', TRANSFORMERS_MODULE.read_text(encoding="utf-8"))}
    pattern = re.compile(rf'[."]({"|".join(names)})\b')
    users = [file for file in (ROOT / "src").rglob("*.py") if pattern.search(file.read_text(encoding="utf-8"))]
    assert users == [TRANSFORMERS_MODULE]


@pytest.mark.parametrize("module", [MODULE, TRANSFORMERS_MODULE], ids=lambda module: module.stem)
def test_every_name_of_the_module_is_tested(module: Path) -> None:
    names = set[str]()
    for node in ast.parse(module.read_bytes()).body:
        match node:
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                names.add(name)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                names.add(name)
            case ast.ImportFrom(names=aliases):
                names |= {alias.name for alias in aliases if alias.asname == alias.name}
    tests = ast.parse((ROOT / "tests" / module.parent.name / f"test_{module.name}").read_bytes())
    tested = {node.attr for node in ast.walk(tests) if isinstance(node, ast.Attribute)}
    assert names and sorted(name for name in names - tested if not is_private(name)) == []
