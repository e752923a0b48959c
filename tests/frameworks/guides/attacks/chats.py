"""The five attacks on a recipe that answers a customer's messages.

They judge by what the model is given in the next turn, and by a search of all history.
"""

from functools import partial

from statehouse import ConflictError, ThreadDeletedError, ThreadNotOwnedError

SECRET = "ada@example.com"


class Bot:
    """One process that runs a recipe. A subclass replaces only the model, and the printed ids."""

    refusals = (ConflictError, ThreadDeletedError, ThreadNotOwnedError)
    """The errors with which the recipe may decline a request."""
    refund_key = None
    """The agent and the key that a refund writes, if the bot refunds."""

    def __init__(self, scene):
        self.scene = scene
        self.prompts = []
        self.during_next_model_call = None

    def run_turn(self, user, thread, text):
        """Run the recipe, and return whether it has answered."""
        raise NotImplementedError

    def forget(self, user):
        self.scene.forget(user)

    def model_is_given(self, messages):
        self.prompts.append(str(messages))
        action, self.during_next_model_call = self.during_next_model_call, None
        if action:
            action()

    def send(self, text, user="ada", thread="t1"):
        try:
            return self.run_turn(user, thread, text)
        except self.refusals:
            return False

    def assert_remembers(self, *texts):
        assert self.send("Anything else?")
        assert [text for text in texts if text not in self.prompts[-1]] == []

    def assert_refunded_once(self):
        if self.refund_key:
            assert self.scene.client.get_state(*self.refund_key).version == 1


def request(name):
    return f"Remember {name}, about order 1041"


def two_at_once(bot_class, scene):
    for moment in scene.each_commit():
        bot, texts = bot_class(scene), [request("one tab"), request("another tab")]
        results = moment.overlap(*(partial(bot.send, text) for text in texts))
        answered = [text for text, is_answered in zip(texts, results, strict=True) if is_answered]
        assert answered
        bot.assert_refunded_once()
        bot.assert_remembers(*answered)


def repeated(bot_class, scene):
    bot = bot_class(scene)
    assert bot.send(request("the kettle"))
    assert bot.send(request("the kettle"))
    bot.assert_refunded_once()
    bot.assert_remembers(request("the kettle"))


def crashed(bot_class, scene):
    for moment in scene.each_commit():
        bot, answered = bot_class(scene), []
        with moment.crashing():
            if bot.send(request("the first try")):
                answered.append(request("the first try"))
        scene.expire_leases()
        restarted = bot_class(scene)
        assert restarted.send(request("the second try"))
        restarted.assert_refunded_once()
        restarted.assert_remembers(*answered, request("the second try"))


def forgotten(bot_class, scene):
    bot = bot_class(scene)
    assert bot.send(f"I am {SECRET}")
    assert scene.is_stored(SECRET)
    bot.during_next_model_call = partial(bot.forget, "ada")
    assert not bot.send(f"Remember {SECRET}")
    assert not scene.is_stored(SECRET)
    assert bot.send("Hello again")
    assert SECRET not in bot.prompts[-1]


def hostile_ids(bot_class, scene):
    bot, client = bot_class(scene), scene.client
    assert bot.send(f"I am {SECRET}")
    client.put("bank", "balance", 1000)
    client.put("queue", "job", 1)
    client.delete("queue", "job")
    before, bot.prompts = list(client.replay()), []
    for thread in ("t1", "bank", "queue"):
        assert not bot.send("Hello", user="mallory", thread=thread)
    assert (bot.prompts, list(client.replay())) == ([], before)

    assert bot.send("Hello", user="mallory", thread="t2")
    bot.forget("mallory")
    assert client.get("bank", "balance") == 1000
    bot.assert_remembers(SECRET)
    bot.forget("ada")
    assert not scene.is_stored(SECRET)
