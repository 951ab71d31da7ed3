"""The checks of ``shoal doctor``, each with a suggested fix. Measuring speeds belongs to `shoal.analysis.probe`.

Gathering facts (`Machine.here` and the like) is separate from the checks, which take the facts as arguments, so every
check can be tested with synthetic inputs.
"""
