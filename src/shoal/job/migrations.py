"""Converts what an earlier release has stored, right after it is read. No other code knows of earlier releases.

A missing key takes today's default, unless the stored tensors or the data depend on it. So only a key that is removed,
renamed or gets another meaning needs code here. Converting today's form changes nothing.
"""

from __future__ import annotations

import copy
import json
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeIs

from shoal.errors import Notice
from shoal.job.model import NEXT_TOKEN
from shoal.job.paths import without_local_keys
from shoal.utils import registry
from shoal.utils.files import Source

if TYPE_CHECKING:
    from torch import Tensor

type Table = dict[str, Any]
REMOVED_KEYS = {
    ("data", "rendering"): 3,
    ("grpo", "csv_numbers"): True,
    ("optimizer", "outer_step"): "flattened",
    ("optimizer", "matrices"): "by-place",
    ("compress", "compact_gradients"): False,
}
"""Key → its value for what every run now does."""
REMOVED_TRANSPORTS = ("in-process", "torch-distributed")
RENAMED_MESSAGES = {"shard-written": "checkpoint-whole", "replica-piece": "replica-shard"}
OTHER_TOKENS = "other_tokens"
"""In a checkpoint's metadata: its corpus was tokenised by other rules, so its digest may differ for the same data."""
UNROUNDED_EXPORT = "unrounded_export"
"""In a checkpoint's metadata: by default, its whole model is not rounded to the dtype of the base model."""
_PLAN = "plan.json"
_FEED_FORWARD = ("gate_proj", "up_proj", "down_proj")
_EXPERT_MATRICES = (*_FEED_FORWARD, "gate_up_proj", "w1", "w2", "w3")
_ADAPTED = re.compile(r"base_model\.model\.(.+?)(?:\.base_layer)*\.lora_(?:embedding_)?[AB]\.")


def job_source(source: Source) -> Source:
    """A user's job without the removed keys, which ``shoal init`` has written into every job file.

    Warns:
        Notice: one of them asks for what is gone.
    """
    for (table, key), current in REMOVED_KEYS.items():
        if (value := source.value((table, key))) is None:
            continue
        if value != current:
            error = source.error((table, key), "this setting is gone, and is ignored", hint="delete it")
            warnings.warn(error.report(), Notice, stacklevel=2)
        others = {name: each for name, each in source.raw[table].items() if name != key}
        source = replace(source, raw={**source.raw, table: others})
    return source


def stored_source(path: str | Path) -> Source:
    """The job file of a run, in today's keys.

    Raises:
        UserError: it cannot be read.
    """
    source = Source.read(path)
    return replace(source, raw=job_tables(source.raw, Path(path).parent))


def job_tables(stored: Mapping[str, Any], run: Path | None = None) -> Table:
    """The tables of a stored job in today's keys. `run` is the folder of its run."""
    tables = copy.deepcopy(dict(stored))
    if not _is_earlier(tables):
        return tables
    _convert_model(tables.get("model", {}), run)
    data = tables.get("data", {})
    if data.get("source") == "files" and "pack" not in data:
        data.setdefault("encoding", "bytes")  # the first release did not decode text
    if tables.get("plan", {}).get("name", "data-parallel") != "data-parallel":
        tables["plan"].setdefault("execution", "graph")  # its plan names operators, and modules draw other dropout
    for table, key in REMOVED_KEYS:
        tables.get(table, {}).pop(key, None)
    _convert_mixing(tables.get("mixing"))
    if tables.get("run", {}).get("transport") in REMOVED_TRANSPORTS:
        del tables["run"]["transport"]
    if _predates_divergence_limit(stored):
        tables.get("run", {}).pop("divergence_limit", None)
    if _gains_secure_aggregation(stored, run):
        tables["mixing"]["secure"] = True
    return tables


def plan_fields(stored: Mapping[str, Any]) -> Table:
    """The fields of a stored plan in today's keys."""
    fields = {**stored, "sync": copy.deepcopy(stored["sync"])}
    for sync in fields["sync"]:
        _convert_mixing(sync["mixing"])
    return fields


def manifest_meta(stored: Mapping[str, Any], checkpoint: Path) -> Table:
    """The metadata of the manifest in the folder `checkpoint`, in today's keys."""
    settings = stored.get("trained_by")
    if not _is_earlier(settings):
        return dict(stored)
    traits = {OTHER_TOKENS: _has_other_tokens(settings), UNROUNDED_EXPORT: _has_legacy_kernels(settings["model"])}
    return {**stored, "trained_by": _trained_by(settings, checkpoint), **traits}


