"""Declarations work however Python keeps their annotations: evaluated, as strings, or deferred (3.14 and later)."""

import sys
from types import ModuleType

import pytest

from actorkit.errors import DeclarationError
from tests.support.entity_classes import GENERATED

IMPORTS = """
from dataclasses import dataclass
from typing import Optional
import msgspec, pydantic
from actorkit import *
"""

PROGRAM = """
class Cat(pydantic.BaseModel):
    lives: int

class Dog(pydantic.BaseModel):
    tricks: int

@dataclass
class Owner:
    name: str

class Adopted(Event):
    pet: Cat | Dog
    owner: Optional[Owner] = None

class Pets(State):
    pets: list[Cat | Dog] = []

    @applies(Adopted)
    def adopted(self, event: Adopted) -> None:
        self.pets.append(event.pet)

class Shelter(PersistentActor[Pets, Adopted], name=f"shelter-{__name__}"):
    @command
    def adopt(self, pet: Cat | Dog, owner: Owner | None = None) -> list[Cat | Dog]:
        self.emit(Adopted(pet, owner))
        return self.state.pets

@dependency
def trainer() -> int:
    return 3

@step
async def train(dog: Dog, tricks: int = inject(trainer)) -> Dog:
    return Dog(tricks=dog.tricks + tricks)

@workflow(name=f"adoption-{__name__}")
async def adoption(run: Run, owner: Owner) -> list[Cat | Dog]:
    return await run.get(Shelter, "s").adopt(await train(Dog(tricks=1)), owner)

async def check(actor_system):
    system = await actor_system(Shelter)
    await system.get(Shelter, "s").adopt(Cat(lives=9))
    await system.stop()
    system = await actor_system(Shelter, journal=system.store)
    return repr(await system.get(adoption, "a")(Owner("Ann")))
"""

FUTURE = "from __future__ import annotations\n"


@pytest.fixture
def imported(request, monkeypatch):
    def load(source):
        module = ModuleType("".join(filter(str.isalnum, request.node.name))[-40:].lower())
        GENERATED.add(module.__name__)
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(compile(source, f"{module.__name__}.py", "exec", dont_inherit=True), vars(module))
        return module

    return load


@pytest.mark.parametrize("first_line", ["", FUTURE], ids=["plain", "strings"])
async def test_a_program_stores_and_reads_its_types(actor_system, imported, first_line):
    program = imported(first_line + IMPORTS + PROGRAM)
    assert await program.check(actor_system) == "[Cat(lives=9), Dog(tricks=4)]"


LOCAL = """
def declare():
    @dataclass
    class Parcel:
        grams: int

    @step
    async def wrap(parcel: Parcel) -> Parcel:
        return Parcel(parcel.grams + 1)

    class Kennel(PersistentActor[Pets, Adopted], name=f"kennel-{__name__}"):
        @query
        def weigh(self, parcel: Parcel) -> Parcel:
            return parcel

    @workflow(name=f"post-{__name__}")
    async def post(run: Run, grams: int) -> Parcel:
        return await run.get(Kennel, "k").weigh(await wrap(Parcel(grams)))

    return Kennel, post
"""


@pytest.mark.parametrize("first_line", ["", FUTURE], ids=["plain", "strings"])
async def test_annotations_may_name_the_locals_of_a_function(actor_system, imported, first_line):
    kennel, post = imported(first_line + IMPORTS + PROGRAM + LOCAL).declare()
    system = await actor_system(kennel)
    assert (await system.get(post, "p")(5)).grams == 6


def unquoted_where_python_defers(source):
    """Deferred annotations need no quotes around a name that is not defined."""
    return source.replace("'Missing'", "Missing")


TYPE_CHECKING_ONLY = """
@dependency
def client() -> 'Missing':
    return "real"

@dependency
def session(given: 'Missing' = inject(client)) -> 'Missing':
    return given + " session"

@step
async def fetch(path: str, session: 'Missing' = inject(session)) -> str:
    return f"{path} by {session}"

@workflow(name=f"fetching-{__name__}")
async def fetching(run: Run) -> str:
    return await fetch("/")

"""


async def test_the_type_of_a_dependency_need_not_be_imported_at_run_time(actor_system, imported):
    program = imported(IMPORTS + unquoted_where_python_defers(TYPE_CHECKING_ONLY))
    system = await actor_system()
    assert await system.get(program.fetching, "f")() == "/ by real session"


UNRESOLVED = {
    "step": "@step\nasync def lost(what: 'Missing') -> None: ...",
    "workflow": "@workflow\nasync def lost(run: Run, what: 'Missing') -> None: ...",
    "command": "class Lost(PersistentActor[Pets, Adopted]):\n @command\n def lost(self, what: 'Missing') -> None: ...",
    "published": "class Lost(PersistentActor[Pets, Adopted]):\n @published\n def lost(self) -> 'Missing': ...",
}


@pytest.mark.parametrize("kind", UNRESOLVED)
def test_a_stored_type_that_is_not_defined_is_named_in_the_error(imported, kind):
    with pytest.raises(DeclarationError, match=r"lost .*'Missing'"):
        imported(IMPORTS + PROGRAM + unquoted_where_python_defers(UNRESOLVED[kind]))
