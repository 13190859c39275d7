"""Runs a scenario on the reference model and on the real engine, and lists the differences."""

from itertools import groupby, zip_longest

import msgspec

from tests.workflow.model.programs import Timing
from tests.workflow.model.real import Trial
from tests.workflow.model.reference import Ambiguous, Model
from tests.workflow.model.scenarios import LAST, MARGIN_S

_RACE_S = 0.5
_TIMINGS = [Timing(salt, careful) for careful, salts in ((False, 6), (True, 20)) for salt in range(salts)]


def model_of(scenario):
    """The model under the first timing that has only one right outcome; ``None`` if there is no such timing."""
    for timing in _TIMINGS:
        try:
            return Model(scenario, timing)
        except Ambiguous:
            continue
    return None


def differences(scenario, model):
    """One line for each difference between the engine and the model."""
    return _differences(model.observed, Trial(scenario, model).run())


def race_differences(scenario):
    """The same for a race, which must end as if its action had come clearly before or after the step's end.

    ``None``: the run does not get that far, or there are more right outcomes than these two.
    """
    undisturbed, finish = model_of(scenario), f"finish {LAST}"
    effects = () if undisturbed is None else undisturbed.observed.effects
    if (at_s := next((effect.at_s for effect in effects if effect.what == finish), None)) is None:
        return None
    try:
        models = [Model(scenario, undisturbed.timing, at_s + offset_s) for offset_s in (-_RACE_S, _RACE_S)]
    except Ambiguous:
        return None

    def without_finish(observed):
        return msgspec.structs.replace(observed, effects=[each for each in observed.effects if each.what != finish])

    found = without_finish(Trial(scenario, max(models, key=lambda model: model.end_s)).run())
    return min((_differences(without_finish(model.observed), found) for model in models), key=len)


def _differences(expected, found):
    lines = []
    for run in sorted({effect.run for effect in expected.effects + found.effects}):
        for wanted, got in zip_longest(_effects_of(expected, run), _effects_of(found, run)):
            if wanted is None or got is None or wanted.what != got.what or not -1 < got.at_s - wanted.at_s < MARGIN_S:
                lines.append(f"expected {wanted}, found {got}")
                break
    for aspect in ("endings", "accepted", "awaited", "answers", "attributes", "reported"):
        wanted, got = getattr(expected, aspect), getattr(found, aspect)
        if wanted != got:
            lines.append(f"{aspect}: expected {wanted}, found {got}")
    return lines


def _effects_of(observed, run):
    """The effects of a run in order. Steps that begin at the same time have no order."""
    ordered = []
    effects = (effect for effect in observed.effects if effect.run == run)
    for begins, group in groupby(effects, lambda effect: effect.what.startswith("begin ")):
        ordered += sorted(group, key=lambda effect: effect.what if begins else "")
    return ordered
