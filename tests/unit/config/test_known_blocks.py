"""A reading that finds known virtual servers again gives the same model as one from scratch."""

from __future__ import annotations

import random

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import Loaded, load
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions

SERVICE = """\
virtual_server 10.0.0.{number} 80 {{
    lb_algo {algorithm}
    lb_kind NAT
    protocol TCP
    real_server 192.0.2.1 80 {{
        weight {weight}
        TCP_CHECK {{
            connect_timeout 3
        }}
    }}
    real_server 192.0.2.2 80 {{
        {line}
    }}
}}
"""
LINES = (
    "weight 2",
    "weight $WEIGHT",
    "weight ${_RANDOM 1 9}",
    "include part.conf",
    "unknown 1",
    "notify_up /bin/true",
    "HTTP_GET {\n url {\n path /\n }\n nb_get_retry 2\n }",
    "@lb1 weight 4",
    "@^lb1 HTTP_GET {\n@^lb1 url {\n@^lb1 path /${_INSTANCE}\n@^lb1 }\n@^lb1 }",
    "HTTP_GET {\n url {\n path /${_INSTANCE}\n }\n }",
    "weight 3 # a comment with } and {",
    "$LOCAL=4",
    "FILE_CHECK {\n track_file there\n }",
)
AROUND = (
    "",
    "# a comment\n\n",
    "$WEIGHT=5\n",
    "$WEIGHT=6\n",
    "global_defs {\n smtp_alert on\n}\n",
    "virtual_server_group web {\n 10.9.0.1 80\n}\n",
    "virtual_server_group web {\n 10.9.0.2 0\n}\n",
    "track_file there {\n file /tmp/there\n}\n",
    "virtual_server group web {\n lb_kind NAT\n lb_algo rr\n protocol TCP\n real_server 192.0.2.3 80 {\n }\n"
    "}\n",
)
BROKEN = ("virtual_server 10.1.0.1 80 {\n", "}\n", "unknown {\n", "virtual_server 10.0.0.1 80 {\n}\n")
SIDE = (
    "",
    "virtual_server 10.0.0.1 80 {\n slow_start 10\n}\n",
    "virtual_server 10.0.0.2 80 {\n protocol TCP\n slow_start 10\n}\n",
)


def read(text: str, side: str, part: str, known: KnownBlocks | None, node: str = "lb1") -> Loaded:
    files = {"main.conf": text, "keepalive_py.conf": side, "part.conf": part}
    source = Documents({name: content.encode() for name, content in files.items()})
    return load("main.conf", source, ReadOptions(config_id=node), REGISTRY, known=known)


def edited(pieces: list[str], dice: random.Random) -> list[str]:
    pieces = list(pieces)
    for _ in range(dice.randint(1, 3)):
        at = dice.randrange(len(pieces) + 1)
        match dice.randrange(4):
            case 0:
                del pieces[at : at + 1]
            case 1:
                pieces.insert(at, dice.choice(AROUND))
            case 2:
                dice.shuffle(pieces)
            case _:
                service = SERVICE.format(
                    number=dice.randint(1, 9),
                    algorithm=dice.choice(["rr", "wrr"]),
                    weight=dice.randint(1, 3),
                    line=dice.choice(LINES[:2] if dice.random() < 0.5 else LINES),
                )
                pieces[at : at + 1] = [service]
    return pieces


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
def test_the_model_after_random_edits_is_that_of_a_new_reading(seed: int) -> None:
    dice = random.Random(seed)
    services = (SERVICE.format(number=n, algorithm="rr", weight=1, line=LINES[n % 2]) for n in range(1, 13))
    pieces = ["$WEIGHT=5\n", *services]
    known, found = KnownBlocks(), 0
    for _ in range(25):
        at = dice.randrange(len(pieces) + 1)
        broken = dice.choice(BROKEN) if dice.random() < 0.1 else ""
        text = "".join([*pieces[:at], broken, *pieces[at:]])
        side, part = dice.choice(SIDE), dice.choice(["weight 7", "weight 8"])
        node = dice.choice(["lb1", "lb2"])
        loaded, fresh = read(text, side, part, known, node), read(text, side, part, None, node)
        assert loaded.config == fresh.config
        assert loaded.diagnostics == fresh.diagnostics
        assert loaded.known is not None
        found += len(loaded.known.ids & known.ids)
        known = loaded.known
        pieces = edited(pieces, dice)
    assert found > 20


