"""``actorkit diff`` on new calls, renamed sinks and the modules of ``--config``."""

import pytest

from tests.node.diff.repository import SHOP, Repository

pytestmark = pytest.mark.thorough

SINKS = """
from actorkit.projection import AtLeastOnce, on
from .domain import Bought

class Mailer(AtLeastOnce):
    @on(Bought)
    async def bought(self, event: Bought) -> None: ...
"""
CONFIG = 'modules = ["shop.domain"]\n[node]\nprojections = ["shop.sinks:Mailer"]\n'


@pytest.fixture
def repository(tmp_path):
    repository = Repository(tmp_path, f"sqlite:///{tmp_path}/shop.db")
    (repository.package / "sinks.py").write_text(SINKS)
    (tmp_path / "actorkit.toml").write_text(CONFIG)
    repository.git("add", "src", "actorkit.toml")
    repository.git("commit", "-qm", "second")
    return repository


@pytest.mark.heavy
def test_a_moved_module_is_followed_and_new_calls_and_a_renamed_sink_are_named(repository):
    domain = SHOP.replace("def empty(self)", "def empty(self, why: str = '')")
    domain = domain.replace("@step", "    @query\n    def size(self) -> int: ...\n\n@step")
    domain = domain.replace("run: Run, cents: int", "run: Run, cents: int, coupon: str = ''")
    domain += "\n@workflow\nasync def refund(run: Run) -> None: ...\n"
    (repository.package / "carts.py").write_text(domain)
    (repository.package / "sinks.py").write_text(SINKS.replace("Mailer", "Receipts").replace(".domain", ".carts"))
    (repository.root / "actorkit.toml").write_text(CONFIG.replace("domain", "carts").replace("Mailer", "Receipts"))
    status, report = repository.diff("--config", "actorkit.toml", domain="")
    assert status == 0
    assert report["runs_compared"] == 2
    (of_sink,) = [note for note in report["notes"] if "sink" in note]
    assert 'name="mailer"' in of_sink
    (note,) = set(report["notes"]) - {of_sink}
    for name in ("Cart.size", "Cart.empty(why=...)", "checkout(coupon=...)", "refund"):
        assert name in note


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("sinks", "noted"),
    [
        (SINKS.replace("Mailer(AtLeastOnce)", 'Receipts(AtLeastOnce, name="mailer")'), []),
        (SINKS.replace("(AtLeastOnce)", '(AtLeastOnce, name="mailer2", everything=True)'), ["whole history"]),
        ("raise KeyError('SMTP_URL')", ["SMTP_URL"]),
        (SINKS.replace("@on(Bought)", ""), ["DeclarationError"]),
    ],
    ids=["kept name", "new name", "failing import", "failing declaration"],
)
def test_an_explicit_name_or_a_sink_that_cannot_be_imported_is_no_finding(repository, sinks, noted):
    (repository.package / "sinks.py").write_text(sinks)
    status, report = repository.diff("--config", "actorkit.toml")
    assert status == 0
    for expected, note in zip(noted, report["notes"], strict=True):
        assert expected in note


@pytest.mark.heavy_except("secret")
@pytest.mark.parametrize(
    ("web", "noted"), [("raise KeyError('API_KEY')", ["API_KEY"]), ("", [])], ids=["secret", "no entities"]
)
def test_the_journal_names_the_modules_that_the_configured_ones_do_not_bring(repository, web, noted):
    (repository.package / "web.py").write_text(web)
    (repository.root / "actorkit.toml").write_text(CONFIG.replace("shop.domain", "shop.web"))
    status, report = repository.diff("--config", "actorkit.toml")
    assert status == 0
    assert report["runs_compared"] == 2
    for expected, note in zip(noted, report["notes"], strict=True):
        assert expected in note


@pytest.mark.heavy
def test_a_renamed_base_class_of_a_sink_is_no_finding(repository):
    sinks = SINKS.replace("Mailer", "Base") + "class Mailer(Base): ..."
    (repository.package / "sinks.py").write_text(sinks)
    repository.git("commit", "-qam", "third")
    (repository.package / "sinks.py").write_text(sinks.replace("Base", "Common"))
    status, _ = repository.diff("--config", "actorkit.toml")
    assert status == 0
