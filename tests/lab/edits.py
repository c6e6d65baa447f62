"""A property test of the editor: an edit changes only what it names.

Each seed takes a file from the corpus, the examples or a generator, saves it in a random style (CRLF, tabs,
includes, one-line blocks, comments, no last line end), and makes one edit. Then:

- `config diff` shows exactly the intended change;
- each file differs in one stretch, which is an insertion, a deletion, or within one line;
- the same edit changes nothing a second time;
- the removal of an addition restores the bytes;
- keepalived (KEEPALIVED, or the one on the PATH) accepts the result if it accepted the input, unless the
  edit has warned that `-t` fails.

Two of five seeds edit VRRP and lists instead (`edits_vrrp`), up to three times. keepalived's dump of the
result must equal that of a file generated with the changes. That needs the right to create namespaces.

For both kinds:

- an edit that reports no change in meaning has made none, by the library's views and by the dump;
- writing back values of `settings` changes no meaning;
- one `Editor` gives the same bytes for several edits as a new one for each.

A refusal must leave the files as they were. In the files of our own generator, which have no mistakes, only a
value that the syntax cannot hold, a line of a shared include, or a server that would get no check, may be
refused. The output counts refusals.

    python -m lab.edits 2000
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import re
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import config_corpus

from keepalive_py.editing.findings import FAILS_TEST
from keepalive_py.library import Change, ConfigError, Configuration, EditError, Editor, diff, load
from lab import edits_vrrp
from lab.edits_dump import blocks_of, dump_of
from lab.edits_values import meaning_of, settings_of
from lab.generated_files import files as generated

ROOT = Path(__file__).parents[2]
HIDDEN = "********"
SIDE_FILE = "keepalive_py.conf"
NEW_SERVER, NEW_SERVICE = "10.77.0.7", "192.0.2.177"
TEXT_PARTS = (
    "a",
    " ",
    "#",
    "!",
    "{",
    "}",
    "$",
    "$X",
    "@lb1",
    "~SEQ(1)",
    "'",
    "\\",
    "é",
    "\t",
    ";",
    "include x",
)
UNWRITABLE = ('"', "\n", "${X}")
CHECKS = (
    "TCP_CHECK {\nconnect_timeout 3\n}",
    "TCP_CHECK {\n}",
    "TCP_CHECK {\nconnect_ip ADDRESS\nconnect_port 81\n}",
    "HTTP_GET {\nurl {\npath /\nstatus_code 200\n}\nretry 2\n}",
    "",
)


# Files.


def plain_file(rng: random.Random) -> str:
    lines = ["global_defs {", "router_id lb", "}"]
    for number in range(1, rng.randint(2, 4)):
        lines += [f"virtual_server 192.0.2.{number} 80 {{", "lb_algo wrr", "lb_kind NAT", "protocol TCP"]
        for host in range(1, rng.randint(3, 5)):
            address = f"10.0.{number}.{host}"
            weight = [f"weight {rng.randint(1, 9)}"] if rng.random() < 0.6 else []
            check = rng.choice(CHECKS).replace("ADDRESS", address).splitlines()
            lines += [f"real_server {address} 8080 {{", *weight, *check, "}"]
        lines.append("}")
    return "\n".join(lines) + "\n"


@cache
def corpus() -> list[str]:
    texts = [entry.text for where in config_corpus.WHERE for entry in config_corpus.entries(where)]
    return [text for text in texts if "real_server" in text]


@cache
def examples() -> list[str]:
    paths = [*sorted(ROOT.glob("examples/**/keepalived.conf")), ROOT / "tests/lab/everything.conf"]
    return [path.read_text() for path in paths]


def source(rng: random.Random) -> tuple[str, str]:
    kind = rng.choice(("plain", "plain", "corpus", "corpus", "generated", "example"))
    if kind == "generated":
        seed = next(filter(generated.has_lvs, itertools.count(rng.randrange(10**6))))
        return kind, generated.generate(seed, is_old=True).text
    return kind, plain_file(rng) if kind == "plain" else rng.choice(
        corpus() if kind == "corpus" else examples()
    )


def restyled(
    text: str, rng: random.Random, included: tuple[str, ...] = ("real_server", "virtual_server")
) -> dict[str, str]:
    """Return files with the same meaning, by their names."""
    files = {"keepalived.conf": text}
    if rng.random() < 0.4:
        files = with_includes(text, rng.choice(included), rng)
    unit, newline = rng.choice(("", " ", "    ", "\t")), rng.choice(("\n", "\n", "\r\n"))
    styles = [style for style in (with_comments, with_joined_lines, with_braces_below) if rng.random() < 0.4]
    for name, content in files.items():
        for style in styles:
            content = style(content, rng)
        content = indented(content, unit)
        files[name] = (content.rstrip("\n") if rng.random() < 0.2 else content).replace("\n", newline)
    return files


def depths(lines: list[str]) -> Iterator[int]:
    """Yield the number of open blocks after each line."""
    return itertools.accumulate(line.count("{") - line.count("}") for line in lines)


def with_includes(text: str, keyword: str, rng: random.Random) -> dict[str, str]:
    lines, main, files = text.splitlines(keepends=True), [], {}
    while lines:
        length = 1
        if re.match(rf"\s*{keyword} [^#!]*?\{{\s*$", lines[0]) and rng.random() < 0.6:
            length = next((index for index, depth in enumerate(depths(lines), 1) if depth <= 0), 1)
        block, lines = lines[:length], lines[length:]
        if length > 1:
            name = f"conf.d/{len(files)}.conf"
            files[name] = "".join(block)
            block = [f"include {name}\n"]
        main += block
    return {"keepalived.conf": "".join(main), **files}


def with_comments(text: str, rng: random.Random) -> str:
    def comment(match: re.Match[str]) -> str:
        return match[0] + rng.choice(("", "", "", "  # note }", " ! é {", "\n", "\n# keep"))

    return re.sub(r"(?m)^[\w .:{}/]+$", comment, text)


def with_joined_lines(text: str, rng: random.Random) -> str:
    def join(match: re.Match[str]) -> str:
        return match[0] if rng.random() < 0.4 else match[1] + rng.choice((" ", " ", "")) + match[2]

    text = re.sub(r"(?m)^((?!.*include)[\w .:{}/]*[{}])\n *(?!include)(\w|\})", join, text)
    return re.sub(r"(?m)^((?!.*include)[\w .:{}/]+)\n *(\})", join, text)


def with_braces_below(text: str, rng: random.Random) -> str:
    return re.sub(r"(?m)^([\w .:]+) \{$", lambda match: rng.choice((match[0], f"{match[1]}\n{{")), text)


def indented(text: str, unit: str) -> str:
    lines = text.split("\n")
    levels = [0, *depths([re.split("[#!]", line)[0] for line in lines])]
    pairs = zip(lines, levels, strict=False)
    return "\n".join(
        line and unit * (level - line.lstrip().startswith("}")) + line.lstrip(" ") for line, level in pairs
    )


# Edits.


@dataclass
class Edit:
    """`is_intended` tells whether a change belongs to it, and `holds` whether a file has its result."""

    name: str
    shape: str  # insertion, deletion or line
    make: Callable[[Editor], bool]
    is_intended: Callable[[Change], bool]
    holds: Callable[[Configuration], bool]
    undo: Callable[[Editor], bool] | None = None
    may_be_refused: bool = False
    may_lack_check: bool = False  # a new server follows a pool whose checks may differ


def choose_edit(configuration: Configuration, rng: random.Random) -> Edit | None:
    """Return an edit of a service that has an address of its own."""
    ids = Counter(each.id for each in configuration.virtual_servers)
    services = [
        each
        for each in configuration.virtual_servers
        if each.real_servers and each.port and "." in each.address and ids[each.id] == 1
    ]
    if not services:
        return None
    service = rng.choice(services)
    makers = (
        add_server,
        add_server,
        remove_server,
        add_service,
        remove_service,
        set_number,
        set_text,
        set_inner,
        unset,
    )
    return rng.choice(makers)(service, rng.choice(service.real_servers), rng)


def server_in(configuration, service, address, port):
    servers = configuration.virtual_server(service.id).real_servers
    return next((each for each in servers if (each.address, each.port) == (address, port)), None)


def is_at(change, kind, service, server=None):
    """Tell whether a change is of this kind, and in this service or server."""
    blocks = [f"virtual_server {service.address} {service.port} {service.protocol}"]
    blocks += [f"real_server {server[0]} {server[1]}"] if server else []
    found = [block.removeprefix("backup_") for block in change.blocks[: len(blocks)]]
    return change.kind == kind and found == blocks


def add_server(service, server, rng):
    like = rng.choice((None, server.id, server.id))
    weight = rng.choice((None, 17))
    name = f"{NEW_SERVER}:{server.port}"

    def holds(configuration):
        new = server_in(configuration, service, NEW_SERVER, server.port)
        if like is None:
            others = [each for each in service.real_servers if not each.is_backup]
            pool = [each for each in others if each.weight] or others
            kinds = Counter(check.kind for check in new.checks)
            is_shared = all(kinds <= Counter(check.kind for check in each.checks) for each in pool)
            asked = {each.settings.get("connect_ip") for each in new.checks}
            asks_another = asked & {each.address for each in pool}
            weights = {weight} if weight else {each.weight for each in pool}
            has_weight = len(weights) > 1 or weights <= {0, new.weight}
            has_checks = is_shared if kinds else not any(each.checks for each in others)
            return has_checks and not asks_another and has_weight
        kinds = [[each.kind for each in one.checks] for one in (new, server)]
        asks_original = any(each.settings.get("connect_ip") == server.address for each in new.checks)
        return new.weight == (weight or server.weight) and kinds[0] == kinds[1] and not asks_original

    def is_intended(change):
        if change.keyword == "quorum":  # one above all weights was lowered to their sum
            return int(change.old) == sum(each.weight for each in service.real_servers)
        return is_at(change, "added", service, (NEW_SERVER, server.port)) and len(change.blocks) == 2

    settings = {"weight": weight} if weight else {}
    return Edit(
        "add server",
        "insertion",
        lambda editor: editor.add_server(name, service=service.id, like=like, settings=settings),
        is_intended,
        holds,
        lambda editor: editor.remove_server(NEW_SERVER),
        may_lack_check=like is None and any(each.checks for each in service.real_servers),
    )


def remove_server(service, server, rng):
    return Edit(
        "remove server",
        "deletion",
        lambda editor: editor.remove_server(server.id, service=service.id),
        lambda change: (
            is_at(change, "removed", service, (server.address, server.port)) and len(change.blocks) == 2
        ),
        lambda configuration: server_in(configuration, service, server.address, server.port) is None,
    )


def add_service(service, server, rng):
    like = rng.choice((None, service.id))
    servers = rng.choice(([], [NEW_SERVER])) if like else [NEW_SERVER]
    name = f"{NEW_SERVICE}:{service.port}"

    def holds(configuration):
        new = configuration.virtual_server(name)
        addresses = [each.address for each in new.real_servers if not each.is_backup]
        expected = servers or [each.address for each in service.real_servers if not each.is_backup]
        own_address = rf"(?<![\d.]){re.escape(service.address)}(?!\d)"
        settings = re.sub(own_address, NEW_SERVICE, str(dict(service.settings)))
        return addresses == expected and (like is None or str(dict(new.settings)) == settings)

    return Edit(
        "add service",
        "insertion",
        lambda editor: editor.add_service(name, like=like, servers=servers),
        lambda change: change.kind == "added" and NEW_SERVICE in change.blocks[0] and len(change.blocks) == 1,
        holds,
        lambda editor: editor.remove_service(name),
        # The copy shares the includes of its original, so the servers in them cannot be replaced.
        may_be_refused=bool(like and servers)
        and any(each.file != service.file for each in service.real_servers),
    )


def remove_service(service, server, rng):
    return Edit(
        "remove service",
        "deletion",
        lambda editor: editor.remove_service(service.id),
        lambda change: is_at(change, "removed", service) and len(change.blocks) == 1,
        lambda configuration: service.id not in configuration.services,
    )


def setting(name, service, server, path, value, read, labels):
    """Return an edit that sets a keyword. `read` gets the service or server, and returns its value."""
    target = {"service": service.id, "server": server and server.id}
    endpoint = server and (server.address, server.port)

    def holds(configuration):
        block = (
            server_in(configuration, service, *endpoint)
            if server
            else configuration.virtual_server(service.id)
        )
        return read(block)

    return Edit(
        name,
        "line",
        lambda editor: editor.set(path, value, **target),
        lambda change: is_at(change, "changed", service, endpoint) and change.keyword in labels,
        holds,
        lambda editor: editor.unset(path, **target),
    )


def set_number(service, server, rng):
    number = rng.randint(20, 99)
    keyword, owner = rng.choice(
        (("weight", server), ("uthreshold", server), ("persistence_timeout", None), ("slow_start", None))
    )
    return setting(
        f"set {keyword}",
        service,
        owner,
        keyword,
        number,
        lambda block: block.settings[keyword] == number,
        [keyword],
    )


def set_text(service, server, rng):
    is_unwritable = rng.random() < 0.1
    parts = [
        *rng.choices(TEXT_PARTS, k=rng.randint(1, 4)),
        *([rng.choice(UNWRITABLE)] if is_unwritable else []),
    ]
    text = "".join(parts)
    edit = setting(
        "set a text",
        service,
        server,
        "virtualhost",
        text,
        lambda block: block.settings["virtualhost"] == text,
        ["virtualhost"],
    )
    edit.may_be_refused = (
        is_unwritable or text in "{}" or text.endswith("\\") or re.search(r"\$\{|\\[#!]", text) is not None
    )
    return edit


def set_inner(service, server, rng):
    checks = [each for each in server.checks if each.kind in ("TCP_CHECK", "HTTP_GET")]
    if len(server.checks) != 1 or not checks:
        return set_number(service, server, rng)

    def read(block):
        return block.checks[0].settings["connect_timeout"] == 7.5

    path = f"{checks[0].kind}/connect_timeout"
    return setting("set in a check", service, server, path, 7.5, read, ["connect_timeout"])


def unset(service, server, rng):
    endpoint = (server.address, server.port)
    if server.checks and rng.random() < 0.5:
        kind = server.checks[0].kind
        return Edit(
            "unset a check",
            "deletion",
            lambda editor: editor.unset(kind, service=service.id, server=server.id),
            lambda change: is_at(change, "removed", service, endpoint) and change.blocks[2:] == (kind,),
            lambda new: all(each.kind != kind for each in server_in(new, service, *endpoint).checks),
        )
    return Edit(
        "unset weight",
        "deletion",
        lambda editor: editor.unset("weight", service=service.id, server=server.id),
        lambda change: is_at(change, "changed", service, endpoint) and change.keyword == "weight",
        lambda new: server_in(new, service, *endpoint).weight == service.settings.get("weight", 1),
    )


# Properties.


def snapshot(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*.conf")}


def stretch(old: bytes, new: bytes) -> tuple[bytes, bytes]:
    """Return what is left of both without their common beginning and end."""
    start = len(os.path.commonprefix([old, new]))
    old, new = old[start:], new[start:]
    end = len(os.path.commonprefix([old[::-1], new[::-1]]))
    return old[: len(old) - end], new[: len(new) - end]


def is_subsequence(part: list[bytes], whole: list[bytes]) -> bool:
    rest = iter(whole)
    return all(word in rest for word in part)


def assert_shape(edit: Edit, old: bytes, new: bytes, is_plain: bool) -> None:
    """A sloppy file can have a keyword or a server twice, and then changes in several places."""
    removed, added = stretch(old, new)
    if edit.shape == "insertion":
        assert not removed
    elif edit.shape == "deletion" and b"empty on purpose" not in new:
        assert not added if is_plain else is_subsequence(list(new), list(old))
    elif edit.shape == "line" and is_plain:
        assert b"\n" not in removed
        assert added.count(b"\n") <= 1
    if b"\r\n" in old and b"empty on purpose" not in new:
        assert new.count(b"\r\n") == new.count(b"\n")


def is_accepted(file: Path) -> bool:
    command = [os.environ.get("KEEPALIVED", "keepalived"), "-t", "-f", file]
    return subprocess.run(command, capture_output=True, timeout=60).returncode == 0


def write(files: dict[str, str], directory: Path) -> Path:
    """Write the files, and return the main one."""
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content.encode("utf-8", "surrogateescape"))
    return directory / "keepalived.conf"


def copy_of(files: dict[str, bytes], directory: Path) -> Path:
    return write(
        {name: content.decode("utf-8", "surrogateescape") for name, content in files.items()}, directory
    )


def write_back(main: Path, rng: random.Random, most: int) -> list[str]:
    """Set some of the values that `settings` has, and save. No meaning may change."""
    old = load(main, strict=False)
    settings = list(settings_of(old))
    editor = Editor(main, extensions_in_main=True)
    counts = []
    for path, value, target in rng.sample(settings, min(most, len(settings))):
        try:
            editor.set(path, value, **target)
        except EditError as error:
            # Only a secret, or the way in which the file is written, can be in the way.
            if HIDDEN not in repr(value) and not re.search(r"\.conf:\d+", str(error)):
                raise
        else:
            assert HIDDEN not in repr(value), path
            counts.append("values written back")
    assert editor.changes() == [], editor.diff()
    assert meaning_of(editor.configuration()) == meaning_of(old), editor.diff()
    editor.save()
    return counts


def assert_same_in_one_editor(files: dict[str, bytes], makers: list[Callable[[Editor], bool]]) -> None:
    """An `Editor` updates what it has read after each call, and must come to the same as a new one."""
    results = []
    for is_renewed in (False, True):
        with tempfile.TemporaryDirectory() as directory:
            main = copy_of(files, Path(directory))
            editor = Editor(main)
            for make in makers:
                make(editor)
                if is_renewed:
                    editor.save()
                    editor = Editor(main)
            editor.save()
            results.append(snapshot(Path(directory)))
    assert results[0] == results[1]


def play_vrrp(seed: int, directory: Path) -> list[str]:
    """Make the edits of a seed in a file with VRRP, and return what to count. Raises AssertionError."""
    rng = random.Random(seed)
    model = edits_vrrp.Model(rng)
    included = ("vrrp_instance", "virtual_ipaddress", "vrrp_script")
    main = write(restyled(edits_vrrp.text_of(model.tree), rng, included), directory)
    first, dump = snapshot(directory), dump_of(main)
    counts, makers = [], []
    for _ in range(rng.randint(1, 3)):
        edit, before, old = model.edit(), snapshot(directory), load(main)
        editor = Editor(main)
        try:
            edit.make(editor)
        except EditError as error:
            if "must differ in the copy, but is in an included file" not in str(error):
                raise
            counts.append("refused: the addresses of the original are in an included file")
            break
        predicted = editor.changes()
        editor.save()
        after, old_dump, dump = snapshot(directory), dump, dump_of(main)
        with tempfile.TemporaryDirectory() as other:
            expected = dump_of(write({"keepalived.conf": edits_vrrp.text_of(model.tree)}, Path(other)))
        assert dump is not None
        assert blocks_of(dump) == blocks_of(expected), (edit.name, set(dump) ^ set(expected))
        assert diff(old, load(main)) == predicted
        assert predicted or dump == old_dump, f"{edit.name} reports no change, but has made one"
        assert not edit.make(Editor(main)), f"{edit.name} changes the files again"
        if edit.undo:
            with tempfile.TemporaryDirectory() as other:
                with Editor(copy_of(after, Path(other))) as editor:
                    edit.undo(editor)
                assert snapshot(Path(other)) == before, (
                    f"the removal does not restore the bytes after {edit.name}"
                )
            counts.append("restored")
        makers.append(edit.make)
        counts += [
            "edits",
            edit.name,
            "compared with keepalived's dump",
            *([] if predicted else ["without a change"]),
        ]
    assert_same_in_one_editor(first, makers)
    counts += write_back(main, rng, most=40)
    assert dump_of(main) == dump, "writing back the settings has changed keepalived's dump"
    return counts


def play(seed: int, directory: Path) -> list[str]:
    """Make the edit of a seed in a virtual server, and return what to count. Raises AssertionError."""
    rng = random.Random(seed)
    kind, text = source(rng)
    main = write(restyled(text, rng), directory)
    before = snapshot(directory)
    try:
        old = load(main, strict=False)
    except ConfigError:
        assert kind != "plain"
        return []
    edit = choose_edit(old, rng)
    if edit is None:
        return []
    was_accepted = is_accepted(main)
    try:
        editor = Editor(main)
        edit.make(editor)
        predicted = editor.changes()
        fails_test = any(FAILS_TEST in finding.notes for finding in editor.findings())
        editor.save()
    except EditError as error:
        lacks_check = edit.may_lack_check and "would get no check" in str(error)
        if kind == "plain" and not (edit.may_be_refused or lacks_check):
            raise
        assert snapshot(directory) == before
        return [f"refused: {reason_of(error)}"]
    new, after = load(main, strict=False), snapshot(directory)
    changes = diff(old, new)
    assert changes == predicted
    assert changes or meaning_of(old) == meaning_of(new), f"{edit.name} reports no change, but has made one"
    assert all(map(edit.is_intended, changes)), (edit.name, changes)
    assert edit.holds(new), edit.name
    for name, content in before.items():
        assert_shape(edit, content, after[name], kind == "plain")
    assert not edit.make(Editor(main)), f"{edit.name} changes the files again"
    counts = ["edits", edit.name]
    if fails_test:
        counts.append("warned that -t fails")
    elif was_accepted:
        assert is_accepted(main), f"keepalived refuses the result of {edit.name}"
        counts.append("accepted by keepalived")
    has_fixed_quorum = any(change.keyword == "quorum" for change in changes)  # its undo would add an error
    if edit.undo and is_new(edit, before, after) and not has_fixed_quorum:
        editor = Editor(main)
        edit.undo(editor)
        editor.save()
        restored = snapshot(directory)
        assert not re.search(b"(?m)^[^#]", restored.pop(SIDE_FILE, b"").strip())
        assert restored == before, f"the removal does not restore the bytes after {edit.name}"
        counts.append("restored")
        assert_same_in_one_editor(before, [edit.make, edit.undo, edit.make])
    return counts + write_back(main, rng, most=15)


def reason_of(error: EditError) -> str:
    code = re.search(r"(?:error|warning)\[([\w-]+)\]", str(error))
    return code[1] if code else re.sub(r"\S+:\d+: |`.*?`", "", str(error))[:60].strip()


def is_new(edit: Edit, before: dict[str, bytes], after: dict[str, bytes]) -> bool:
    """Tell whether the edit has added something, and not only changed a value."""
    words = [len(re.findall(rb"[a-z_]{5,}", b" ".join(files.values()))) for files in (before, after)]
    return edit.shape == "insertion" or (
        words[1] > words[0] and b"virtualhost" not in b"".join(before.values())
    )


def run(
    edits: int, first_seed: int = 0, players: tuple[Callable[[int, Path], list[str]], ...] = ()
) -> Counter[str]:
    """Play seeds until so many edits were made. The `players` take turns."""
    players = players or (play, play_vrrp, play, play_vrrp, play)
    counts: Counter[str] = Counter()
    for seed in itertools.count(first_seed):
        with tempfile.TemporaryDirectory() as directory:
            try:
                counts.update(players[seed % len(players)](seed, Path(directory)))
            except Exception as error:
                error.add_note(f"python -m lab.edits 1 --seed {seed}\n{snapshot(Path(directory))}")
                raise
        if counts["edits"] >= edits:
            return counts
    raise AssertionError


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("edits", type=int)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    arguments = parser.parse_args()
    for title, count in sorted(run(arguments.edits, arguments.seed).items()):
        print(f"{count:6} {title}")
