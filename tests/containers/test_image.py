"""The image by itself, on a real engine: a volume of root, and the health check of a home."""

import os

import pytest

from tests.containers.compose import docker, until

pytestmark = pytest.mark.timeout(1500)


@pytest.mark.parametrize("first", ["serve", "init --home /volume --address shop --port 9100 --foreground"])
def test_a_node_is_healthy_on_a_volume_of_root_and_the_next_container_has_its_data(image, first):
    name = f"retinue-image-{os.getpid()}"
    options = (f"--volume={name}:/volume", "--env=DATA_DIR=/volume", "--hostname=shop", "--read-only")
    docker("run", "--rm", "--user=root", *options, "--entrypoint=install", image, "-dm2775", "-g10001", "/volume")
    try:
        for command, subcommand in (first, "put color blue"), ("", "get color"):
            docker("run", "--detach", f"--name={name}", *options, image, *command.split())
            until(lambda: docker("inspect", "--format={{.State.Health.Status}}", name) == "healthy", "health", 90)
            printed = docker("exec", name, "retinue", *subcommand.split())
            docker("rm", "--force", "--volumes", name)
        assert printed == "blue"
    finally:
        docker("rm", "--force", "--volumes", name)
        docker("volume", "rm", name)


def test_the_image_has_no_sources_of_compiled_modules_and_runs_lua(image):
    script = (
        "find /opt/retinue -name '*.c' -o -name '*.pyx'; python -c 'import uvloop, retinue.server.resp.lua.sandbox'"
    )
    assert docker("run", "--rm", "--entrypoint=sh", image, "-c", script) == ""
