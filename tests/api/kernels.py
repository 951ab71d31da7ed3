"""A real Jupyter kernel."""

import os
import re
import time
from contextlib import contextmanager

from jupyter_client.manager import KernelManager

CELL_S = 200


@contextmanager
def started_kernel(folder, environment=os.environ):
    own = dict.fromkeys(("JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR", "IPYTHONDIR"), str(folder / "jupyter"))
    manager = KernelManager(connection_file=str(folder / "kernel.json"))
    manager.start_kernel(cwd=str(folder), env={**environment, **own})
    client = manager.client()
    try:
        client.start_channels()
        client.wait_for_ready(timeout=CELL_S)
        yield Kernel(manager, client)
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


class Kernel:
    def __init__(self, manager, client):
        self._manager = manager
        self._client = client
        self.pid = manager.provisioner.pid

    def run(self, source, *, interrupt_at=None, on_text=lambda text: None):
        """A cell's outputs by kind. It is interrupted once an output matches `interrupt_at`. `on_text` gets all its
        text so far."""
        outputs = {"text": "", "html": [], "result": None, "error": None}
        request = self._client.execute(source, stop_on_error=False)
        deadline = time.monotonic() + CELL_S
        while True:
            message = self._client.get_iopub_msg(timeout=max(0, deadline - time.monotonic()))
            content = message["content"]
            if message["parent_header"].get("msg_id") != request:
                continue
            if content.get("execution_state") == "idle":
                return outputs
            outputs["text"] += content.get("text", "") + "\n".join(content.get("traceback", []))
            outputs["error"] = content.get("ename", outputs["error"])
            if message["msg_type"] == "execute_result":
                outputs["result"] = content["data"]["text/plain"]
            elif html := content.get("data", {}).get("text/html"):
                outputs["html"].append(html)
            on_text(outputs["text"])
            if interrupt_at and any(re.search(interrupt_at, each) for each in (outputs["text"], *outputs["html"][-1:])):
                self._manager.interrupt_kernel()
                interrupt_at = None
