"""Plans and applies a repair, and checks where a text remains."""
