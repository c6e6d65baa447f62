"""The names of the doctor's steps."""

from keepalive_py.cli.commands.doctor_output import all_clear
from keepalive_py.diagnosis.report import Report, Step, untested


def test_the_text_says_return_path_and_json_keeps_the_released_name():
    report = Report("shop", [untested(Step.RETURN_PATH, ""), untested(Step.MTU, "")])
    assert all_clear([report]) == "no problem found in 1 service; not seen: return path, mtu"
    assert [step.as_json()["step"] for step in report.steps()] == ["way back", "mtu"]
