"""The manual's Django and Celery code under real forking servers, and scripts that fork."""

import asyncio
import os
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import asyncpg
import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.docs.pages import PROJECT, save_files
from tests.support.redis_server import redis_server
from tests.support.waiting import block_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.name != "posix", reason="platform: needs fork")]

WARM_UP = """
from stock import Product, client
client(client.get(Product, "tea").left.options(deadline_s=60)())
"""
DJANGO = f"""{WARM_UP}
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path
import views

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
urlpatterns = [path("<str:product>", views.take)]
application = get_wsgi_application()
"""
CELERY = f"""{WARM_UP}
import os
from celery import Celery
import tasks

app = Celery(broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
app.conf.update(worker_max_tasks_per_child=5)
"""


class Site:
    def __init__(self, directory, url):
        self.directory, self.url = directory, url
        self.environment = {**os.environ, "PYTHONPATH": str(PROJECT), "ACTORKIT_JOURNAL": url, "C_FORCE_ROOT": "1"}
        save_files("how-to/django-flask-celery.md", directory)

    @contextmanager
    def running(self, *arguments, environment=None, **options):
        command, environment = [sys.executable, *arguments], {**self.environment, **(environment or {})}
        with subprocess.Popen(command, cwd=self.directory, env=environment, **options) as process:
            try:
                yield process
            finally:
                process.terminate()
                try:
                    process.wait(40)
                finally:
                    process.kill()

    def output(self, code):
        with self.running("-c", code, stdout=subprocess.PIPE, text=True) as process:
            output, _ = process.communicate(timeout=90)
            assert process.returncode == 0
            return output.split()

    def left(self):
        return int(*self.output(f"{WARM_UP}\nprint(client(client.get(Product, 'tea').left()))"))


@pytest.fixture(params=["sqlite", "postgres"])
def site(request, tmp_path):
    url = f"sqlite:///{tmp_path}/stock.db"
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    site = Site(tmp_path, url)
    with site.running("-c", "from _actorkit_main import main; main()", "node", "stock", "--operations", "127.0.0.1:0"):
        yield site


@pytest.mark.long_cases("sqlite")
def test_django_under_gunicorn_with_preload_counts_exactly(site):
    (site.directory / "web.py").write_text(DJANGO)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = ["--preload", "--workers=2", "--threads=3", "--max-requests=25", f"--bind=fd://{listener.fileno()}"]
        with site.running(
            "-m", "gunicorn", *options, "--no-control-socket", "web", pass_fds=[listener.fileno()]
        ) as server:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            address = f"http://127.0.0.1:{listener.getsockname()[1]}/tea"
            with ThreadPoolExecutor(6) as threads:
                answers = list(threads.map(lambda _: opener.open(address, timeout=90).read(), range(60)))
        assert server.returncode == 0
    assert len(set(answers)) == 60
    assert site.left() == 940


@pytest.fixture
def redis_url(tmp_path):
    """A real broker. With `filesystem://`, Celery can read half a message or deadlock at shutdown, by itself."""
    with redis_server(tmp_path) as url:
        yield url


@pytest.mark.parametrize("site", ["postgres"], indirect=True)
def test_celery_prefork_counts_exactly_although_tasks_arrive_twice(site, redis_url):
    (site.directory / "worker.py").write_text(CELERY)
    site.environment["REDIS_URL"] = redis_url
    quiet = ["--without-mingle", "--without-gossip", "--without-heartbeat"]
    with site.running("-m", "celery", "-A", "worker", "worker", "--pool=prefork", "--concurrency=2", *quiet) as worker:
        *replies, left = site.output("""
import tasks, worker
from stock import Product, client
for _ in range(2):
    results = [tasks.take.apply_async(["tea"], task_id=f"t{number}") for number in range(8)]
    for result in results:
        print(result.get(60))
        result.forget()
print(client(client.get(Product, "tea").left()))
""")
    assert worker.returncode == 0
    assert replies[:8] == replies[8:]
    assert sorted(map(int, replies[:8])) == list(range(992, 1000))
    assert left == "992"


@pytest.mark.heavy
@pytest.mark.long_cases("sqlite")
def test_a_fork_while_another_thread_waits_does_not_disturb_the_parent(site):
    printed = site.output(f"""{WARM_UP}
import os, sys, threading
from actorkit.errors import ConfigurationError

tea = client.get(Product, "tea")
client(tea.take(1))
events = client.events(Product, "tea")
next(events)
if not (child := os.fork()):
    try:
        print(client(tea.take(1)), flush=True)
    except ConfigurationError:
        print("refused", flush=True)
    sys.exit(0)
assert os.waitpid(child, 0)[1] == 0
print(client(tea.take(10)), next(events).event.count)
""")
    assert printed == (["refused", "989", "10"] if site.url.startswith("sqlite") else ["998", "988", "1"])


def test_a_script_survives_ctrl_c_and_forks_from_a_thread_under_an_event_loop(tmp_path):
    printed = Site(tmp_path, f"sqlite:///{tmp_path}/stock.db").output("""
import asyncio, multiprocessing, signal, threading
from actorkit import ActorSystem, Client
from stock import JOURNAL, Product

client = Client(lambda: ActorSystem(JOURNAL, shards=2))

async def interrupt(system):
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    await asyncio.Event().wait()

def take():
    with client:
        print(client(client.get(Product, "tea").take(1)), flush=True)

def fork():
    child = multiprocessing.get_context("fork").Process(target=take)
    child.start()
    child.join()

signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    client.run(interrupt)
except KeyboardInterrupt:
    print("interrupted", flush=True)
asyncio.run(asyncio.to_thread(fork))
take()
""")
    assert printed == ["interrupted", "999", "998"]


@pytest.mark.heavy
@pytest.mark.parametrize("site", ["postgres"], indirect=True)
def test_an_idle_client_holds_one_connection(site, postgres):
    async def connections():
        connection = await asyncpg.connect(postgres.url)
        try:
            return await connection.fetchval("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'idle'")
        finally:
            await connection.close()

    code = f"{WARM_UP}\nprint(flush=True)\ninput()"
    environment = {"ACTORKIT_JOURNAL": f"{site.url}&application_name=idle"}
    with site.running("-c", code, environment=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        block_until(lambda: asyncio.run(connections()) == 1)
        process.communicate(b"\n", timeout=60)
        assert process.returncode == 0
    block_until(lambda: asyncio.run(connections()) == 0)


@pytest.mark.old_release
def test_a_client_calls_and_follows_through_a_node_of_a_release(tmp_path):
    site = Site(tmp_path, f"sqlite:///{tmp_path}/stock.db")
    old = (tmp_path / "stock.py").read_text().replace("client = Client(JOURNAL)", "")
    serve = """
import asyncio, actorkit
async def main():
    async with actorkit.ActorSystem(JOURNAL) as system:
        await system.served()
        print(actorkit.__version__, flush=True)
        await asyncio.Event().wait()
actorkit.run(main())
"""
    (tmp_path / "old.py").write_text(old + serve)
    released = {"PYTHONPATH": str(unpack_release(PREVIOUS_RELEASE, tmp_path / "release"))}
    with site.running("old.py", environment=released, stdout=subprocess.PIPE) as node:
        assert node.stdout.readline().decode().strip() == PREVIOUS_RELEASE
        assert site.output(f"""{WARM_UP}
events = client.events(Product, "tea", timeout_s=30)
for count in (1, 2):
    print(client(client.get(Product, "tea").take(count)), next(events).event.count)
""") == ["999", "1", "997", "2"]
