"""Delayed gradient averaging (NeurIPS 2021), and its preset for distant machines. A hosted run's own late gradients are
in `shoal.mixing.adaptive`."""
