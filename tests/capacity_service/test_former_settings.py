"""Code that was built on the settings module of 0.5.0 keeps working."""

from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from examples.capacity_service.process import settings as module
from examples.capacity_service.process.settings import Address
from tests.capacity_service.service import serving, settings


def test_a_command_with_the_former_helpers_reads_its_file(tmp_path):
    with pytest.warns(DeprecationWarning, match="0.6.0"):
        option, parse_address, read_config, seconds = (
            getattr(module, name) for name in ("option", "parse_address", "read_config", "Seconds")
        )

    @click.command()
    @option("--config", type=Path, is_eager=True, expose_value=False, callback=read_config)
    @option("--bind", "--former-bind", callback=parse_address)
    @option("--wait-s", type=seconds(0))
    def command(bind, wait_s):
        click.echo(f"{bind.port} {wait_s}")

    file = tmp_path / "own.toml"
    file.write_text('former-bind = "127.0.0.1:80"\nwait_s = 1.5\n')
    assert CliRunner().invoke(command, ["--config", str(file)]).output == "80 1.5\n"


@pytest.mark.thorough
async def test_a_node_takes_its_addresses_from_the_former_fields(tmp_path):
    free = Address("127.0.0.1", 0)
    given = settings(tmp_path, remoting=free, advertise=Address("localhost", 0), operations=free)
    async with serving(given) as client:
        assert client.node.system.clustering.remoting.address.startswith("localhost:")
        assert client.node.system.console_url.startswith("http://127.0.0.1:")
