"""What a launcher checks and hides for a job with ``data.private``, and the data of ``shoal join --data``."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence

from shoal.core import loading, private
from shoal.data.accounting import accounting_of, escaped
from shoal.errors import Notice, UserError
from shoal.job import Job, validate_options
from shoal.job.data import Clients, Data
from shoal.mixing import federated, traits_of
from shoal.mixing._federated_options import PLAIN_UPDATES
from shoal.utils import registry, toml
from shoal.utils.text import plural

PLACEHOLDER = "private"
"""Stands for the host's files in the job that members receive."""


def checked(job: Job, peers: Sequence[str], *, hosted: bool, launched: bool) -> Job:
    """`job` if its data is not private or can stay so. Workers of one machine split its data, by default at random.

    Args:
        hosted: `peers` are this machine's workers in a hosted run.
        launched: they were started by torchrun or a similar launcher.

    Raises:
        UserError: it cannot.
    """
    if not job.data.private:
        return job
    if not traits_of(job.mixing.name, job.options.get("mixing")).federated:
        problem = "it shares gradients or local models, from which private records can be reconstructed"
        raise job.error("mixing.name", problem, hint='write "federated", or leave it out')
    if hosted:
        _check_hosted(job)
        return job
    if job.data.split is None:
        if launched:
            hint = "use `shoal host` and `shoal join --data`; to split one dataset instead, set data.clients"
            raise job.error("data.private", "workers of an external launcher have no data of their own", hint=hint)
        job = job.with_values({"data.clients": Clients(by="random")})
    private.overview(job, loading.load_corpus(job), peers)
    return job


def secured(job: Job) -> Job:
    """The job of a new hosted run, with secure aggregation if its data is private and it leaves that open.

    The run's job thus always states it. One that does not was stored when plain updates were the default.

    Raises:
        UserError: its algorithm or codec needs single updates.
    """
    if not job.data.private or "secure" in job.mixing.extra:
        return job
    if not isinstance(job.options.get("mixing"), federated.Options):  # the user's own protocol
        return job
    job = job.with_values({"mixing.secure": True})
    validate_options(job)
    strategy = registry.strategy("mixing", job.mixing.name)
    for name in ("encode", "decode", "aggregate"):
        if getattr(strategy, name, None) is not getattr(federated.Federated, name):
            problem = f"its method `{name}` needs single members' updates, which secure aggregation hides"
            raise job.error("mixing.name", problem, hint=PLAIN_UPDATES)
    return job


def _check_hosted(job: Job) -> None:
    if job.data.split is not None:
        problem = "each member of an elastic run brings its own data"
        hint = "write data.private = true instead"
        raise job.error("data.clients", problem, hint=hint, shown=False)
    if job.data.source == "stdlib":
        raise job.error("data.private", "the job has no data of its own", hint="set data.source and data.files")
    undeclared = job.data.labels is None and ":" not in job.data.source
    if undeclared and (labels := getattr(loading.load_corpus(job), "labels", None)):
        problem = "the members of a private run must agree on the classes, whose names are sent to all of them"
        raise job.error("data.labels", problem, hint=f"list them all; your data has {toml.inline(labels[:50])}")


def refuse_less_privacy(agreed: Job, current: Job) -> None:
    """Keep a returning member from adopting settings that reveal more of its data than those it has `agreed` to.

    Raises:
        UserError: the members have resumed the run with such settings.
    """
    old = agreed.options.get("mixing")
    new = current.options.get("mixing")
    if not agreed.data.private or not isinstance(old, federated.Options):
        return
    if agreed.mixing.name != current.mixing.name or not isinstance(new, federated.Options):
        weaker = {"name": (agreed.mixing.name, current.mixing.name)}
    else:
        weaker = _weaker_options(old, new)
    for key, (before, now) in weaker.items():
        change = "is no longer set" if now is None else f"was {toml.inline(before)} and is now {toml.inline(now)}"
        problem = f"the run was resumed with settings that may reveal more of your data: it {change}"
        hint = "ask the members to restore it, or accept it by joining with an invitation and --data"
        raise UserError(problem, key=f"mixing.{key}", hint=hint)


