"""Chooses the run that a job resumes, among those of its name.

An elastic run gives its data, or updates that were trained on it, to its members. So data enters such a run only if it
was in it before, or if the user names both the run and the data.
"""

from __future__ import annotations

from collections.abc import Sequence

from shoal.core import inputs
from shoal.core.state import checkpoint
from shoal.errors import UserError
from shoal.job.paths import DATA_KEYS, MODEL_KEYS, absolute
from shoal.preparation.resumed_inputs import has_same_corpus, other_key
from shoal.preparation.stored_runs import Request, World
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.loop.resume_checks import refuse_other_job, trained_by
from shoal.utils.system import quoted
from shoal.utils.text import plural

LISTED = 5
"""The runs that a refusal describes."""


def chosen_run(candidates: Sequence[Request], world: World) -> Request | None:
    """The first of the `candidates` that has the job's data, preferably with its model and settings too.

    If none has, a run with fixed membership is returned all the same, so that its difference can be named.

    Raises:
        UserError: the data might enter an elastic run that the user did not choose for it.
    """
    candidates = [each for each in candidates if not each.moves or _has_same_inputs(each)]
    if not candidates:
        return None
    if world != "open":
        return _best(candidates, as_written=True) or candidates[0]
    readable = [each for each in candidates if each.stored is not None]
    private = [each for each in readable if each.stored and each.stored.data.private and each.job.data.private]
    shared = [each for each in readable if each.stored and not (each.stored.data.private or each.job.data.private)]
    chosen = _best(shared, as_written=False) or _only_private(private)
    if chosen is None:
        raise _no_run_of_this_data(candidates)
    return chosen


def has_same_settings(candidate: Request) -> bool:
    """Whether the job could go on from a checkpoint of the run."""
    try:
        _refuse_other_settings(candidate)
    except UserError:
        return False
    return not other_key(candidate, MODEL_KEYS, as_written=True)


def _has_same_inputs(candidate: Request) -> bool:
    if candidate.stored is None or other_key(candidate, MODEL_KEYS, as_written=False):
        return False
    return not other_key(candidate, DATA_KEYS, as_written=False) or has_same_corpus(candidate)


def _best(candidates: Sequence[Request], *, as_written: bool) -> Request | None:
    same_data = [each for each in candidates if each.stored and not other_key(each, DATA_KEYS, as_written)]
    same_data = same_data or [each for each in candidates if has_same_corpus(each)]
    return next(iter(_most_alike(same_data)), None)


def _most_alike(candidates: Sequence[Request]) -> Sequence[Request]:
    """Those whose settings the job keeps; otherwise those of which it changes only the rate or the clipping; or all."""
    possible = [each for each in candidates if has_same_settings(each)]

    def is_unchanged(each: Request) -> bool:
        return {"optimizer.lr", "optimizer.clip"}.isdisjoint(each.changes(each.job))

    return [*filter(is_unchanged, possible)] or possible or candidates


def _only_private(candidates: Sequence[Request]) -> Request | None:
    """The only run that has had the job's private data: files of the same contents, or else of the same paths."""
    same_contents = list[Request]()
    same_paths = list[Request]()
    for each in candidates:
        assert each.stored is not None
        record = inputs.record_in(each.stored.inputs)
        has_paths = not other_key(each, ("data.files", "data.source"), as_written=False)
        if (record and record.digest and record.digest == inputs.contents_of(each.job)) or (has_paths and not record):
            same_contents.append(each)
        elif has_paths:
            same_paths.append(each)
    matches = _most_alike(same_contents or same_paths)
    matches = [each for each in matches if not each.omits_settings] or matches
    if len(matches) > 1:
        problem = f"this private data is in {plural(len(matches), 'run')}, whose members may differ: {_listed(matches)}"
        raise UserError(problem, key="--resume", hint="name one, with `shoal host RUN --resume`")
    if matches and matches[0].has_checkpoint:
        _refuse_other_settings(matches[0])  # now, since a run in progress would be joined with its own settings
    return next(iter(matches), None)


def _no_run_of_this_data(candidates: Sequence[Request]) -> UserError:
    job = candidates[0].job
    if job.data.private:
        problem = f"this private data was given to no run of this name: {_listed(candidates)}"
        options = "".join(f" --data {quoted(path)}" for path in absolute(job.data.files, job.base))
        hint = f"to give it to one and its members, type `shoal join RUN{options}`; or start a new run without --resume"
    else:
        problem = f"no run of this name shares this data with its members: {_listed(candidates)}"
        hint = "continue one with `shoal host RUN --resume`, or start a new run without --resume"
    return job.error("data.files", problem, hint=hint, shown=False)


def _listed(candidates: Sequence[Request]) -> str:
    """Each run with its data, its newest checkpoint and the members that it has met."""
    texts = list[str]()
    for each in candidates[:LISTED]:
        assert each.folder is not None
        facts = list[str]()
        if each.stored is not None and each.stored.data.source == "tokens":
            facts.append("tokenised data")
        elif each.stored is not None:
            facts.append(" ".join(each.stored.data.files) or each.stored.data.source)
        steps = checkpoint.committed(each.folder.checkpoints)
        facts.append(f"step {steps[-1]:,}" if steps else "no checkpoint")
        members = [contact.peer for contact in NetworkFolder(each.folder.root).contacts()]
        facts.append(f"with {' and '.join(members)}" if members else "nobody has joined")
        texts.append(f"{each.folder.root} ({', '.join(facts)})")
    if len(candidates) > LISTED:
        texts.append(f"and {len(candidates) - LISTED} more")
    return ", ".join(texts)


def _refuse_other_settings(candidate: Request) -> None:
    assert candidate.stored is not None and candidate.folder is not None
    where = str(candidate.folder.checkpoints)
    refuse_other_job(trained_by(candidate.stored), trained_by(candidate.job), where=where)
