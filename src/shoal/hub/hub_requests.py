"""Requests to the Hugging Face Hub through `huggingface_hub`, and what their failures mean.

The library has timeouts for files, resumes their downloads, and repeats most requests after a backoff. `supervised`
adds the deadlines that it lacks, and `retried` repeats what it does not: the description of a repository, and a
download that meets a server error.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from http import HTTPStatus
from typing import Any

from shoal.errors import UserError
from shoal.utils import cancellation
from shoal.utils.installation import install_command
from shoal.utils.text import printable

ANSWER_S = 20.0
"""Deadline for the Hub to describe a repository, or to continue a range of a file."""
SILENCE_S = 60.0
"""The timeout of requests to which the library gives none, such as listings and uploads."""
LONGEST_TIMEOUT_S = 300
"""Mirrors advise an ``HF_HUB_ETAG_TIMEOUT`` of decades."""
OUTAGE_S = 120.0
FIRST_CONTACT_S = 5.0
"""How long a failed request is repeated, if the Hub has answered this process before, and if it has not."""
RATE_LIMIT_S = 330.0
"""The longest wait for the end of a rate limit, which the Hub counts in windows of five minutes."""
RETRY_S = 1.0
LONGEST_RETRY_S = 15.0
TOKEN_HINT = "run `hf auth login` or set HF_TOKEN"


@cache
def library() -> Any:
    """`huggingface_hub`. Raises a `UserError` if it is not installed."""
    try:
        import huggingface_hub
        import huggingface_hub.constants
        import huggingface_hub.errors
        import huggingface_hub.utils
    except ImportError as error:
        raise UserError("names on the Hub need huggingface_hub", hint=install_command("hf")) from error
    constants = huggingface_hub.constants
    constants.HF_HUB_DISABLE_SYMLINKS_WARNING = True  # a paragraph on every Windows; copies work too
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, LONGEST_TIMEOUT_S)
    os.environ.setdefault("HF_XET_CLIENT_READ_TIMEOUT", f"{SILENCE_S:.0f}s")  # it tries six times, for 300 s by default
    return huggingface_hub


class _WaitTooLong(OSError):
    """The Hub's `response` asks for a wait that would outlast `RATE_LIMIT_S`. The library does not repeat it."""

    def __init__(self, response: Any) -> None:
        super().__init__(f"status {response.status_code} for more than five minutes")
        self.response = response


