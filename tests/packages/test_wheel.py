"""The library as a user gets it: from a wheel, in an environment of its own."""

import contextlib
import subprocess
import sys
from pathlib import Path

from isolation import for_download
from lab.chain import Chain
from lab.first_day import EXAMPLES, assert_examples_work
from lab.rolling_deployment import EXAMPLE, check_no_request_is_lost


def test_the_examples_of_the_library_run_and_have_their_types(tmp_path):
    def run(*command):
        subprocess.run(command, cwd=tmp_path, check=True, timeout=900)

    python = tmp_path / "venv/bin/python"
    run("git", "clone", "--quiet", Path(__file__).parents[2], "clone")
    run(sys.executable, "-m", "venv", "venv")
    run(*for_download(), python, "-m", "pip", "wheel", "--quiet", "--no-deps", "./clone")
    run(*for_download(), python, "-m", "pip", "install", "--quiet", *tmp_path.glob("*.whl"))

    assert_examples_work(python, tmp_path)
    (tmp_path / "node").mkdir()
    with contextlib.closing(Chain(tmp_path / "node", "nftables")) as chain:
        check_no_request_is_lost(chain, python)
    for example in (*EXAMPLES, EXAMPLE.read_text()):
        run(sys.executable, "-m", "mypy", "--strict", f"--python-executable={python}", "-c", example)
