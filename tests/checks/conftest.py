"""The checks against real servers, and a real daemon with its workers. All listen on loopback."""

import os
import shutil
import tempfile
from pathlib import Path

import pytest
from lab.check_site import Site


@pytest.fixture(scope="module")
def site():
    if os.geteuid() != 0:
        pytest.skip("lacking: root")
    directory = Path(tempfile.mkdtemp(dir="/run"))  # other users may enter it, and script security accepts it
    directory.chmod(0o755)
    built = Site(directory)
    yield built
    built.close()
    shutil.rmtree(directory)


@pytest.fixture
def node(site):
    built = site.create_node()
    yield built
    if built.child is not None:
        assert built.stop() == 0
    assert "internal error" not in built.log.read_text()
