"""Runs the inbox's code for the frameworks that use asyncio."""

import ast
from inspect import isawaitable


async def execute(code, **names):
    result = eval(compile(code, "<inbox>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if isawaitable(result):
        await result
