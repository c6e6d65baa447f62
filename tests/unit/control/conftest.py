"""A control socket in front of a host that is made up."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from control_rig import FakeHost, Rig

from keepalive_py.control.http.unix_socket import ControlSocket


@pytest.fixture
async def rig(tmp_path: Path, said) -> AsyncIterator[Rig]:
    mistakes: list[tuple[str, Exception]] = []
    host = FakeHost()
    control = ControlSocket(
        AsyncMock(return_value=host), lambda where, error: mistakes.append((where, error))
    )
    control.open(str(tmp_path / "dir" / "control.sock"))
    yield Rig(control, host, said, mistakes)
    await control.close()