def shard_meta(stored: Mapping[str, Any], checkpoint: Path) -> Table:
    """The metadata of a shard in the folder `checkpoint`, in today's keys."""
    settings = stored.get("job")
    return {**stored, "job": _trained_by(settings, checkpoint)} if _is_earlier(settings) else dict(stored)


def shard_tensors(stored: Mapping[str, Tensor], meta: Mapping[str, Any]) -> dict[str, Tensor]:
    """The tensors of a shard whose stored metadata is `meta`, with a state that today's updates can continue."""
    tensors = dict(stored)
    settings = meta.get("job")
    if not _is_earlier(settings):
        return tensors
    for key, tensor in stored.items():
        field, _, name = key.partition("/")
        if field == "mixing.adaptive.velocity" and _has_plain_outer_step(settings):
            del tensors[key]
        elif field == "optimizer.exp_avg_sq" and _finds_head_by_width(settings) and not tensor.any():
            # A matrix that passes from Muon to AdamW has no second moment, so its first steps would be far too long.
            tensors[key] = tensor + stored[f"optimizer.exp_avg/{name}"].square().mean()
    return tensors


def message_kind(stored: str) -> str:
    """Today's name of a kind of message in a run's spans."""
    return RENAMED_MESSAGES.get(stored, stored)


def has_other_tokens(job_file: Path) -> bool:
    """Whether the run of this stored job has tokenised its data by other rules than today's."""
    tables = Source.read(job_file).raw if job_file.is_file() else None
    return _is_earlier(tables) and _has_other_tokens(tables)


def differences(job_file: Path) -> list[str]:
    """A phrase for each way in which the run of this stored job now trains differently, apart from its data."""
    tables = Source.read(job_file).raw if job_file.is_file() else None
    return list(_differences(tables, job_file.parent)) if _is_earlier(tables) else []


def _differences(tables: Mapping[str, Any], run: Path) -> Iterator[str]:
    model = tables.get("model", {})
    compress = tables.get("compress", {})
    algorithms = {each.get("name"): each for each in _algorithms(tables.get("mixing"))}
    if (transport := tables.get("run", {}).get("transport")) in REMOVED_TRANSPORTS:
        yield f'it uses the transport "streams" instead of "{transport}"'
    if _gains_secure_aggregation(tables, run):
        yield "it uses secure aggregation, which needs two members"
    if _predates_divergence_limit(tables):
        yield "it stops if its loss diverges (run.divergence_limit)"
    if _has_legacy_kernels(model) and model.get("adapt", {}).get("frozen") in ("int8", "nf4"):
        yield "its frozen weights are quantised anew"
    if _finds_head_by_width(tables):
        yield "Muon finds the head by its place instead of its width"
    if "adaptive" in algorithms and _has_plain_outer_step(tables):
        yield "streamed deltas take today's outer step, whose momentum begins at zero"
    if "zero-one-adam" in algorithms and algorithms["zero-one-adam"].get("before_freeze") != "gradients":
        yield "zero-one-adam averages gradients until its variance is frozen"
    if "sparse-loco" in algorithms and "over" not in algorithms["sparse-loco"]:
        yield "sparse-loco averages each value over its senders"
    if compress.get("name") == "top-k" and "select" not in compress:
        yield "top-k selects within each token"
    if compress.get("compact") and compress.get("compact_gradients", True):
        yield "gradients between stages have a codec of their own"
    if tables.get("grpo", {}).get("rewards") and not tables["grpo"].get("csv_numbers") and _reads_csv(tables):
        yield "reward functions get the numbers of a CSV file as numbers"


def _is_earlier(tables: Any) -> TypeIs[Mapping[str, Any]]:
    """Whether a release up to 0.6.0 has written this job. 0.1.0 had no task, and the others had a rendering."""
    if not isinstance(tables, Mapping) or not all(isinstance(tables.get(key), Mapping) for key in ("model", "data")):
        return False
    return "task" not in tables["model"] or "rendering" in tables["data"]


def _trained_by(stored: Mapping[str, Any], checkpoint: Path) -> Table:
    run = next((folder for folder in checkpoint.parents if (folder / _PLAN).is_file()), None)
    return without_local_keys(job_tables(stored, run))


