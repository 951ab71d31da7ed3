"""A prompt for an active run ends with a clear error when the run's disk is full."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import NoReturn

import pytest

from shoal.errors import UserError
from shoal.models.generation.decoding import Prompt
from shoal.processes import mailbox
from shoal.runtime.loop.chat_session import Reply

PROMPT = Prompt(ids=(1, 2), max_tokens=2, context=8)


def no_space(*arguments: object, **keywords: object) -> NoReturn:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_prompt_that_cannot_be_written_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mailbox, "write_whole", no_space)
    with mailbox.FolderMailbox(tmp_path), pytest.raises(UserError, match="No space left on device; free some"):
        list(mailbox.Workers(tmp_path, 60, lambda: True)([PROMPT]))


def test_a_reply_that_cannot_be_written_ends_the_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with mailbox.FolderMailbox(tmp_path) as worker:

        def answer_on_a_full_disk() -> bool:
            request = worker.take()
            assert request.prompts == [PROMPT] and worker.take() is None
            with monkeypatch.context() as patch:
                patch.setattr(Path, "open", no_space)
                request.reply(Reply(token=3))
            return True

        with pytest.raises(mailbox.NoAnswer, match="is the disk full"):
            list(mailbox.Workers(tmp_path, 60, answer_on_a_full_disk)([PROMPT]))
