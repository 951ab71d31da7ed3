"""DeepSqueeze (2019): gossip of compressed parameters with error feedback. The codecs are in `shoal.compress`."""
