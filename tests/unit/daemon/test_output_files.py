"""The files that keepalived writes at a reload."""

import pytest
from strategies import loaded

from keepalive_py.daemon.reload.output_files import OutputFiles


@pytest.mark.parametrize(("line", "is_kept"), [("reload_file", True), ("", False)])
async def test_an_unwritable_default_flag_file_is_a_problem_while_it_is_configured(line, is_kept, tmp_path):
    outputs = OutputFiles()
    with outputs.flag_file(str(tmp_path / "absent/keepalived.reload")):
        pass
    outputs.on_configured(loaded(f"global_defs {{\n{line}\n}}\n").config)
    assert bool(outputs._condition.problems) == is_kept
    outputs._condition.retain(())
