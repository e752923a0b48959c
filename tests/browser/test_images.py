"""A conversation's images in a real browser."""

import base64
from pathlib import Path

import pytest
from playwright.sync_api import expect
from statehouse.integrations.chat import Chat

pytestmark = pytest.mark.slow

pytest_plugins = "tests.browser.browsing"
PICTURE = Path(__file__).parents[2] / "docs" / "images" / "runs.png"


def test_following_a_thread_does_not_load_its_images_again(open_console, client):
    url = f"data:image/png;base64,{base64.b64encode(PICTURE.read_bytes()).decode()}"
    chat = Chat("pictures", client.with_options(namespace="pictures"))
    chat.append({"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]})
    page = open_console("/agent?ns=pictures&id=chat/pictures")
    image = page.locator(".message img")
    expect(image).not_to_have_js_property("naturalWidth", 0)

    requests = []
    page.on("request", lambda request: requests.append(request.url))
    chat.append({"role": "assistant", "content": "A table of runs."})
    expect(page.locator(".transcript")).to_contain_text("A table of runs.")
    expect(image).not_to_have_js_property("naturalWidth", 0)
    assert [address for address in requests if "/value" in address] == []
