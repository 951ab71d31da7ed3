"""Optional work in the step or the run loop, which `shoal.runtime.worker` selects. The hooks of single papers are in
`shoal.systems`."""
