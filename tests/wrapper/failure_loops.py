"""The per-process loops of `test_failures`."""

from __future__ import annotations

import os
import signal
from typing import Any

from torch import nn

from shoal import DecentralizedDataParallel
from shoal.errors import ShoalError
from wrapper.loops import WAITS
from wrapper.user_loops import Place, build


def lost(rank: int, mixing: str, how: str) -> Any:
    """The last process leaves in step 2."""
    (model,), (optimizer,) = build("plain")
    ddp = DecentralizedDataParallel(model, optimizer, mixing=mixing, **WAITS)
    try:
        for t in range(5):
            x, y = Place(rank, 2, [], []).batch(t)
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(ddp(x), y)
            if t == 2 and rank == 1:
                if how == "killed":
                    os.kill(os.getpid(), signal.SIGKILL)
                if how == "raises":
                    with ddp:
                        raise ZeroDivisionError("the user's own")
                if how == "finishes":
                    ddp.close()
                    return "finished"
            loss.backward()
            optimizer.step()
    except ZeroDivisionError:
        return "raised"
    except ShoalError as error:
        ddp.__exit__(type(error), error, None)
        return f"{type(error).__name__}: {error}"
    ddp.close()
    return "nothing"


def not_a_number(rank: int, mixing: str) -> str:
    """Without a scaler, one process's loss is NaN in step 1: the others do not take it in silently."""
    (model,), (optimizer,) = build("plain")
    try:
        with DecentralizedDataParallel(model, optimizer, mixing=mixing, **WAITS) as ddp:
            for t in range(4):
                x, y = Place(rank, 2, [], []).batch(t)
                optimizer.zero_grad()
                (nn.functional.mse_loss(ddp(x), y) * (float("nan") if (rank, t) == (1, 1) else 1.0)).backward()
                optimizer.step()
    except ShoalError as error:
        return f"{type(error).__name__}: {error}"
    return "nothing"
