"""The caller chooses the file of a new service, and no service lands in another team's file."""

import pytest

from keepalive_py.cli.ctl import main as ctl
from keepalive_py.library import EditError, Editor, load

SHOP = """virtual_server 192.0.2.10 80 {
    protocol TCP
    lb_algo wrr
    lb_kind NAT
    real_server 10.0.0.1 80 {
        weight 3
    }
}
"""
NAMED = SHOP.replace("{\n", "{\n    name shop\n", 1)
BLOG = {"servers": ["10.0.0.2"], "settings": {"name": "blog"}}


@pytest.fixture
def main(tmp_path):
    (tmp_path / "teams").mkdir()
    (tmp_path / "teams/shop.conf").write_text(NAMED)
    (tmp_path / "keepalived.conf").write_text("include teams/*.conf\n")
    return tmp_path / "keepalived.conf"


def texts(main):
    return {str(path.relative_to(main.parent)): path.read_text() for path in main.parent.rglob("*.conf")}


def names(main):
    return sorted(service.name or "" for service in load(main).virtual_servers)


@pytest.mark.parametrize("like", [None, "192.0.2.10:80"])
@pytest.mark.parametrize("shop", [SHOP, NAMED], ids=["plain", "named"])
@pytest.mark.parametrize("existing", [None, "", "# the blog"])
def test_the_whole_service_goes_into_its_file_and_with_it(main, like, shop, existing):
    file = main.parent / "teams/blog.conf"
    (main.parent / "teams/shop.conf").write_text(shop)
    before = texts(main)
    if existing is not None:
        file.write_text(existing)
    with Editor(main) as editor:
        assert editor.add_service("192.0.2.11:80", like=like, file=file, **BLOG)
        assert editor.set("max_connections", 9, service="blog")
        assert not editor.add_service("192.0.2.11:80", like=like, file=file, **BLOG)
    assert "blog" in names(main)
    file.unlink()
    assert texts(main) == before


@pytest.mark.parametrize("pattern", ["teams/*/web.conf", "/etc/keepalived/teams/*/*.conf"])
def test_the_command_creates_the_file_and_its_directory(main, pattern, capsys):
    main.write_text(f"include teams/*.conf\ninclude {pattern}\n")
    words = ["config", "add-service", "192.0.2.11:80", "--like", "shop", "--into", "teams/blog/web.conf"]
    assert ctl([*words, "-f", str(main), "--preview"]) == 0
    assert "--- /dev/null" in capsys.readouterr().out
    assert not (main.parent / "teams/blog").exists()
    assert ctl([*words, "-f", str(main)]) == 0
    assert texts(main)["teams/blog/web.conf"] == NAMED.replace("2.10", "2.11")


@pytest.mark.parametrize(
    ("service", "file", "message"),
    [
        ("192.0.2.11:80", "teams/blog.txt", "no `include`"),
        ("192.0.2.11:80", "teams/.blog.conf", "no `include`"),
        ("192.0.2.11:80", "teams/../blog.conf", "no `include`"),
        ("192.0.2.11:80", "teams", "no `include`"),
        ("192.0.2.11:80", "teams/\0.conf", "no `include`"),
        ("192.0.2.11:80", "pool/blog.conf", "within a block"),
        ("192.0.2.10:80", "teams/blog.conf", "shop.conf:1: 192.0.2.10:80 exists in this file"),
    ],
)
def test_a_wrong_file_is_refused(main, service, file, message):
    (main.parent / "pool").mkdir()
    (main.parent / "teams/shop.conf").write_text(
        NAMED.replace("    real", "include ../pool/*.conf\n    real")
    )
    before = texts(main)
    with Editor(main) as editor, pytest.raises(EditError, match=message):
        editor.add_service(service, file=file, **BLOG)
    assert texts(main) == before


@pytest.mark.parametrize(
    ("arguments", "left"),
    [(BLOG, ["blog"]), ({"servers": ["10.0.0.2"]}, [""]), ({"settings": {"name": "shop"}}, []), ({}, [])],
)
def test_only_a_copy_with_the_same_name_is_deleted_with_the_file_of_its_original(main, arguments, left):
    with Editor(main) as editor:
        editor.add_service("192.0.2.11:80", like="shop", **arguments)
    (main.parent / "teams/shop.conf").unlink()
    assert names(main) == left


@pytest.mark.parametrize(("name", "left"), [("shop", []), ("blog", ["blog"])])
def test_the_command_keeps_a_copy_with_the_same_name_in_the_file_of_its_original(main, name, left):
    words = ["config", "add-service", "[2001:db8::10]:80", "--like", "shop", "--server", "fd00::1"]
    assert ctl([*words, "--set", "name", name, "-f", str(main)]) == 0
    (main.parent / "teams/shop.conf").unlink()
    assert names(main) == left


@pytest.mark.parametrize(
    "files",
    [
        {"shop.conf": "$W=3\n" + NAMED.replace("weight 3", "weight $W"), "wiki.conf": "$W=4\n"},
        {"shop.conf": NAMED.replace("weight 3", "include weight.inc"), "weight.inc": "weight 3\n"},
    ],
)
def test_a_copy_that_would_mean_something_else_in_its_file_is_refused(main, files):
    for name, text in files.items():
        (main.parent / "teams" / name).write_text(text)
    with Editor(main) as editor, pytest.raises(EditError, match="means something else"):
        editor.add_service("192.0.2.11:80", like="shop", settings={"name": "blog"})
