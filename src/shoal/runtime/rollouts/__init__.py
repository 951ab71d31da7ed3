"""Generates and scores the answers from which a `shoal.tasks._rewarded.RewardTask` learns. The reward functions run in
`shoal.rewards`."""