def test_an_unchanged_virtual_server_is_the_same_object() -> None:
    pieces = [SERVICE.format(number=n, algorithm="rr", weight=1, line="weight 2") for n in (1, 2, 3)]
    before = read("".join(pieces), "", "", KnownBlocks())
    pieces[1] = pieces[1].replace("weight 1", "weight 9")
    after = read("# one line more\n" + "".join(pieces), "", "", before.known)
    assert before.config is not None
    assert after.config is not None
    pairs = zip(before.config.virtual_servers, after.config.virtual_servers, strict=True)
    assert [old is new for old, new in pairs] == [True, False, True]


@pytest.mark.parametrize("line", ["notify_up /bin/true", LINES[6]], ids=["script", "old keyword"])
@pytest.mark.parametrize("side", SIDE[:2], ids=["alone", "extended"])
def test_a_service_with_messages_is_reused_until_it_moves(line: str, side: str) -> None:
    text = SERVICE.format(number=1, algorithm="rr", weight=1, line=line)
    first = read(text, side, "", KnownBlocks())
    again = read(text, side, "", first.known)
    moved = read("\n" + text, side, "", again.known)
    assert again.config.virtual_servers[0] is first.config.virtual_servers[0]
    assert again.diagnostics == first.diagnostics != ()
    assert moved.diagnostics == read("\n" + text, side, "", None).diagnostics != first.diagnostics


def test_another_node_shares_a_service_only_at_the_same_position() -> None:
    shared, own = (SERVICE.format(number=number, algorithm="rr", weight=1, line="") for number in (1, 2))
    files = {"main.conf": shared + "include ${_INSTANCE}.conf\n", "lb1.conf": own, "lb2.conf": "\n" + own}
    source = Documents({name: content.encode() for name, content in files.items()})
    first = load("main.conf", source, ReadOptions(config_id="lb1"), REGISTRY, known=KnownBlocks())
    second = load("main.conf", source, ReadOptions(config_id="lb2"), REGISTRY, known=first.known)
    same, other = second.config.virtual_servers
    assert same is first.config.virtual_servers[0]
    assert (other.where.file, other.where.line) == ("lb2.conf", 2)


def numbered(number: int, line: str = "") -> str:
    return SERVICE.format(number=number, algorithm="rr", weight=1, line=line)


def reused(before: str, after: str) -> list[bool]:
    """Tell for each service of `after` whether a reload keeps its object, and compare with a new reading."""
    first = read(before, "", "", KnownBlocks())
    second, fresh = read(after, "", "", first.known), read(after, "", "", None)
    assert (second.config, second.diagnostics) == (fresh.config, fresh.diagnostics)
    return [any(new is old for old in first.config.virtual_servers) for new in second.config.virtual_servers]


@pytest.mark.parametrize(
    "text",
    [
        numbered(1).removesuffix("\n") + " # end of the shop\n",
        numbered(1, "#include old.conf"),
        numbered(1, "weight 2 ! includes the spare"),
        numbered(1, "HTTP_GET {\n url {\n path /includes/health.php\n }\n }"),
    ],
    ids=["after the brace", "include", "word", "path"],
)
def test_comments_and_paths_keep_no_service_out_of_the_cache(text: str) -> None:
    assert reused(text, text) == [True]


def test_an_include_after_a_quoted_comment_sign_is_read_again() -> None:
    text = numbered(1, 'MISC_CHECK { misc_path "/bin/true #" } include part.conf')
    first = read(text, "", "weight 7", KnownBlocks())
    assert read(text, "", "weight 8", first.known).config.virtual_servers[0].real_servers[1].weight == 8


@pytest.mark.parametrize(
    ("definitions", "expected"),
    [
        ("$NEW=1\n$A=2\n$B=$C\n$C=3\n", [True, True, True]),
        ("$A=5\n$B=$C\n$C=3\n", [False, True, True]),
        ("$A=2\n$B=$C\n$C=5\n", [True, False, True]),
        ("$A=2\n$B=$C\n$C=3\n$LATE=x\n", [True, True, False]),
        ("$A=2\n$B=$C\n$C=3\n$HERE=${_PWD}\n", [True, True, True]),
    ],
)
def test_a_definition_concerns_only_the_services_that_use_it(definitions: str, expected: list[bool]) -> None:
    lines = ("weight $A", "weight $B", "HTTP_GET {\n url {\n path /$LATE\n }\n }")
    services = "".join(numbered(number, line) for number, line in enumerate(lines, 1))
    assert reused("$A=2\n$B=$C\n$C=3\n" + services, definitions + services) == expected


