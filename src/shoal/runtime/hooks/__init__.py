"""Optional methods that plug into the step or the run loop. `shoal.runtime.worker` selects them."""
