"""Node selection, retries and op ids (per-commit idempotency keys)."""
