"""The parts of a trace and a repair that need the application's graph or model."""
