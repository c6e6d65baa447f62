"""Each command that users may copy gives its override a reason, and each script ends only its own override.

Overrides without a reason replace each other, and a plain `undrain` can end somebody else's drain.
"""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
# A command without a target, or with a placeholder such as SERVER, is only mentioned.
TARGET = r"""(?:[\d\["'${]|[\da-f]+:|--\w)"""
COMMAND = r"keepalive-ctl (?:--control \S+ |--checks-only )?"
OVERRIDES = (
    rf"{COMMAND}(?:drain|disable|weight) (?!--\w+`|\[-){TARGET}[^`\n;&|#]*",
    # In a sentence, a plain `undrain` may be meant: for another's drain, or for a release before 0.8.0.
    rf"(?<!`){COMMAND}(?:undrain|enable) (?!\[-){TARGET}[^`\n;&|#]*",
    # The test kit's daemon, `lb`, takes no reasons.
    r"(?<!\blb)\.(?:drain|drained|disable|weight|undrain|enable)\((?:[^()]|\([^()]*\))+\)",
    r'\{[^{}]*"action": "(?:drain|disable|weight)"[^{}]*\}',
)
REASON = re.compile(r'--reason\b|\breason=|"reason":')


def without_reason(text):
    joined = text.replace("\\\n", " ")
    found = (command for pattern in OVERRIDES for command in re.findall(pattern, joined))
    return [command for command in found if not REASON.search(command)]


def test_each_override_has_a_reason():
    examples = [path for path in ROOT.glob("examples/**/*") if path.is_file() and path.suffix != ".pyc"]
    assert [
        f"{path.relative_to(ROOT)}: {command}"
        for path in (ROOT / "README.md", *ROOT.glob("docs/*.md"), *examples)
        for command in without_reason(path.read_text(errors="replace"))
    ] == []


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('keepalive-ctl drain "$server" \\\n  --wait 5m%s', " --reason work"),
        ("Run `keepalive-ctl drain --node --wait 1m%s`.", " --reason work"),
        ("lb1# keepalive-ctl undrain --node%s", " --reason work"),
        ("keepalive-ctl weight fd00::1 5%s && keepalive-ctl enable fd00::1 --reason work", " --reason work"),
        ("async with daemon.drained(str(old)%s):", ', reason="work"'),
        ('{"action": "disable", "server": "10.0.0.1"%s}', ', "reason": "work"'),
    ],
)
def test_a_missing_reason_is_noticed(text, reason):
    assert len(without_reason(text % "")) == 1
    assert without_reason(text % reason) == []
