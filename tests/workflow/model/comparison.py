"""Runs a scenario on the reference model and on the real engine, and lists the differences."""

from __future__ import annotations

from itertools import groupby, zip_longest

from tests.workflow.model.programs import Timing
from tests.workflow.model.real import Trial
from tests.workflow.model.reference import Ambiguous, Model
from tests.workflow.model.scenarios import MARGIN_S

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
    expected, found = model.observed, Trial(scenario, model).run()
    lines = []
    for run in sorted({effect.run for effect in expected.effects + found.effects}):
        for wanted, got in zip_longest(_effects_of(expected, run), _effects_of(found, run)):
            if wanted is None or got is None or wanted.what != got.what or not -1 < got.at_s - wanted.at_s < MARGIN_S:
                lines.append(f"expected {wanted}, found {got}")
                break
    for aspect in ("endings", "accepted", "awaited"):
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
