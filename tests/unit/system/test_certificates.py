"""The dates of a certificate are those that OpenSSL prints, and its end is a warning in good time."""

import ssl
import subprocess
import time

import pytest

from keepalive_py.system.certificates import Validity, read_validity

DAY = 86400


def openssl(words):
    return subprocess.run(["openssl", *words.split()], check=True, capture_output=True, text=True).stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "days"), [("ec -pkeyopt ec_paramgen_curve:P-256", 1), ("rsa:2048", 3650), ("ed25519", 36500)]
)
def test_the_dates_are_those_of_openssl(tmp_path, key, days):
    file = tmp_path / "both.pem"  # the key comes first
    file.write_text(openssl(f"req -x509 -newkey {key} -nodes -days {days} -subj /CN=x -keyout /dev/stdout"))
    lines = openssl(f"x509 -noout -dates -in {file}").splitlines()
    dates = [ssl.cert_time_to_seconds(line.partition("=")[2]) for line in lines]
    assert read_validity(str(file)) == (str(file), *dates)


@pytest.mark.parametrize("content", ["", "AAAA", "MAA=", "MIIB", "A"])
def test_a_damaged_file_has_no_dates(tmp_path, content):
    (tmp_path / "file").write_text(f"-----BEGIN CERTIFICATE-----\n{content}\n-----END CERTIFICATE-----\n")
    assert read_validity(str(tmp_path / "file")) is None


@pytest.mark.parametrize(
    ("life", "left", "words"),
    [
        (365, 15, ""),
        (365, 13, "ends soon"),
        (365, -1, "has ended"),
        (6, 2, ""),
        (6, 1, "ends soon"),
        (1, 0.3, ""),
    ],
)
def test_only_the_last_days_and_the_last_fifth_are_a_warning(life, left, words):
    end = time.time() + left * DAY
    problems = [each.what for each in Validity("file", end - life * DAY, end).problems("the API")]
    assert problems == ([f"the certificate of the API {words}"] if words else [])
