"""Helpers for the tests of the console's thread pages."""

import ast
import html
import re


def ids_in(page):
    return [html.unescape(name) for name in re.findall(r'class="thread-id[^>]*>([^<]*)', page)]


def code_in(page):
    return html.unescape(re.search(r'<pre class="code">(.*?)</pre>', page, re.DOTALL)[1])


async def execute(code, **names):
    result = eval(compile(code, "<inbox>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if result is not None:
        await result
    return names
