"""The run loop: membership epochs, and what happens between steps, such as evaluation, checkpoints and reports."""
