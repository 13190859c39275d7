"""A collection that is encoded differently after decoding does not hold the fields of a newer release."""

import pytest

from actorkit import HandlerFailed
from actorkit.testing import Release
from tests.state_actor.site import NAME, PROGRAM, Site

LIST = "items: list[int] = field(default_factory=list)"
TAGS = "tags: set[int] = field(default_factory=set)"
PLACES = "places: dict[str, list[Address | None]] = field(default_factory=dict)"
RELEASES = {
    "first": (TAGS, [LIST]),
    "set": (TAGS, [LIST.replace("list", "set")]),
    "pruning": (TAGS, [LIST, "def __post_init__(self): del self.items[:-2]"]),
    "nested": (f"{TAGS}\n    street: str = added(default='')", [LIST]),
}


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    found = {}
    for name, (nested, lines) in RELEASES.items():
        folder = tmp_path_factory.mktemp(name)
        fields = "\n    ".join([NAME, PLACES, *lines])
        (folder / "profiles.py").write_text(PROGRAM.format(nested=nested, fields=fields, version=1, rest=""))
        found[name] = Release("profiles", at=folder)
    return found


@pytest.mark.parametrize(("name", "change"), [("set", "state.items.remove(1)"), ("pruning", "del state.items[0]")])
async def test_a_release_may_drop_elements_of_a_stored_list(simulated_cluster, releases, name, change):
    site = await Site.start(simulated_cluster, releases)
    await site.run("state.items += [1, 1, 2]")
    await site.deploy(name)
    await site.run(change)
    assert await site.read("list(state.items)") == "[2]"


async def test_the_order_of_a_set_beside_a_newer_field_is_no_change(simulated_cluster, releases):
    site = await Site.start(simulated_cluster, releases)
    await site.deploy("nested")
    await site.run("state.address.street = 'High Street'; state.address.tags.update([7, 15, 23, 31, 39, 8, 16, 6, 14])")
    await site.run("state.places['home'] = [None, state.address]")
    await site.deploy("first")
    for _ in range(4):
        await site.run("state.visits += 1")
    for change in ("state.address.tags.add(1)", "state.places['home'].reverse()"):
        with pytest.raises(HandlerFailed, match="newer release"):
            await site.run(change)
    await site.deploy("nested")
    assert await site.read("state.visits, state.places['home'][1].street") == "(4, 'High Street')"
