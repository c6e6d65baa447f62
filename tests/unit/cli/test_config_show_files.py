"""`config show --to` keeps secrets from other users."""

import os
import stat

from keepalive_py.cli.commands.config.versions import write_files


def test_only_the_owner_reads_a_file_with_a_secret(tmp_path):
    texts = {
        "/main.conf": "vrrp_instance a {\n authentication {\n  auth_pass $PASS\n }\n}\n",
        "/defined.conf": "$PASS=s3cret\n",
        "/plain.conf": "global_defs {\n}\n",
    }
    before = os.umask(0o022)
    try:
        assert write_files(texts, str(tmp_path)) == 0
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "defined.conf").stat().st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "plain.conf").stat().st_mode) == 0o644
