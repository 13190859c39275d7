"""Starts a private Ray instance that uses only the loopback interface."""

import importlib
import logging
import os
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

_ROOT = Path(__file__).parents[2]


@contextmanager
def local_ray() -> Generator[Any]:
    """Yields the ``ray`` module, connected to a new instance. Do not import ``ray`` earlier: it reads these settings.

    Raises:
        ImportError: Ray is not installed.
    """
    with tempfile.TemporaryDirectory(prefix="ray") as home:
        # Unless this file exists, Ray queries the cloud providers' metadata addresses, even with usage statistics off.
        Path(home, "ray_bootstrap_config.yaml").write_text("{}\n")
        environment = {
            "HOME": home,
            "PYTHONPATH": os.pathsep.join(filter(None, (str(_ROOT), os.environ.get("PYTHONPATH")))),
            "RAY_USAGE_STATS_ENABLED": "0",
            # On Linux too, Ray would otherwise replace the loopback address with the machine's outward address.
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        }
        with patch.dict(os.environ, environment):
            ray: Any = importlib.import_module("ray")

            try:
                ray.init(
                    address="local",
                    _node_ip_address="127.0.0.1",
                    # The default directory of macOS is too long for the paths of Ray's sockets.
                    _temp_dir=home if len(home) < 30 else None,
                    num_gpus=0,
                    resources={"TPU": 0},  # Detecting TPUs queries a metadata address too.
                    object_store_memory=200 << 20,
                    include_dashboard=False,
                    log_to_driver=False,
                    logging_level=logging.ERROR,
                )
                yield ray
            finally:
                ray.shutdown()
