"""What a customer sent and was answered. `answers` has the rule, and `history` reads the pages."""
