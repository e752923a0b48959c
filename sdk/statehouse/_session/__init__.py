"""Node selection, retries and op ids."""
