"""Commands as the executor runs them: writes of strings, work on a draft, transactions and blocking commands."""
