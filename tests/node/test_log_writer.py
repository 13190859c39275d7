"""Nothing waits for whoever reads a log: a pipe that nobody reads, one that is closed, a disk that is full."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import structlog

from actorkit import logs
from actorkit.log_writer import LogWriter


@pytest.mark.verifies("the reader of the node's log output stalls or exits")
def test_lines_arrive_in_order_once_somebody_reads() -> None:
    reading, writing = os.pipe()
    with open(writing, "w", encoding="utf-8") as stream, open(reading, encoding="utf-8") as reader:
        writer = LogWriter(stream)
        # Far more than a pipe holds, and than may wait: whoever writes is never held up.
        for number in range(20_000):
            writer.write(f"{number:08}\n")
        lines = [reader.readline() for _ in range(9_000)]
        writer.write("the end\n")
        lines += iter(reader.readline, "the end\n")
        lost = sum(json.loads(line)["lines"] for line in lines if "log.lines_lost" in line)
        written = [int(line) for line in lines if "log.lines_lost" not in line]
        assert written == sorted(written)
        assert lost > 0
        assert len(written) + lost == 20_000


@pytest.mark.verifies("the reader of the node's log output stalls or exits")
def test_a_reader_that_has_gone_is_no_error() -> None:
    reading, writing = os.pipe()
    with open(writing, "w", encoding="utf-8") as stream:
        writer = LogWriter(stream)
        os.close(reading)
        for _ in range(10):
            writer.write("a line\n")
            writer.drain()


_PROGRAM = """
import os, sys, structlog
from actorkit import logs
logs.configure(json=True)
structlog.get_logger().info("the last words")
{end}
"""


@pytest.mark.slow
def test_what_was_written_before_the_end_is_there(tmp_path: Path) -> None:
    for end in ("logs.drain(); os._exit(0)", "sys.exit()", "os.fork() or structlog.get_logger().info('a child')"):
        program = [sys.executable, "-c", _PROGRAM.format(end=end)]
        ended = subprocess.run(program, capture_output=True, text=True, check=True, timeout=60)
        assert "the last words" in ended.stderr
        assert ended.stderr.count("a child") == ("fork" in end)


def test_configuring_again_keeps_the_order(capfd: pytest.CaptureFixture[str]) -> None:
    for number in range(200):
        if number % 20 == 0:
            logs.configure(json=True)
        structlog.get_logger().info("line", number=number)
    logs.drain()
    assert [json.loads(line)["number"] for line in capfd.readouterr().err.splitlines()] == list(range(200))
