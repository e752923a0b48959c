"""What an integration implements and calls, so that its threads can be found and read."""