class _Hooks:
    """Sees the library's requests, responses and log. Unless it has `users`, it leaves those of a program alone."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.users = 0
        self.was_reached = False
        self.limited_since: float | None = None
        self._announced_at = -math.inf

    def attach(self) -> None:
        hooks = library().get_session().event_hooks
        if self._before not in hooks["request"]:
            hooks["request"].append(self._before)
            hooks["response"].append(self._after)
        for handler in logging.getLogger("huggingface_hub").handlers:
            handler.addFilter(self._is_logged)

    def _before(self, request: Any) -> None:
        if self.users:
            cancellation.check()
            timeouts = request.extensions["timeout"]
            request.extensions["timeout"] = {phase: limit_s or SILENCE_S for phase, limit_s in timeouts.items()}

    def _after(self, response: Any) -> None:
        self.was_reached = True
        now = time.monotonic()
        is_limited = response.status_code == HTTPStatus.TOO_MANY_REQUESTS
        self.limited_since = (self.limited_since or now) if is_limited else None
        waited_s = now - (self.limited_since or now)
        if self.users and response.is_error and waited_s + _requested_wait_s(response) > RATE_LIMIT_S:
            raise _WaitTooLong(response)

    def _is_logged(self, _: logging.LogRecord) -> bool:
        """The library logs each retry. Failures are explained, so that is shown only if the user has asked for it."""
        if self.users:
            self.before_retry()
        return not self.users or "HF_HUB_VERBOSITY" in os.environ

    def before_retry(self) -> None:
        """Say why nothing happens. It is not a `Notice`, which is hidden while a job is chosen."""
        self.attach()  # the library replaces its client after a failed connection
        if self.limited_since is not None and time.monotonic() - self._announced_at > RATE_LIMIT_S:
            self._announced_at = time.monotonic()
            sys.stderr.write(f"waiting up to five minutes for the Hub's rate limit; for a higher one {TOKEN_HINT}\n")


_hooks = _Hooks()


def _requested_wait_s(response: Any) -> int:
    limit = library().utils.parse_ratelimit_headers(response.headers)
    if response.status_code == HTTPStatus.TOO_MANY_REQUESTS and limit is not None and limit.remaining == 0:
        return limit.reset_in_seconds
    wait = response.headers.get("Retry-After", "")
    return int(wait) if wait.isdecimal() else 0


@contextmanager
def supervised() -> Iterator[None]:
    """In this context the library is quiet, each request has a timeout, and none waits beyond `RATE_LIMIT_S`."""
    with _hooks.lock:
        _hooks.attach()
        if not _hooks.users:
            _hooks.limited_since = None
        _hooks.users += 1
    try:
        yield
    finally:
        with _hooks.lock:
            _hooks.users -= 1


def retried[T](request: Callable[[], T], *, is_patient: bool = True) -> T:
    """The result of `request`, which is `supervised`. If `is_patient`, it is repeated while its failure may pass."""
    failing_since = None
    wait_s = RETRY_S
    with supervised():
        while True:
            try:
                return request()
            except Exception as error:
                failing_since = failing_since or time.monotonic()
                if not is_patient or time.monotonic() + wait_s - failing_since > _patience_s(error):
                    raise
            _hooks.before_retry()
            cancellation.sleep(wait_s)
            wait_s = min(2 * wait_s, LONGEST_RETRY_S)


def _patience_s(error: BaseException) -> float:
    was_reached = _hooks.was_reached and not library().constants.HF_HUB_OFFLINE
    if is_caused_by(error, _WaitTooLong) or not is_transient(error, was_reached=was_reached):
        return 0.0
    if refusal_status(error) == HTTPStatus.TOO_MANY_REQUESTS:
        return RATE_LIMIT_S
    return OUTAGE_S if _hooks.was_reached else FIRST_CONTACT_S


def is_transient(error: BaseException, *, was_reached: bool) -> bool:
    """Whether the same request may succeed a little later.

    Args:
        was_reached: the Hub has answered before. Otherwise a failure to connect means that this machine has no access.
    """
    if (status := _status(error)) is not None:
        is_busy = status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
        return is_busy or _is_from_storage(error) or status >= HTTPStatus.INTERNAL_SERVER_ERROR
    client = library().utils.httpx
    if is_caused_by(error, client.TimeoutException, client.ReadError, client.RemoteProtocolError):
        return True
    is_unreachable = is_caused_by(error, client.TransportError, ConnectionError)
    return is_unreachable and was_reached


def _causes(error: BaseException | None) -> list[BaseException]:
    return [] if error is None else [error, *_causes(error.__cause__)]


def is_caused_by(error: BaseException, *kinds: type[BaseException]) -> bool:
    return any(isinstance(cause, kinds) for cause in _causes(error))


def _status(error: BaseException) -> int | None:
    codes = (getattr(getattr(cause, "response", None), "status_code", None) for cause in _causes(error))
    return next(filter(None, codes), None)


def _is_from_storage(error: BaseException) -> bool:
    """Whether the Hub has granted the request, and the server to which it has redirected has failed it."""
    responses: list[Any] = [getattr(cause, "response", None) for cause in _causes(error)]
    return any(
        response.url.netloc != response.history[0].url.netloc and "X-Error-Code" not in response.headers
        for response in responses
        if getattr(response, "history", None)
    )


def refusal_status(error: BaseException) -> int | None:
    """The HTTP status with which the Hub refused; None if it failed or did not answer."""
    status = _status(error)
    return status if status == 429 or (status in (401, 403, 404) and not _is_from_storage(error)) else None


def summary(error: BaseException) -> str:
    """The HTTP status of `error`, or else the kind of its first cause and the beginning of its message."""
    if (status := _status(error)) is not None:
        return f"HTTP status {status}"
    cause = _causes(error)[-1]
    return printable(f"{type(cause).__name__}: {cause}".partition("\n")[0][:160])


def denial(error: BaseException) -> tuple[str, str] | None:
    """The problem and a hint, if the Hub has refused because of a rate limit or the token's permissions."""
    if refusal_status(error) == HTTPStatus.TOO_MANY_REQUESTS:
        hint = f"try again in a few minutes; for a higher limit {TOKEN_HINT}"
        return "the Hugging Face Hub limits this machine's requests", hint
    if refusal_status(error) != HTTPStatus.FORBIDDEN:
        return None
    messages = filter(None, (getattr(cause, "server_message", None) for cause in _causes(error)))
    message = " ".join(next(messages, "403 Forbidden").split())[:300]
    hint = f"check the name, and your token's permissions at {library().constants.ENDPOINT}/settings/tokens"
    return f"the Hugging Face Hub refuses access ({printable(message)})", hint