def test_services_with_one_text_are_told_apart_by_their_resolved_first_line() -> None:
    body = numbered(1).replace("10.0.0.1", "$VIP")
    text = "".join(f"$VIP=10.0.0.{number}\n{body}" for number in (1, 2, 3))
    assert reused(text, text.replace("=10.0.0.2", "=10.0.0.9")) == [True, False, True]
    assert [*map(len, read(text, "", "", KnownBlocks()).known.by_first_line.values())] == [1, 1, 1]


def test_a_note_passes_to_the_next_service_that_needs_it() -> None:
    first, *others = (numbered(number).replace("lb_kind", "slow_start 10\n lb_kind") for number in (1, 2, 3))
    assert reused(first + "".join(others), "".join(others)) == [False, True]


def test_a_clash_names_the_present_line_of_a_service_that_has_moved() -> None:
    shop, mail = (numbered(1).replace("lb_kind", f"name {name}\n lb_kind") for name in ("shop", "mail"))
    before = numbered(2).replace("lb_kind", "name news\n lb_kind")
    reused(before + shop, before + mail + shop)


def test_a_service_that_moves_to_another_file_names_that_file() -> None:
    first = read(numbered(1), "", "", KnownBlocks())
    moved = read("include part.conf\n", "", numbered(1), first.known)
    assert moved.config.virtual_servers[0].where.file == "part.conf"


SIDE_LINES = (
    "slow_start 10",
    "slow_start 20",
    "protocol UDP\n slow_start 30",
    "protocol TCP\n lb_kind FNAT",
    "lb_algo lc",
    "real_server 192.0.2.2 80 {\n TCP_CHECK {\n }\n }",
    "backup_real_server 192.0.2.9 80 {\n }",
)


def main_block(dice: random.Random) -> str:
    number, weight = dice.randint(1, 5), dice.randint(1, 3)
    text = SERVICE.format(number=number, algorithm="rr", weight=weight, line="weight 2")
    return text.replace("protocol TCP", dice.choice(["protocol TCP", "protocol TCP", "protocol UDP"]))


def side_block(dice: random.Random) -> str:
    return f"virtual_server 10.0.0.{dice.randint(1, 5)} 80 {{\n {dice.choice(SIDE_LINES)}\n}}\n"


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
def test_the_model_after_edits_of_both_files_is_that_of_a_new_reading(seed: int) -> None:
    dice = random.Random(seed)
    main, side = [main_block(dice) for _ in range(6)], [side_block(dice) for _ in range(4)]
    known = KnownBlocks()
    for _ in range(40):
        loaded, fresh = (read("".join(main), "".join(side), "", each) for each in (known, None))
        assert loaded.config == fresh.config
        assert [each.summary for each in loaded.diagnostics if each.exit_class] == [
            each.summary for each in fresh.diagnostics if each.exit_class
        ]
        assert loaded.known is not None
        known = loaded.known
        blocks, new_block = dice.choice([(main, main_block), (side, side_block)])
        at = dice.randrange(len(blocks) + 1)
        blocks[at : at + dice.randint(0, 1)] = [new_block(dice)] * dice.randint(0, 1)


@pytest.mark.parametrize(("weight", "seconds"), [(9, 10), (1, 20)])
def test_only_the_edited_one_of_the_extended_servers_is_read_again(weight: int, seconds: int) -> None:
    def files(weights, times):
        main = [SERVICE.format(number=n + 1, algorithm="rr", weight=weights[n], line="") for n in range(3)]
        side = [f"virtual_server 10.0.0.{n + 1} 80 {{\n slow_start {times[n]}\n}}\n" for n in range(3)]
        return "".join(main), "".join(side), ""

    before = read(*files([1, 1, 1], [10, 10, 10]), KnownBlocks())
    after = read(*files([1, weight, 1], [10, seconds, 10]), before.known)
    pairs = zip(before.config.virtual_servers, after.config.virtual_servers, strict=True)
    assert [old is new for old, new in pairs] == [True, False, True]
