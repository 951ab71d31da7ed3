"""A run's model in the caller's process. It is loaded on first use, and again only if there is another checkpoint."""

from __future__ import annotations

import gc
import os
import tempfile
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.errors import UserError
from shoal.launcher.model_source import model_source
from shoal.utils.terminal import echo
from shoal.utils.waiting import waiting

if TYPE_CHECKING:
    from torch import nn

    from shoal.evaluation.held_out import HeldOut
    from shoal.inference.answer_weights import Use
    from shoal.inference.answering import ModelSource
    from shoal.tasks._base import Predictor

_all_models: weakref.WeakSet[LoadedModel] = weakref.WeakSet()


def free_all() -> None:
    """Free the models that runs have kept, so that new workers have their memory. They are loaded again on demand."""
    for model in list(_all_models):
        model.close()


class LoadedModel:
    """The model of the run in `folder`. Its methods are those of `shoal.api.run.Run`."""

    def __init__(self, folder: Path, *, quiet: bool) -> None:
        self._folder = folder
        self._quiet = quiet
        self._stack = ExitStack()
        self._source: ModelSource | None = None
        self._checkpoints: Sequence[int] = ()
        weakref.finalize(self, self._stack.close)
        _all_models.add(self)

    def close(self) -> None:
        if self._source is None:
            return
        from shoal.devices.gpu import release_cache

        self._source = None
        self._stack.close()
        gc.collect()
        release_cache()

    def module(self) -> nn.Module:
        """A new one, which the caller may change. The one that answers is freed first."""
        from shoal.api.model_state import describe_training
        from shoal.inference.answer_weights import Use

        self.close()
        try:
            source = self._current_source()
            with waiting("loading the model", silent=self._quiet):
                model = source.local(Use.MODULE).model
                describe_training(model, source.prepared.job)
        finally:
            self.close()
        return model

    def held_out(self) -> HeldOut | None:
        """None if it cannot be computed in this process."""
        from shoal.evaluation.held_out import held_out_of

        with suppress(UserError), waiting("evaluating the checkpoint", silent=self._quiet):
            return held_out_of(self._current_source())
        return None

    def answer(self, prompt: Any, *, max_tokens: int | None, system: str | None, exact: bool) -> str:
        from shoal.core.tasks import load_task
        from shoal.inference.answer_weights import Use

        source = self._current_source()
        use = Use.chat(exact=exact)
        if not load_task(source.prepared.job).predicts:
            return self._generate(source, use, prompt, max_tokens=max_tokens, system=system)
        with waiting("loading the model", silent=self._quiet):
            predict = source.local(use).predictor()
        return _predicted(predict, prompt)

    def evaluate(
        self, paths: Sequence[str], *, limit: int | None, max_tokens: int | None, text_only: bool, sequence: int | None
    ) -> dict[str, Any]:
        from shoal.evaluation.runs import evaluate_run

        check_positive(limit=limit, max_tokens=max_tokens, sequence=sequence)
        source = self._current_source()
        with waiting("reading the data", silent=self._quiet) as tell:
            result = evaluate_run(
                source, paths, tell, limit=limit, max_tokens=max_tokens, text_only=text_only, sequence=sequence
            )
        if not self._quiet:
            written = "" if result.predictions is None else f"wrote {result.predictions}"
            echo("\n".join([*result.evaluation.lines(), written]).rstrip())
        return result.to_json()

    def score(self, tasks: str, *, limit: int | None) -> dict[str, Any]:
        from shoal.evaluation import harness
        from shoal.runtime.loop.folder import RunFolder

        check_positive(limit=limit)
        self.close()  # the harness loads its own copy
        names = harness.tasks_in(tasks)
        scores = harness.score_run(
            RunFolder(self._folder), names, step=None, peer=None, limit=limit, silent=self._quiet
        )
        if not self._quiet:
            echo("\n".join(scores.table().lines()))
        return scores.to_json()

    def _current_source(self) -> ModelSource:
        from shoal.core.state.checkpoint import committed
        from shoal.runtime.loop.folder import RunFolder

        checkpoints = committed(RunFolder(self._folder).checkpoints)
        if checkpoints != self._checkpoints:
            self.close()
            self._checkpoints = checkpoints
        if self._source is None:
            opened = model_source(self._folder, step=None, peer=None, stages=None, silent=True, is_command=False)
            self._source = self._stack.enter_context(opened)
        return self._source

    def _generate(self, source: ModelSource, use: Use, text: Any, *, max_tokens: int | None, system: str | None) -> str:
        from shoal.data.turns import USER, Turn
        from shoal.inference.answering import limited

        check_positive(max_tokens=max_tokens)
        if not isinstance(text, str) or not text.strip():
            raise UserError("must be a text that is not empty", key="prompt", value=text)
        if system and source.prompting.continues:
            raise UserError("the model continues text, without a chat template", key="system", hint="leave it out")
        prompting = source.prompting
        with waiting("loading the model", silent=self._quiet):
            answerer = source.answerer(use)
        prompting = limited(prompting, source.prepared.job, answerer)
        try:
            ids = prompting.ids(prompting.with_system([Turn(role=USER, content=text)], system))
            prompt = prompting.prompt(ids, max_tokens)
        except ValueError as error:
            raise UserError(f"it {error}", key="prompt") from error
        tokens = list[int]()
        with closing(answerer([prompt])) as replies, waiting("answering", silent=self._quiet) as progress:
            for reply in replies:
                progress(0, 0, reply.waiting or "answering")
                if reply.token is not None:
                    tokens.append(reply.token)
        return prompting.reply(ids, tokens, tools=None).answer


def _predicted(predict: Predictor, prompt: Any) -> str:
    """The likeliest label. A predictor takes a text, or the path of an image."""
    with tempfile.TemporaryDirectory() as folder:
        if not isinstance(prompt, str | os.PathLike):
            if not hasattr(prompt, "save"):
                raise UserError("must be a text, a path or a PIL image", key="prompt", value=prompt)
            path = Path(folder) / "image.png"
            prompt.convert("RGB").save(path)
            prompt = path
        prediction, *_ = predict(os.fspath(prompt))
    labels = prediction.fields.get("labels")
    return str(labels[0]["label"]) if labels else prediction.text


def check_positive(**counts: int | None) -> None:
    for name, count in counts.items():
        if count is not None and count < 1:
            raise UserError("must be at least 1", key=name, value=count)
