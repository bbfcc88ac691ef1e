"""Page object for the live page: reads the guide's text and presses its buttons."""

import re

from playwright.sync_api import Page, expect

from tests.waiting import PRACTICE_START_S

WAIT_MS = 20_000
PRACTICE_START_MS = 1000 * PRACTICE_START_S


class Reader:
    """Locates elements by their visible text, as a user does."""

    def __init__(self, page: Page) -> None:
        self.page = page

    @property
    def text(self) -> str:
        """The guide's text."""
        return self.page.locator("#guide-text").inner_text()

    def reads(self, words: str | re.Pattern[str]) -> None:
        """Wait until the guide's text contains this."""
        expect(self.page.locator("#guide-text")).to_contain_text(words)

    def press(self, button: str) -> None:
        """Press this button of the guide as soon as it can be pressed."""
        self.page.locator("#guide-acts").get_by_role("button", name=button, exact=True).click(timeout=WAIT_MS)

    def begin(self, story: str) -> None:
        """Choose a story, or free play, and wait while practice nodes start for it."""
        self.page.get_by_role("navigation").get_by_role("button", name=story, exact=True).click()
        expect(self.page.locator("#guide-text")).not_to_contain_text("nodes are starting", timeout=PRACTICE_START_MS)

    def number(self, name: str) -> int:
        """A number of the tally: `acknowledged`, `refused`, `unknown` or `lost`."""
        return int(self.page.locator(f"#{name}").inner_text().replace(",", ""))

    def median(self) -> int:
        """The median in the guide's text."""
        found = re.search(r"It is (\d+) ms", self.text)
        assert found, self.text
        return int(found[1])