def _weaker_options(old: federated.Options, new: federated.Options) -> dict[str, tuple[object, object]]:
    """The old and the new value of each option that protects updates less than before."""
    options: dict[str, tuple[bool, object, object]] = {
        "secure": (old.secure and not new.secure, old.secure, new.secure),
        "min_clients": (new.fewest < old.fewest, old.fewest, new.fewest),
        "personal": (not {*old.personal} <= {*new.personal}, [*old.personal], [*new.personal]),
        "privacy": (old.privacy is not None and new.privacy is None, old.privacy, None),
    }
    if old.privacy and new.privacy:  # less noise alone only spends the same budget sooner
        options["privacy.epsilon"] = new.privacy.epsilon > old.privacy.epsilon, old.privacy.epsilon, new.privacy.epsilon
        options["privacy.delta"] = new.privacy.delta > old.privacy.delta, old.privacy.delta, new.privacy.delta
    return {key: (before, now) for key, (weaker, before, now) in options.items() if weaker}


def workers_of(job: Job, workers: int | None) -> int | None:
    """The number of this machine's workers in a hosted run.

    Raises:
        UserError: several would train on the same private data.
    """
    if job.data.private and workers not in (None, 1):
        problem = "a member with private data has one worker, or its data would count several times"
        raise UserError(problem, key="--workers", value=workers, hint="leave it out")
    return 1 if job.data.private else workers


def public(data: Data) -> Data:
    """The ``[data]`` table without this machine's file names."""
    return data.model_copy(update={"files": [PLACEHOLDER] if data.files else [], "validation": None})


def with_files(job: Job, files: Sequence[str]) -> Job:
    """The run's `job` with the `files` of ``--data``.

    Raises:
        UserError: the run needs files and there are none, or the reverse.
    """
    if files and not job.data.private:
        problem = "this run's data is not private: all members train on the host's"
        raise UserError(problem, key="--data", hint="leave it out, or ask the host to set data.private")
    if not job.data.private:
        return job
    if files and not job.data.files:
        raise UserError(f"this run reads no files; {job.data.source} loads its data", key="--data", hint="leave it out")
    if job.data.files and not files:
        kind = {"files": "plain text", "images": "a folder of images per class"}.get(job.data.source, "records")
        hint = f"join again with --data PATH ({kind}); it stays on this machine"
        raise UserError("each member of this run trains on its own private data", key="--data", hint=hint)
    return job.with_values({"data.files": list(files), "data.validation": None})


def own_terms(job: Job) -> str:
    """Load a member's private data, and return its `shoal.core.private.terms_of`.

    Raises:
        UserError: it cannot be used.
    """
    try:
        return private.terms_of(job, loading.load_corpus(job))
    except UserError as error:
        if error.key not in ("data", "data.files"):
            raise
        where = {"file": error.file, "line": error.line}
        raise UserError(error.problem, key="--data", value=error.value, hint=error.hint, **where) from error


def refuse_mostly_dropped(job: Job) -> None:
    """Keep a member from entering with a small part of the data that its user has named.

    Raises:
        UserError: the run's settings drop most of its records.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # `own_terms` has shown them
        accounting = accounting_of(loading.load_corpus(job))
    if accounting is None:
        return
    kept = sum(each.count for each in accounting.kept.values())
    dropped = sum(each.count for each in accounting.dropped.values())
    if dropped <= kept:
        return
    reason = max(accounting.dropped, key=lambda reason: accounting.dropped[reason].count)
    problem = f"the run would drop {dropped:,} of your {plural(kept + dropped, accounting.unit)}: {escaped(reason)}"
    hint = "correct them, or name a file without them"
    if f"{job.data.sequence} tokens" in reason.replace(",", ""):
        needed = 32 * math.ceil(accounting.length(0.99) / 32)
        setting = f"--set data.sequence={needed}" if needed > job.data.sequence else "a longer data.sequence"
        hint = f"ask the host for a new run with {setting}, or name a file without them"
    raise UserError(problem, key="--data", hint=hint)


def protection(job: Job) -> str:
    """How the updates of a private run's members are protected, in one line."""
    options = job.options.get("mixing")
    if not isinstance(options, federated.Options):
        return "privacy: no secure aggregation, so other members see your updates; no differential privacy"
    secure = "secure aggregation" if options.secure else "no secure aggregation, so other members see your updates"
    group = f"a round needs at least {plural(options.fewest, 'update')}"
    if options.secure and options.fewest == 2:
        group += ", and of only two members each can infer the other's"
    noise = "no differential privacy"
    if options.privacy is not None:
        noise = f"differential privacy up to ε {options.privacy.epsilon:g} at δ {options.privacy.delta:g}"
    return f"privacy: {secure}; {group}; {noise}"
