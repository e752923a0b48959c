"""Checks that pages fit the window and are legible."""

import os

from playwright.sync_api import expect

SCREENSHOTS = os.environ.get("SCREENSHOTS")
"""A directory in which to save each checked page, for review."""
DESKTOP, PHONE = {"width": 1280, "height": 800}, {"width": 420, "height": 900}
FIND_LOW_CONTRAST_JS = """() => {
  const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
  const rgba = (colour) => {
    canvas.clearRect(0, 0, 1, 1); canvas.fillStyle = colour; canvas.fillRect(0, 0, 1, 1);
    return canvas.getImageData(0, 0, 1, 1).data;
  };
  const light = (colour) => [...rgba(colour)].slice(0, 3).map((c) => c / 255)
    .map((c) => c <= .04045 ? c / 12.92 : ((c + .055) / 1.055) ** 2.4)
    .reduce((sum, c, index) => sum + c * [.2126, .7152, .0722][index], 0);
  const background = (element) => {
    const colour = element ? getComputedStyle(element).backgroundColor : "white";
    return rgba(colour)[3] === 255 ? colour : background(element.parentElement);
  };
  const lowContrast = new Set();
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const element = walker.currentNode.parentElement, style = getComputedStyle(element);
    if (!walker.currentNode.data.trim() || !element.getClientRects().length) continue;
    const colour = element.closest("svg") ? style.fill : style.color;
    const [high, low] = [light(colour), light(background(element))].sort((a, b) => b - a);
    if ((high + .05) / (low + .05) < 4.5) lowContrast.add(element.outerHTML.slice(0, 80));
  }
  return [...lowContrast];
}"""


def check_layout(page, paths):
    """Open and check each named page."""
    for name, path in paths.items():
        assert page.goto(path).ok, name
        check_page(page, name)


def check_page(page, name):
    """Check the open page in a narrow and a wide window, light and dark."""
    for width, size in (("narrow", PHONE), ("wide", DESKTOP)):
        page.set_viewport_size(size)
        assert page.evaluate("document.documentElement.scrollWidth") <= size["width"], name
        for logo in page.locator(".top .brand").all():
            expect(logo).to_have_accessible_name("Statehouse")
        for link in page.locator("p a.more").all()[:1]:
            expect(link).to_have_css("text-decoration-line", "underline")
        for scheme in ("dark", "light"):
            page.emulate_media(color_scheme=scheme)
            assert page.evaluate(FIND_LOW_CONTRAST_JS) == [], (name, width, scheme)
            if SCREENSHOTS:
                module = os.environ["PYTEST_CURRENT_TEST"].partition(".py")[0]
                prefix = f"{SCREENSHOTS}/{module.rpartition('/test_')[2]}"
                page.screenshot(path=f"{prefix}-{name}-{width}-{scheme}.png", full_page=True)
