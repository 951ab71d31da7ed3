"""The one way to start a run, which the commands call in their own process and the Python API in a child. It orders the
steps of a launch, and leaves their content to `shoal.preparation`, `shoal.club` and `shoal.processes`.

    status = launch(spec, emit)

`spec.LaunchSpec` describes the launch, and `launch.launch` carries it out. It prints nothing: it emits `events`, which
`terminal.Terminal` prints, warns with a `Notice`, and raises a `ShoalError`. `model_source` and `evaluation` open a run
afterwards. Callers do not import `internal`, and importing any other module here does not load torch.
"""
