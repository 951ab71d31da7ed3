"""GradientFlow (2019): fused all-reduces of the largest chunks of a gradient. The plain all-reduce is
`shoal.mixing.all_reduce`."""
