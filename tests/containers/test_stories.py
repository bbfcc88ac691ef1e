"""The stories under Compose, where the practice nodes run inside the dashboard's container."""

from contextlib import closing

import pytest

from retinue.client.blocking import call
from tests.browser.conftest import browser  # noqa: F401 - a fixture
from tests.browser.test_practice import BUTTONS, reading
from tests.containers.compose import SERVICES
from tests.dashboard.watching import Watching
from tests.waiting import PRACTICE_START_S

pytestmark = pytest.mark.timeout(1500)


def test_fire_kills_real_processes_and_spares_the_containers(project, browser):  # noqa: F811 - the fixture
    def facts():
        statuses = [project.request(service, "/status").json() for service in SERVICES]
        return (
            [project.inspect(service)["State"]["Pid"] for service in SERVICES],
            [project.request(service, "/config").json() for service in SERVICES],
            [(status["epoch"], status["last_version"]) for status in statuses],
        )

    before = facts()
    with reading(browser, project.dashboard_address()) as reader:
        reader.begin("Fire")
        for button in BUTTONS["Fire"][:3]:
            reader.press(button)
        reader.reads("One saved write is lost.")
        assert reader.page.locator("#source").inner_text() == "practice cluster"
        for button in BUTTONS["Fire"][3:-1]:
            reader.press(button)
        reader.reads("leads, and nothing is lost.")
    assert facts() == before


def test_the_highest_load_does_not_fill_the_temporary_directory(project):
    address, _, token = project.dashboard_address().partition("/#token=")
    path = call(address, "POST", "/practice", token=token, timeout_s=PRACTICE_START_S).checked().json()["path"]
    used = "import shutil; usage = shutil.disk_usage('/tmp'); print(usage.used / usage.total)"
    with closing(Watching(int(address.rpartition(":")[2]), token, path=path)) as page:
        call(address, "PUT", f"{path}/load", {"writes_per_second": 1000}, token=token).checked()
        for thousands in range(1, 181):
            tick = page.until(lambda tick, count=1000 * thousands: tick["tally"]["acknowledged"] > count)
    assert tick["tally"]["refused"] == 0
    assert float(project.python("dashboard", used)) < 0.5
