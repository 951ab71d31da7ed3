"""The steps of a launch, most of which import torch. Commands and the Python API call `shoal.launcher.launch`
instead."""