def _convert_model(model: Table, run: Path | None) -> None:
    model.setdefault("towers", True)
    model.setdefault("task", "causal-lm" if model.get("loss") in (None, NEXT_TOKEN) else "custom")
    adapt = model.get("adapt", {})
    if _has_legacy_kernels(model):
        model.pop("kernels", None)
        if adapt.get("name") == "lora" and model.get("fresh"):  # they did not train beside an adapter
            model["freeze"] = model["fresh"]
    if adapt and adapt.get("experts", "legacy") == "legacy":
        adapt["experts"] = False
        adapt.setdefault("routers", True)
        if adapt.get("name") == "lora":
            _convert_targets(adapt, _adapted_paths(run), freezes=bool(model.get("freeze")))


def _convert_targets(adapt: Table, paths: Sequence[str], *, freezes: bool) -> None:
    """Up to 0.5.0, `peft` chose the layers of a mixture of experts, differently in each family. So name those that the
    run has trained, unless its targets select the same ones today."""
    targets = adapt.get("targets")
    if targets:
        adapt["routers"] = False  # it only affected the default targets
    matrices = [name for name in targets or _FEED_FORWARD if name in _EXPERT_MATRICES]
    if not paths or (_is_dense(paths, matrices) and not freezes):
        return
    adapt["routers"] = False
    adapt["targets"] = []
    for path in paths:
        is_stack = path.endswith(".experts")
        adapt["targets"] += [f"{path}.{name}" for name in matrices or _FEED_FORWARD] if is_stack else [path]


def _adapted_paths(run: Path | None) -> list[str]:
    """The modules with adapters. The plan names the same tensors as a checkpoint, of which a member may hold a part."""
    try:
        blocks = [] if run is None else json.loads((run / _PLAN).read_bytes())["blocks"]
        names = [piece["name"] for block in blocks for piece in block["slices"]]
    except OSError, ValueError, LookupError, TypeError:
        return []
    return sorted({match[1] for name in names if (match := _ADAPTED.search(name))})


def _is_dense(paths: Sequence[str], matrices: Sequence[str]) -> bool:
    """Whether no path is an expert's, and every layer among them has all of the `matrices`."""
    layers = dict[str, set[str]]()
    for path in paths:
        if layer := re.match(r".*?\.\d+\.", path):
            layers.setdefault(layer[0], set()).add(path.rpartition(".")[2])
    return not any("expert" in path for path in paths) and all(names.issuperset(matrices) for names in layers.values())


def _convert_mixing(mixing: Any) -> None:
    for algorithm in _algorithms(mixing):
        if algorithm.get("name") == "zero-one-adam":
            algorithm.pop("before_freeze", None)


def _algorithms(mixing: Any) -> Iterator[Table]:
    """The table of a synchronisation algorithm, and those within it. One that is only a name yields a new table."""
    if isinstance(mixing, str):
        yield {"name": mixing}
    elif isinstance(mixing, dict):
        yield mixing
        for inner in (mixing.get("between"), *(mixing.get("group") or ())):
            yield from _algorithms(inner)


def _gains_secure_aggregation(tables: Mapping[str, Any], run: Path | None) -> bool:
    """Whether a hosted run with private data has left it open, and has chosen nothing that excludes it."""
    mixing = tables.get("mixing", {})
    if run is None or not (run / "network").is_dir() or not tables["data"].get("private") or "secure" in mixing:
        return False
    if mixing.get("name") not in ("federated", "wireless-edge"):
        return False
    is_lossless = registry.split(mixing.get("codec", "none"))[0].partition("/")[0] in ("none", "zstd")
    return is_lossless and 1 not in (mixing.get("min_clients"), mixing.get("clients"))


def _predates_divergence_limit(tables: Mapping[str, Any]) -> bool:
    """A run from before 0.3.0 has no limit. If it was resumed since, it has 0 beside the other values of its time."""
    model = tables["model"]
    is_that_old = model.get("towers", True) and not model.get("share_prefixes")
    return is_that_old and not tables.get("run", {}).get("divergence_limit")


def _has_legacy_kernels(model: Mapping[str, Any]) -> bool:
    return model.get("kernels", "legacy") == "legacy"


def _has_other_tokens(tables: Mapping[str, Any]) -> bool:
    return tables["data"].get("rendering", 1) < 3


def _has_plain_outer_step(tables: Mapping[str, Any]) -> bool:
    return tables.get("optimizer", {}).get("outer_step", "plain") == "plain"


def _finds_head_by_width(tables: Mapping[str, Any]) -> bool:
    optimizer = tables.get("optimizer", {})
    return optimizer.get("name") == "muon" and optimizer.get("matrices", "by-width") == "by-width"


def _reads_csv(tables: Mapping[str, Any]) -> bool:
    return any(".csv" in file or ".tsv" in file for file in tables["data"].get("files", ()))
