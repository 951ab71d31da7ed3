"""A seeded scenario tester for the real commands; see ``python -m tests.scenarios --help``.

`scripts` draws what the members do, `actions` does it, and `ending` finishes the run and compares its results. They
work through a `session`, whose `machines` run commands at the speed that `pace` sets, on the model of `materials`.
`network` connects the machines, and `lending` plays those that are lent to the host.
"""
