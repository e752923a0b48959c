"""The option `--model`, with which the user's own chat model answers the questions of a trace."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from statehouse.cli.common import output

if TYPE_CHECKING:
    from statehouse.integrations.langgraph import ModelJudge

model_option = click.option(
    "--model",
    "model_name",
    metavar="NAME",
    help="Let a LangChain chat model, such as openai:gpt-5, guess which texts say the same."
    " This sends customers' text to its provider.",
)


def load_judge(name: str) -> ModelJudge:
    """Resolve a model's name, and say where customers' text will go. It sends nothing yet."""
    from statehouse.integrations.langgraph import ModelJudge

    try:
        judge = ModelJudge(name)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--model") from error
    output.note(judge.notice)
    return judge
