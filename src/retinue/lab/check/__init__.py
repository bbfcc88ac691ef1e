"""The `retinue check` command: what is wrong with a solution of the exercise. `lab/exercise` has its probes."""
