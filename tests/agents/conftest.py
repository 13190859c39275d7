import pytest
from pydantic_ai import Agent


@pytest.fixture(autouse=True)
def _no_real_models(monkeypatch):
    monkeypatch.setattr("pydantic_ai.models.ALLOW_MODEL_REQUESTS", False)


@pytest.fixture
def runs(monkeypatch):
    """Sets the workflow's function: a function, or an agent to run."""

    def runs(function):
        async def run_agent(_):
            return (await function.run("hi")).output

        monkeypatch.setattr("tests.agents.kit.body", run_agent if isinstance(function, Agent) else function)
        return function

    return runs
