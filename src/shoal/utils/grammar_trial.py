"""Compiles a grammar in a process of its own: ``python -m shoal.utils.grammar_trial SECONDS < GRAMMAR``.

llguidance recurses and searches without a bound on some grammars, and a stack overflow in it ends the whole process. So
a grammar is compiled for use only after it has been compiled here, with half the stack.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

from shoal.utils.imports import module_command

CPU_S = 3.0
"""The processor time that compiling may take."""
DEADLINE_S = 60.0
STACK_BYTES = 16 << 20
REMEMBERED = 4096
"""Grammars that have passed, and are not tried again."""
_TOO_SLOW = 3
"""An exit status."""

_passed = set[bytes]()
_starting = threading.Lock()


class ByteTokens:
    """A tokenizer whose tokens are bytes, as llguidance takes one."""

    eos_token_id = 0
    bos_token_id = None
    special_token_ids = (0,)
    tokens = (b"<end>", *(bytes([byte]) for byte in range(1, 256)))

    def __call__(self, text: bytes) -> list[int]:
        return list(text)


def new_matcher(vocabulary: Any, grammar: str) -> Any:
    """An ``LLMatcher``, which holds the error if `grammar` is invalid.

    Raises:
        ValueError: compiling it would crash, or take too long.
    """
    _try(grammar)
    return _started(lambda: _compile(vocabulary, grammar), STACK_BYTES).result()


def _try(grammar: str) -> None:
    content = grammar.encode(errors="replace")
    if (digest := hashlib.sha256(content).digest()) in _passed:
        return
    command = module_command(__name__, str(CPU_S))
    try:
        status = subprocess.run(command, input=content, capture_output=True, timeout=DEADLINE_S, check=False).returncode
    except subprocess.TimeoutExpired:
        status = _TOO_SLOW
    except OSError as error:
        raise ValueError(f"no process could be started to compile it: {error.strerror}") from error
    if status:
        raise ValueError(f"it takes over {CPU_S:g} s to compile" if status == _TOO_SLOW else "it is too complex")
    if len(_passed) >= REMEMBERED:
        _passed.clear()
    _passed.add(digest)


def _compile(vocabulary: Any, grammar: str) -> Any:
    import llguidance

    matcher = llguidance.LLMatcher(
        vocabulary, grammar, log_level=0, limits=llguidance.LLParserLimits(verbose_errors=False)
    )
    matcher.compute_logit_bias()
    return matcher


def _started[T](work: Callable[[], T], stack_bytes: int) -> Future[T]:
    """`work` in a new thread. The usual size of a stack differs between systems."""
    executor = ThreadPoolExecutor(1, "grammar")
    with _starting:
        usual = threading.stack_size(stack_bytes)
        try:
            return executor.submit(work)
        finally:
            threading.stack_size(usual)
            executor.shutdown(wait=False)


def main(limit_s: float) -> None:
    import llguidance

    grammar = re.sub(r"<\[\d+\]>", "<[0]>", sys.stdin.buffer.read().decode())  # the model's special tokens
    vocabulary = llguidance.LLTokenizer(llguidance.TokenizerWrapper(ByteTokens()))
    began = time.process_time()
    compiling = _started(lambda: _compile(vocabulary, grammar), STACK_BYTES // 2)
    while not wait([compiling], timeout=0.05).done:
        if time.process_time() - began > limit_s:
            os._exit(_TOO_SLOW)
    compiling.result()


if __name__ == "__main__":
    main(float(sys.argv[1]))
