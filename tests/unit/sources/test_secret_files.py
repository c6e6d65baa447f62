"""Files with secrets, as editors save them."""

import os

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.sources.secret_files import read_secret


@pytest.fixture
def file(tmp_path):
    (tmp_path / "secret").touch(0o600)
    return tmp_path / "secret"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r\n\r\n"])
def test_marks_and_line_ends_are_no_part_of_a_secret(file, encoding, end):
    file.write_bytes(f"gr\u00fcn horse{end}".encode(encoding))
    found = read_secret(str(file))
    assert (found.secret.text, found.blanks, found.exposure) == ("gr\u00fcn horse", "", "")
    assert "horse" not in repr(found)


def test_loose_permissions_are_named_and_a_fifo_is_not_waited_for(file):
    file.chmod(0o644)
    assert "mode 644" in read_secret(str(file), must_be_private=False).exposure
    with pytest.raises(OSError, match="chmod 600"):
        read_secret(str(file))
    os.mkfifo(f"{file}.fifo")
    with pytest.raises(OSError, match="not a regular file"):
        read_secret(f"{file}.fifo")


HMAC = "vrrp_instance a {\nauth_hmac {\nkey 1 file:FILE\nactive_key 1\n}\n}\n"
BFD = "bfd_instance a {\nneighbor_ip 192.0.2.1\nauthentication simple\npassword 1 file FILE\n}\n"
LOGIN = "virtual_server 192.0.2.1 80 {\nreal_server 10.0.0.1 {\nPGSQL_CHECK {\nusername a\n"
LOGIN += "password_file FILE\n}\n}\n}\n"


def loaded(file, text):
    file.with_name("conf").write_text(text.replace("FILE", str(file)))
    return load(Options(config_file=str(file.with_name("conf"))))


@pytest.mark.parametrize("text", [HMAC, BFD, LOGIN])
def test_a_blank_is_named(file, text):
    file.write_text("horse \n")
    (found,) = (each for each in loaded(file, text).diagnostics if each.code == "secret-blank")
    assert ("ends with a blank" in found.summary, found.is_loss) == (True, False)


@pytest.mark.parametrize(("key", "kept"), [("k" * 32, "\ufeff"), ("hex:" + "ab" * 32, "")])
def test_a_key_of_vrrp_keeps_its_mark_only_where_keepalived_signs_with_it(file, key, kept):
    file.write_text(f"\ufeff{key}\r\n")
    assert loaded(file, HMAC).config.vrrp_instances["a"].hmac.keys[0].secret.text == kept + key
