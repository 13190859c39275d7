import pytest


@pytest.fixture(autouse=True)
def _no_real_models(monkeypatch):
    monkeypatch.setattr("pydantic_ai.models.ALLOW_MODEL_REQUESTS", False)
