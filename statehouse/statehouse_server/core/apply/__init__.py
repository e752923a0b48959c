"""The deterministic state machine: computes what each log entry changes."""
