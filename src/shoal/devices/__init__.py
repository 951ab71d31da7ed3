"""Everything that depends on the kind of processor or on torch's internals: GPUs, kernels, the heap and private APIs.
It knows no model, job or plan."""
