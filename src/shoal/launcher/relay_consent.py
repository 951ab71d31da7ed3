"""Offers the public relays to a host behind a router, and remembers the answer.

This precedes the loading of torch and of the model, so that the user is still at the keyboard.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from shoal.club.local_network import PUBLIC_RELAY, is_behind_router
from shoal.launcher import questions
from shoal.launcher.events import Advice, Emit, Prompt
from shoal.launcher.spec import Elastic
from shoal.utils import system
from shoal.utils.files import write_whole

ANSWER_S = 60.0
"""Without an answer by then, the run starts without a relay, and the next one asks again."""
_BEHIND_ROUTER = "this machine is behind a router: unless that opens a port, other networks cannot reach it"
_QUESTION = f"""\
{_BEHIND_ROUTER}.
The public relays of iroh's makers can introduce your friends to it. They see the members' IP addresses, and when and
how much they send, but no content. They are rate-limited, and meant for development and testing.
Use them for the runs that you host? [y/n]"""


def with_consent(placement: Elastic, emit: Emit, *, resumes: bool = False, asks: bool = True) -> Elastic:
    """A host's `placement`, with the public relays if it may need them and its user has agreed.

    Args:
        resumes: the run may have stored options of its own, which stay as they are.
        asks: False if the host's loans provide a relay. Then only a stored answer counts.
    """
    if resumes or placement.relays or placement.address or not is_behind_router():
        return placement
    consent = _stored_answer()
    if asks and consent is None and questions.is_interactive():
        consent = _ask(emit)
    elif asks and not consent:
        emit(Advice(f"{_BEHIND_ROUTER}; `--relay {PUBLIC_RELAY}` connects two homes without a server of your own"))
    return replace(placement, relays=(PUBLIC_RELAY,)) if consent else placement


def _answer_file() -> Path:
    return system.user_folder("config") / "public-relay"


def _stored_answer() -> bool | None:
    with suppress(OSError, ValueError):
        return questions.ANSWERS.get(_answer_file().read_text(encoding="utf-8-sig").strip().lower())
    return None


def _ask(emit: Emit) -> bool:
    emit(Prompt(_QUESTION))
    consent = questions.ANSWERS.get(_typed_line().strip().lower())
    if consent is None:
        emit(Advice("neither yes nor no: this run uses no public relay"))
        return False
    path = _answer_file()
    with suppress(OSError):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(path, "yes\n" if consent else "no\n")
        emit(Advice(f"to be asked again, delete {path}"))
    return consent


def _typed_line() -> str:
    return questions.typed_line(ANSWER_S)
