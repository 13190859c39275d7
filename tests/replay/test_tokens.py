"""The replay against a service that needs tokens."""

import pytest
from click.testing import CliRunner

from examples.capacity_service.replay.command import replay
from tests.capacity_service.processes import spawn
from tests.capacity_service.service import serving, settings

pytestmark = pytest.mark.slow


async def test_the_replay_sends_the_first_token_without_a_role(tmp_path):
    file = tmp_path / "tokens"
    file.write_text("# our tokens\nsearch read\nshop sell\noffice\n")
    async with serving(settings(tmp_path, http_tokens=file)) as service:
        process = await spawn("replay", "--url", service.base, "--http-tokens", "tokens", "--limit", "5", cwd=tmp_path)
        output, errors = await process.communicate()
    assert process.returncode == 0, errors
    assert b"0 differences" in output


@pytest.mark.parametrize(
    ("content", "cause"), [(b"secret sell", "without a role"), (b"", "no token"), (b"secret\xff", "UTF-8")]
)
def test_a_file_without_such_a_token_is_refused(tmp_path, content, cause):
    (tmp_path / "tokens").write_bytes(content)
    result = CliRunner().invoke(replay, ["--http-tokens", str(tmp_path / "tokens")])
    assert result.exit_code == 2
    assert cause in result.output
    assert "secret" not in result.output
