"""OmniLearn (TPDS 2025): the hook that adapts the workers' shares of the batch. The controller is in
`shoal.runtime.step.batch_shares`, since hosted runs use it too."""
