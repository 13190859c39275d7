"""In a generated program, an edit changes the identity exactly if the state can reach the edited statement."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from actorkit.persistence.user_code.identity import identity_of_state

pytestmark = pytest.mark.thorough

# Each form defines the name N from an expression X, and shows how another statement gets the value.
FORMS = [
    ("N = X", "N"),
    ("def N(): return X", "N()"),
    ("N = {'key': lambda: X}", "N['key']()"),
    ("class N:\n    rate = X", "N.rate"),
    ("class _N:\n    @property\n    def rate(self): return X\nN = _N()", "N.rate"),
    ("class N(enum.Enum):\n    only = X", "N.only.value"),
    ("@functools.cache\ndef N(n): return X", "N(1)"),
    ("def _N(rate): return lambda: rate\nN = _N(X)", "N()"),
    ("N = functools.partial(max, X)", "N(0)"),
    ("try:\n    N = X\nexcept KeyError:\n    N = 0", "N"),
]
IMPORTS = [("from M import N", "N"), ("from M import N as my_N", "my_N"), ("import M", "M.N"), ("from M import *", "N")]
STATE = """
class Counted(actorkit.Event): ...
class Count(actorkit.State):
    total: int = 0
    @actorkit.applies(Counted)
    def counted(self, event): self.total = X
"""
SIZE = 6
PARTS = st.tuples(st.sampled_from(FORMS), st.sampled_from(IMPORTS), st.sets(st.integers(0, SIZE - 1), max_size=2))


def build(load, parts, roots, edited):
    """Put each part into a module of its own. Return the state's identity, and the value that it computes."""

    def module(name, body, used, number):
        lines = ["import actorkit, enum, functools"]
        terms = [str(number)]
        for index in sorted(used):
            (_, use), (statement, alias), _ = parts[index]
            lines.append(statement.replace("M", f"generated_{index}").replace("N", f"part{index}"))
            terms.append(use.replace("N", alias).replace("M", f"generated_{index}").replace("N", f"part{index}"))
        return load(name, "\n".join([*lines, body.replace("X", " + ".join(terms))]))

    for index, ((form, _), _, used) in enumerate(parts):
        body = form.replace("N", f"part{index}")
        module(f"generated_{index}", body, {each for each in used if each < index}, 1 + (index == edited))
    state = module("generated_state", STATE, roots, 0).Count
    digest = identity_of_state(state).digest
    instance = state()
    instance.counted(None)
    return digest, instance.total


@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(PARTS, min_size=SIZE, max_size=SIZE), st.sets(st.integers(0, SIZE - 1)), st.integers(0, SIZE - 1))
def test_the_identity_changes_exactly_if_the_result_does(load, parts, roots, edited):
    digest, result = build(load, parts, roots, None)
    new_digest, new_result = build(load, parts, roots, edited)
    assert (new_digest != digest) == (new_result != result)
