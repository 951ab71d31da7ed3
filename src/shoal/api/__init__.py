"""The Python API, which `shoal` exports: `finetune`, `pretrain`, `start`, `join`, `open` and `Run`. It chooses no job
itself, since it starts runs through `shoal.launcher`, as the commands do.

A run's launcher is a child process (`sessions`). The caller therefore needs no ``__main__`` guard, and keeps its event
loop, its signal handlers and its memory allocator.
"""

from shoal.api.evaluating import evaluate as evaluate
from shoal.api.run import Run as Run
from shoal.api.starting import finetune as finetune
from shoal.api.starting import join as join
from shoal.api.starting import open as open
from shoal.api.starting import pretrain as pretrain
from shoal.api.starting import start as start
