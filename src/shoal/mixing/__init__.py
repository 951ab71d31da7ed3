"""Synchronisation algorithms ("mixings"): how a parameter bucket is updated and its replicas are kept in agreement. It
holds the defaults and what algorithms share, and those of single papers are in `shoal.systems`.

An algorithm owns the update: it decides when the local optimizer steps and what is averaged with which peers. It uses
only `World`, `Block` and `Gate`, so it runs unchanged in processes and in simulation. Each public module is one
algorithm, listed by ``shoal list mixing``. A module may also define ``traits(options)`` if its traits depend on its
options (see `traits_of`), and ``rhythm(options)``, giving (first steady-state step, period), if its communication
varies between steps. `unfit` lists the settings that an algorithm does not support.

In the modules' formulas, x_i are worker i's parameters, W(t) is the topology's matrix, C a codec, and "step" the change
made by the local optimizer. d_i(t) is worker i's step for its gradient at x_i(t), and d_i(x) for that at x.
"""

from shoal.mixing._groups import Groups, mixing_of
from shoal.mixing._protocol import Context, Mixing, Traits
from shoal.mixing.fit import Setting, traits_of, unfit

__all__ = ["Context", "Groups", "Mixing", "Setting", "Traits", "mixing_of", "traits_of", "unfit"]
