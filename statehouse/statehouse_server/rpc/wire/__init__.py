"""Between statehouse.v2 messages and the core's words. Pure."""
