"""The program ``shoal``, which ``python -m shoal`` runs too."""

import atexit
import os
import sys
from contextlib import suppress

if __name__ == "__main__":  # a job's modules may be in the working folder, but must not replace standard ones
    sys.path[:] = [*(folder for folder in sys.path if folder != os.getcwd()), os.getcwd()]

from shoal.devices import heap
from shoal.utils import system

TRAINING_COMMANDS = ("finetune", "host", "join", "plan", "pretrain", "train")
"""They run training passes. ``plan`` times a few, which need the same allocator as a worker's."""


def run() -> None:
    """A training command may re-execute the process, so the commands are imported only after that."""
    system.prepare_process()
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # its store warns on a machine without a name server
    command = next((word for word in sys.argv[1:] if not word.startswith("-")), "")
    if command == "worth":
        _run_prediction()
        return
    if command in TRAINING_COMMANDS:
        heap.restart_without_thread_caches()
    from shoal.cli.main import main

    main()


def _run_prediction() -> None:
    """Run a command that times nothing and leaves no file open. After the other exit handlers the process ends at once,
    since freeing the objects of torch and transformers would take a fifth of its time."""
    succeeded = False

    def end() -> None:
        if succeeded:
            with suppress(OSError):  # the interpreter reports it
                sys.stdout.flush()
                sys.stderr.flush()
                os._exit(0)

    atexit.register(end)
    from shoal.cli.main import main

    try:
        main()
    except SystemExit as ending:
        succeeded = not ending.code
        raise


if __name__ == "__main__":
    run()
