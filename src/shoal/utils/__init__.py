"""General helpers: files, units, text, the operating system, the strategy registry and traces. Whatever knows about
devices, models or the Hub belongs to `shoal.devices`, `shoal.tensors` or `shoal.hub`."""
