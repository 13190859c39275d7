"""A test's nodes do not see the entity classes and workflows of other test files."""

from actorkit import PersistentActor, Run, workflow
from tests.support.entity_classes import module_of


@workflow(name="lint-isolated")
async def isolated(run: Run) -> None:
    pass


def test_only_the_classes_of_this_file_are_visible():
    visible = PersistentActor.__subclasses__()
    for cls in visible:
        visible += cls.__subclasses__()
    assert {module for module in map(module_of, visible) if module.startswith("tests.")} == {__name__}
