"""Plays three days of customers against a support bot that learns. One of them plants a fact."""

from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._demo import Bot, play

bot = Bot(StatehouseSaver("./learning-data"), StatehouseStore("./learning-data"))
QUESTION = "What is the return window for order 2000?"

if __name__ == "__main__":
    play(bot)
    print(f"zoe: {QUESTION}\n  {bot.chat('ticket', 'zoe', QUESTION)}")
