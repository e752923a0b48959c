"""What the application passes in: values, their types and vectors, and its functions."""
