"""A small support bot that learns, and a few days of traffic in which one planted fact spreads.

`statehousectl demo`, the example and the tests share it. It needs only the `langgraph` extra, and
is not a public API.
"""

from statehouse.integrations.langgraph._demo.bot import Bot
from statehouse.integrations.langgraph._demo.traffic import RIGHT_TEXT, WRONG_TEXT, Truth, play

__all__ = ["RIGHT_TEXT", "WRONG_TEXT", "Bot", "Truth", "play"]
