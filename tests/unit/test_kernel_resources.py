"""What we take from the kernel is declared once, and does not collide. As a program, this writes the tables
of docs/kernel.md."""

import re
from collections import defaultdict
from pathlib import Path

import pytest

from keepalive_py import kernel_resources as ours
from keepalive_py.config.model import GlobalDefs
from keepalive_py.kernel.codecs.conntrack_changes import LABEL_MASK
from keepalive_py.kernel_resources import NAT, PACKET_PATH, PREFIX, PRIVATE, TABLES, UNORDERED, Hooks

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/kernel.md"
SOURCES = {
    path: path.read_text() for path in (ROOT / "keepalive_py").rglob("*.py") if path != Path(ours.__file__)
}
HOOK_NAMES = ("prerouting", "input", "forward", "output", "postrouting")


def test_chains_share_a_priority_only_with_a_reason():
    tables = defaultdict(list)
    for stage in PACKET_PATH:
        tables[stage.hook].append(stage.table)
    assert {hook for hook, each in tables.items() if len(each) > 1} == UNORDERED.keys()
    assert all(all(tables[hook]) for hook in UNORDERED), "no reason orders a chain with the kernel's own"


def test_the_way_is_written_in_the_order_of_a_packet():
    nat = {
        stage.hook.number: stage.hook.priority
        for stage in PACKET_PATH
        if stage.what.endswith(" NAT") and not stage.table
    }

    def place(hook):
        return hook.number, *((nat[hook.number], 1, hook.priority) if hook.type == NAT else (hook.priority,))

    assert sorted(PACKET_PATH, key=lambda stage: place(stage.hook)) == PACKET_PATH


@pytest.mark.slow
def test_no_other_file_has_a_hook_or_the_name_of_a_table():
    makes_hook = re.compile(r'\bHook\("(filter|nat|route)"')
    assert [path.name for path, text in SOURCES.items() if makes_hook.search(text)] == ["nft_trace.py"]
    names = "|".join(name.strip() for name in TABLES if name.startswith(f"{PREFIX}_"))
    assert not [path for path, text in SOURCES.items() if re.search(f'"({names}) ?"', text)]


@pytest.mark.slow
def test_all_that_is_declared_is_used():
    used = set(re.findall(r"\bHooks\.(\w+)", "".join(SOURCES.values())))
    assert used == {name for name in vars(Hooks) if name.isupper()}
    assert {stage.table for stage in PACKET_PATH} - {""} == TABLES.keys() - {ours.ACCESS_COPY}


def test_the_numbers_are_those_of_their_users():
    mask = int.from_bytes(LABEL_MASK, "little")
    assert [bit for bit in range(128) if mask >> bit & 1] == list(ours.LABELS)
    assert GlobalDefs().nftables_ipvs_priority == Hooks.GROUP_MARKS.priority


def page():
    tables = ["| table | exists for | owned |", "|---|---|---|"]
    for name, use in TABLES.items():
        is_owned = name.endswith(PRIVATE) or name in (ours.DOCTOR_TABLE, ours.CONNECTION_LOG_TABLE)
        tables.append(f"| `{name.strip()}` | {use.value} | {'yes' if is_owned else 'no'} |")
    way = ["| hook | priority | table | job |", "|---|--:|---|---|"]
    for hook, table, what in PACKET_PATH:
        where = f"{HOOK_NAMES[hook.number]}{', nat' * (hook.type == NAT)} | {hook.priority}"
        way.append(f"| {where} | `{table.strip()}` | {what} |" if table else f"| {where} | | *{what}* |")
    text = PAGE.read_text()
    for lines in (tables, way):
        text = re.sub(rf"^{re.escape(lines[0])}\n(\|.*\n)*", "\n".join(lines) + "\n", text, flags=re.M)
    return text


def test_the_manual_shows_the_declaration():
    text = PAGE.read_text()
    assert text == page(), f"run python {Path(__file__).relative_to(ROOT)}"
    for numbers in (
        ours.LABELS,
        ours.LOG_GROUPS,
        ours.CONNECTION_LOG_GROUPS,
        ours.QUEUES,
        ours.DELETION_GROUPS,
    ):
        assert f"| {numbers[0]} to {numbers[-1]} |" in text
    assert f"| {ours.PROXIED:#x} |" in text
    assert f"| bit {ours.MARK_BIT}," in text
    assert f"| {ours.RELAYED_PRIORITY} |" in text
    assert f"| {ours.TC_PRIORITY} |" in text


if __name__ == "__main__":
    PAGE.write_text(page())
