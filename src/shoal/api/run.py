"""`Run`: a handle on a run that is active or has ended."""

from __future__ import annotations

import html
import json
import math
import os
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal

from shoal.api import loaded_model
from shoal.api.display import Display, curve
from shoal.api.results import Results, read_history, results_of
from shoal.api.sessions import Report, Session, StoredSession
from shoal.errors import Notice, ShoalError, UserError
from shoal.hub import repositories
from shoal.runtime.loop.folder import RunFolder

if TYPE_CHECKING:
    from torch import nn

POLL_S = 0.05
INVITATION_S = 600.0
"""How long `Run.invitation` waits for this machine's workers to start."""

PathLike = str | os.PathLike[str]
Data = PathLike | Iterable[PathLike] | Iterable[Mapping[str, Any]] | Mapping[str, Any]
"""Files, folders, globs or a dataset on the Hub; or texts or records, such as a list of dicts, a pandas table, or a
``Dataset`` or ``DatasetDict`` of the `datasets` library."""
Callback = Callable[["Run", Report], object]


class Run:
    """A training run, from `shoal.finetune`, `shoal.start`, `shoal.join` or `shoal.open`.

    A run that this program has started trains in the background. Its output is printed while a method waits for it.
    It saves a checkpoint and stops at the end of a ``with`` block, and when the program exits.
    """

    def __init__(self, session: Session, *, quiet: bool = False) -> None:
        self._session = session
        self._quiet = quiet
        self._display = Display(session, quiet=quiet)
        self._working_folder = Path.cwd()
        self._final_results: Results | None = None
        self._has_tried_evaluating = False
        self._delivered = 0
        """The number of reports that callbacks have been given."""
        self._model: loaded_model.LoadedModel | None = None

    # ----------------------------------------------------------------------------------------------------- properties

    @property
    def folder(self) -> Path:
        """The run's folder, for `shoal.open` and for commands such as ``shoal report``."""
        assert self._session.folder is not None
        return self._session.folder

    @property
    def job(self) -> Path:
        """The job file that `shoal.finetune` has written, or else the run's own."""
        written = (self._working_folder / each["file"] for each in self._session.reports if each["kind"] == "job")
        return next(written, RunFolder(self.folder).job)

    @property
    def status(self) -> Literal["running", "done", "stopped", "failed"]:
        if not self._session.has_ended():
            return "running"
        if (summary := self._summary()) is not None:
            return summary["status"]
        return "stopped" if self._session.was_stopped else "failed"

    @property
    def history(self) -> list[dict[str, float]]:
        """One row per reported step, over all sessions, with ``step``, ``loss``, ``held_out_loss`` and the other
        numbers of its reports. ``pandas.DataFrame`` accepts it."""
        return [dict(row) for row in self._results().history]

    @property
    def steps(self) -> int:
        """The steps that are done; while the run is active, those that have been reported."""
        return self._results().steps

    @property
    def loss_before(self) -> float | None:
        """The held-out loss of a pretrained model before training."""
        return self._results().loss_before

    @property
    def loss(self) -> float | None:
        """The held-out loss of the checkpoint that is used, which is the best one; while the run is active, the latest
        one. None without held-out data. If the run has stopped before its first evaluation, this evaluates it."""
        return self._evaluated_results().loss

    @property
    def accuracy(self) -> float | None:
        """As `loss`, from 0 to 1, for classifiers and DPO."""
        return self._evaluated_results().accuracy

    @property
    def bits_per_byte(self) -> float | None:
        """`loss` in bits per byte of text, which does not depend on the tokenizer; None unless the data is raw text."""
        return self._evaluated_results().bits_per_byte

    @property
    def invitation(self) -> str:
        """The text with which another machine joins. It waits until this machine's workers have started.

        Raises:
            UserError: the run is not elastic, or has ended.
            TimeoutError: the workers have not started in time.
        """
        for has_ended in self._polls(INVITATION_S):
            if not has_ended and (invitation := self._session.invitation()) is not None:
                return invitation
        raise self._session.error() or UserError("the run has ended", file=str(self.folder), hint="resume it first")

    # ------------------------------------------------------------------------------------------------------- training

    def reports(self) -> Iterator[Report]:
        """The lines of ``--json`` as dicts, from the first one, as they arrive. The last is the summary.

        Raises:
            ShoalError: after the last one, if the run has failed.
        """
        position = 0
        for _ in self._polls(None):
            while position < len(self._session.reports):
                yield self._session.reports[position]
                position += 1
        self._conclude()

    def wait(self, timeout: float | None = None, *, callback: Callback | None = None) -> Run:
        """Wait for the end of the run. An interrupt, or an exception in `callback`, saves and stops it first.

        Args:
            timeout: in seconds.
            callback: called as ``callback(run, report)`` once for each of `reports`. It may call `stop`.

        Raises:
            TimeoutError: the run is still active, and continues.
            ShoalError: it has failed.
        """
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        try:
            for has_ended in self._polls(None):
                while callback is not None and self._delivered < len(self._session.reports):
                    self._delivered += 1
                    callback(self, self._session.reports[self._delivered - 1])
                if not has_ended and time.monotonic() >= deadline:
                    break
        except BaseException:
            self._stop_own_run()
            raise
        if not self._session.has_ended():
            raise TimeoutError(f"the run is still active after {timeout:g} s")
        self._conclude()
        return self

    def stop(self) -> None:
        """Save a checkpoint and stop, or leave an elastic run, as Ctrl-C does. An interrupt meanwhile stops at once.

        Raises:
            UserError: another program has started the run, and it is not elastic.
        """
        self._session.request_stop()
        try:
            for _ in self._polls(None):  # the launcher has deadlines of its own
                pass
        except KeyboardInterrupt:
            self._session.kill()
            raise

    def close(self) -> None:
        """Stop the run if this program has started it, and free the model that `answer` and `evaluate` have kept."""
        self._stop_own_run()
        if self._model is not None:
            self._model.close()

    def __enter__(self) -> Run:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    # ------------------------------------------------------------------------------------------------------ the model

    def answer(
        self, prompt: Any, *, max_tokens: int | None = None, system: str | None = None, exact: bool = False
    ) -> str:
        """The trained model's most likely answer to `prompt`, or a classifier's label. The model stays loaded.

        Args:
            prompt: a text; for a classifier of images, a path or a PIL image.
            max_tokens: the longest reply (default: as for ``shoal chat``). Its reasoning counts, but is not returned.
            system: the system prompt, or "" for none (default: as in training).
            exact: if the weights do not fit on the GPU, stream them instead of quantising them.

        Raises:
            UserError: the run has no checkpoint, or its model does not take this prompt.
        """
        return self._loaded().answer(prompt, max_tokens=max_tokens, system=system, exact=exact)

    def load(self) -> nn.Module:
        """A new copy of the trained model, on a GPU if one has room. Changing it does not change the run's.

        Given to `shoal.finetune`, it brings the tokenizer, chat template and system prompt of its training.

        Raises:
            UserError: the run has no checkpoint, or the model does not fit on this machine.
        """
        return self._loaded().module()

    def evaluate(
        self,
        data: Data | None = None,
        *,
        tasks: str | Sequence[str] = (),
        limit: int | None = None,
        max_tokens: int | None = None,
        text_only: bool = False,
        sequence: int | None = None,
    ) -> dict[str, Any]:
        """Score the base model and the trained one, print the table, and return what ``shoal evaluate --json`` prints.

        Args:
            data: in the form of the training data, or raw text (default: what was held out).
            tasks: instead of `data`, those of lm-evaluation-harness, or their files.
            limit: the most samples (default: 200; 2,000 to classify; about 1 MB of text).
            max_tokens: the longest answer (default: somewhat more than the data's longest).
            text_only: leave out the images, audio and video in `data`, instead of refusing it.
            sequence: tokens per window of a text in `data` (default: as in training).

        Raises:
            UserError: the run has no checkpoint, or the data has nothing to score.
        """
        from shoal.integrations import in_memory

        if tasks:
            if data is not None or max_tokens or text_only or sequence:
                raise UserError("only limit goes with them", key="tasks", hint="leave out the other arguments")
            return self._loaded().score(tasks if isinstance(tasks, str) else ",".join(tasks), limit=limit)
        paths = () if data is None else in_memory.paths_of(data, self.folder)
        return self._loaded().evaluate(
            paths, limit=limit, max_tokens=max_tokens, text_only=text_only, sequence=sequence
        )

    def export(self, out: PathLike | None = None, *, merge: bool = False, **options: Any) -> Path:
        """Write the adapter or the model for ``from_pretrained``, by default into the run's folder; return the folder.

        The export is loaded and compared with the trained model, unless ``check=False``.

        Args:
            merge: merge an adapter into its base model. A classifier's is always merged.
            options: the other options of ``shoal export``, such as ``gguf=True`` or ``push="user/name"``.

        Raises:
            UserError: the folder holds a model already or cannot be written, or the export fails that comparison.
        """
        from shoal.api.model_copies import FOLDER
        from shoal.inference.exporting import export_run

        result = export_run(self.folder, out=out, merge=merge or None, **options)
        if result.is_adapter:
            config = json.loads((result.folder / repositories.ADAPTER_CONFIG).read_bytes())
            base = Path(config.get("base_model_name_or_path") or "")
            if base.name and (copy := self.folder.parent.parent / FOLDER / base.name).is_dir():
                text = f"the adapter needs {copy}, the copy of the model that was given; merge=True needs nothing else"
                warnings.warn(text, Notice, stacklevel=2)
        return result.folder

    # -------------------------------------------------------------------------------------------------------- display

    def __repr__(self) -> str:
        known = self._results().loss
        loss = "" if known is None else f", held-out loss {known:.4f}"
        return f"<Run {self.folder}: {self.status} at step {self.steps:,}{loss}>"

    def _repr_html_(self) -> str:
        return f"<div>{html.escape(repr(self))}</div>{curve(self.history)}"

    # ------------------------------------------------------------------------------------------------------ internals

    def _await_start(self) -> Run:
        """Wait until the run has its folder, so that mistakes in its input are raised by the call that starts it."""
        try:
            for _ in self._polls(None):  # downloads have deadlines of their own
                if self._session.folder is not None:
                    return self
        except BaseException:
            self.stop()
            raise
        for report in self._session.reports:
            if report["kind"] == "connected":  # the invitation has updated a run that is active here
                return Run(StoredSession(RunFolder(Path(report["folder"]))), quiet=self._quiet)
        raise self._session.error() or ShoalError("the launcher has ended before the run began")

    def _polls(self, timeout_s: float | None) -> Iterator[bool]:
        """Show the run's output, and yield whether it has ended, until it has."""
        deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
        while True:
            has_ended = self._session.has_ended()
            self._display.update(has_ended=has_ended)
            if has_ended and self._session.folder is not None:
                self._results()  # before another session changes the folder
            yield has_ended
            if has_ended:
                return
            if time.monotonic() >= deadline:
                raise TimeoutError(f"the run's workers have not started within {timeout_s:g} s")
            time.sleep(POLL_S)

    def _conclude(self) -> None:
        if (error := self._session.error()) is not None:
            raise error

    def _stop_own_run(self) -> None:
        if self._session.is_own:
            self.stop()

    def _summary(self) -> Report | None:
        return next((report for report in reversed(self._session.reports) if report["kind"] == "summary"), None)

    def _results(self) -> Results:
        if self._final_results is not None:
            return self._final_results
        has_ended = self._session.has_ended()
        results = results_of(read_history(RunFolder(self.folder)), self._summary())
        if has_ended:
            self._final_results = results
        return results

    def _evaluated_results(self) -> Results:
        results = self._results()
        if results.loss is not None or self._has_tried_evaluating or self.status != "stopped" or not results.steps:
            return results
        held_out = self._loaded().held_out()
        self._has_tried_evaluating = True
        if held_out is not None and held_out.step == results.steps:  # otherwise another session has gone on
            results = replace(
                results, loss=held_out.loss, accuracy=held_out.accuracy, bits_per_byte=held_out.bits_per_byte
            )
            self._final_results = results
        return results

    def _loaded(self) -> loaded_model.LoadedModel:
        if self._model is None:
            self._model = loaded_model.LoadedModel(self.folder, quiet=self._quiet)
        return self._model
