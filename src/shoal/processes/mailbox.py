"""How a command reaches the workers of an active run on this machine: through files in its folder.

chat/               exists while workers take prompts
  NAME/             one request; locked by the command that waits for it, and deleted afterwards
    prompts.json
    replies.jsonl   created by the worker that has taken it
"""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from pydantic import TypeAdapter

from shoal.errors import ShoalError, UserError
from shoal.models.generation.decoding import Prompt
from shoal.processes.answerer import Answerer, Replies
from shoal.roster.active_runs import is_going_on
from shoal.runtime.loop.chat_session import Reply
from shoal.utils.files import write_whole
from shoal.utils.system import locked

FOLDER = "chat"
PROMPTS = "prompts.json"
REPLIES = "replies.jsonl"
POLL_S = 0.02


class NoAnswer(ShoalError):
    """The workers of a run could not complete an answer."""

    code = "peer"
    exit_status = 3


class FolderMailbox:
    """A worker's side; see `shoal.runtime.loop.chat.Mailbox`. No file error ends the run."""

    def __init__(self, run: Path) -> None:
        self._root = run / FOLDER

    def __enter__(self) -> FolderMailbox:
        with suppress(OSError):
            self._root.mkdir(exist_ok=True)
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        with suppress(OSError):  # a command may still be reading its replies
            self._root.rmdir()

    def take(self) -> FolderRequest | None:
        with suppress(OSError):
            for folder in sorted(self._root.iterdir()):
                request = FolderRequest(folder)
                if (folder / PROMPTS).exists() and request.wanted() and request.claim():
                    return request
        return None


@dataclass(slots=True)
class FolderRequest:
    """See `shoal.runtime.loop.chat.UserRequest`."""

    folder: Path
    prompts: Sequence[Prompt] = ()

    def claim(self) -> bool:
        """Read the prompts, unless a worker of this machine has taken them."""
        try:
            (self.folder / REPLIES).touch(exist_ok=False)
            self.prompts = TypeAdapter(list[Prompt]).validate_json((self.folder / PROMPTS).read_bytes())
        except FileExistsError:
            return False
        except ValueError:
            self.reply(Reply(error="the workers cannot read the prompt; they may run another version of Shoal"))
        return bool(self.prompts)

    def reply(self, reply: Reply) -> None:
        try:
            with (self.folder / REPLIES).open("a", encoding="utf-8") as file:
                file.write(json.dumps(asdict(reply)) + "\n")
        except OSError:
            shutil.rmtree(self.folder, ignore_errors=True)  # this tells the command, and needs no disk space

    def wanted(self) -> bool:
        """Also deletes the files of a command that was killed."""
        with suppress(OSError):
            if is_going_on(self.folder):
                return True
            shutil.rmtree(self.folder)
        return False


def is_open(run: Path) -> bool:
    """Whether workers of this machine take prompts for the run in this folder."""
    return (run / FOLDER).is_dir() and is_going_on(run)


@dataclass(frozen=True)
class Workers(Answerer):
    """Asks the workers of the run in the folder `run`.

    Args:
        within: the longest wait for a reply, in seconds.
        alive: whether the workers still run.
        failure: why they have ended, if that is known.
    """

    run: Path
    within: float
    alive: Callable[[], bool]
    failure: Callable[[], NoAnswer] | None = None

    def submit(self, prompts: Sequence[Prompt]) -> Replies:
        try:
            yield from _ask(self.run, prompts, self.within, self.alive)
        except NoAnswer:
            if self.failure is None or self.alive():
                raise
            raise self.failure() from None

    def advance(self) -> None:
        time.sleep(POLL_S)


def _ask(run: Path, prompts: Sequence[Prompt], within: float, alive: Callable[[], bool]) -> Replies:
    """The replies of the run's workers.

    Raises:
        NoAnswer: they report a failure, end, or stay silent.
        UserError: the prompts cannot be written.
    """
    ended = NoAnswer("the run's workers ended before the answer was complete")
    try:
        folder = Path(tempfile.mkdtemp(prefix=f"{time.time_ns()}-", dir=run / FOLDER))
    except FileNotFoundError:
        raise ended from None
    except OSError as error:
        raise _unwritable(run, error) from error
    try:
        with locked(folder):
            try:
                write_whole(folder / PROMPTS, json.dumps([asdict(prompt) for prompt in prompts]))
            except OSError as error:
                raise _unwritable(run, error) from error
            unfinished = len(prompts)
            for line in _lines(folder / REPLIES, within, alive):
                if line is None:
                    yield None
                    continue
                reply = Reply(**json.loads(line))
                if reply.error:
                    raise NoAnswer(reply.error)
                yield reply
                unfinished -= bool(reply.ending)
                if not unfinished:
                    return
        raise ended
    except FileNotFoundError:
        raise ended from None
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _unwritable(run: Path, error: OSError) -> UserError:
    return UserError(f"cannot be written: {error.strerror}", file=str(run / FOLDER), hint="free some disk space there")


def _lines(file: Path, within: float, alive: Callable[[], bool]) -> Iterator[bytes | None]:
    """The complete lines of a file that grows, until its writer has ended; None while there is no new one."""
    done = 0
    until = time.monotonic() + within
    running = True
    while running:
        running = alive()
        with suppress(FileNotFoundError), file.open("rb") as content:
            content.seek(done)
            for line in content.read().split(b"\n")[:-1]:
                yield line
                done += len(line) + 1
                until = time.monotonic() + within
        if not file.parent.exists():
            raise NoAnswer(f"the run's workers cannot write their answer to {file.parent.parent}; is the disk full?")
        if time.monotonic() > until:
            raise NoAnswer(f"the run's workers have not replied for {within:g} s (run.wait_deadline)")
        yield None
