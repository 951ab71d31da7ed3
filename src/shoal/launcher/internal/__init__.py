"""The steps of a launch. Most import torch, so they are imported only after the fork server has started."""
