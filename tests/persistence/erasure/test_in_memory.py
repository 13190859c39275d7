"""A vault in memory, for tests on virtual time."""

import pytest

from actorkit import Sealed, State, StateActor, Vault, command
from actorkit.errors import ConfigurationError, SealedValueInvalid

pytestmark = pytest.mark.thorough


class Card(State):
    mail: Sealed[str] | None = None


class Member(StateActor[Card], name="tests.memory-member"):
    @command
    def join(self, mail: Sealed[str]) -> Sealed[str]:
        self.state.mail = mail
        return mail


@pytest.mark.parametrize("repetition", range(2))
async def test_the_vaults_of_one_test_share_their_keys_and_the_next_test_has_none(actor_system, repetition):
    member = (await actor_system(Member)).get(Member, "m1")
    async with Vault("memory://") as vault:
        stored = await member.join(await vault.seal("m1", "m1@example.org"))
    async with Vault("memory://") as of_a_step:
        assert await of_a_step.open(stored) == "m1@example.org"
        await of_a_step.erase("m1")
    async with vault:
        assert await vault.open(stored) is None
    async with Vault("memory://other") as other:
        with pytest.raises(SealedValueInvalid):
            await other.open(stored)


def test_stored_keys_cannot_keep_their_erasures_in_memory(tmp_path):
    with pytest.raises(ConfigurationError):
        Vault(f"sqlite:///{tmp_path}/keys.db", erasures="memory://")
