"""A small support bot that learns, and a few days of traffic in which one planted fact spreads.

`statehousectl demo`, the example and the tests share it. It needs only the `langgraph` extra, and
is not a public API.
"""

from statehouse.integrations.langgraph._demo.bot import WRONG_TEXT, Bot
from statehouse.integrations.langgraph._demo.gift_advice import GIFT_THREAD, play_gift_advice
from statehouse.integrations.langgraph._demo.traffic import (
    REWORDED_TEXT,
    RIGHT_SENTENCE,
    RIGHT_TEXT,
    Truth,
    play,
    states_planted_fact,
)

__all__ = [
    "GIFT_THREAD",
    "REWORDED_TEXT",
    "RIGHT_SENTENCE",
    "RIGHT_TEXT",
    "WRONG_TEXT",
    "Bot",
    "Truth",
    "play",
    "play_gift_advice",
    "states_planted_fact",
]
