"""The program ``shoal``, which ``python -m shoal`` runs too."""

import os
import sys

if __name__ == "__main__":  # a job's modules may be in the working folder, but must not replace standard ones
    sys.path[:] = [*(folder for folder in sys.path if folder != os.getcwd()), os.getcwd()]

from shoal.runtime.launch import heap
from shoal.utils import system

TRAINING_COMMANDS = ("finetune", "host", "join", "plan", "train")
"""They run training passes. ``plan`` times a few, which need the same allocator as a worker's."""


def run() -> None:
    """A training command may re-execute the process, so the commands are imported only after that."""
    system.prepare_process()
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # its store warns on a machine without a name server
    command = next((word for word in sys.argv[1:] if not word.startswith("-")), "")
    if command in TRAINING_COMMANDS:
        heap.restart_without_thread_caches()
    from shoal.cli.main import main

    main()


if __name__ == "__main__":
    run()
