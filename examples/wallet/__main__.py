"""``python -m examples.wallet --journal sqlite:///wallet.db --port 8080``: one node, until Ctrl-C or SIGTERM."""

from argparse import ArgumentParser

from aiohttp import web

from actorkit import ActorSystem
from examples.wallet.domain import Wallet
from examples.wallet.http import application

if __name__ == "__main__":
    parser = ArgumentParser(prog="python -m examples.wallet", description="A digital wallet over HTTP.")
    parser.add_argument(
        "--journal",
        default="sqlite:///wallet.db",
        help="The journal's URL. Processes with the same journal form one service.",
    )
    parser.add_argument("--port", type=int, default=8080, help="The HTTP port.")
    arguments = parser.parse_args()
    node = application(ActorSystem(arguments.journal, entities=[Wallet]))
    web.run_app(node, host="127.0.0.1", port=arguments.port, shutdown_timeout=5.0)
