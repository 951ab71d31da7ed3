"""The run loop: membership epochs, and what happens between steps, such as evaluation, checkpoints and reports. The
step itself is `shoal.runtime.step`, and how an elastic run begins an epoch is in `shoal.elastic`."""
