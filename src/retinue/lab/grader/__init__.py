"""`retinue check`: what is wrong with a solution of the exercise. `compose` runs it, and `probes` examine it."""
