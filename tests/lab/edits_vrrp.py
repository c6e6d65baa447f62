"""The files and edits of VRRP and of lists for `lab.edits`.

A file is generated as a tree. Each edit is made twice: by the editor in the restyled files, and here in the
tree. keepalived's dumps of the two results must be equal.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from dataclasses import dataclass

from keepalive_py.library import Editor

# A block by its first line. The value is a text for a setting, a list for a list, and a dict for a block.
Tree = dict[str, "str | list[str] | Tree"]

# The forms of an entry, by list. N is a number that no other entry has.
ENTRIES = {
    "virtual_ipaddress": ("192.0.2.N", "192.0.2.N/24", "192.0.2.N/25 dev eth1 label eth1:N"),
    "virtual_ipaddress_excluded": ("198.51.100.N/24", "2001:db8::N/64 dev eth2", "2001:DB8:0::N"),
    "unicast_peer": ("172.16.0.N", "172.16.0.N min_ttl 254"),
    "virtual_routes": ("10.N.0.0/16 via 172.16.0.254 dev eth0", "10.N.0.0/16 dev eth1 metric 7"),
    "virtual_rules": ("from 10.N.0.0/16 table 7 priority N", "to 10.N.0.1 table 8 priority N"),
    "static_ipaddress": ("203.0.113.N/24 dev eth2",),
    "static_routes": ("10.N.1.0/24 dev eth2",),
    "static_rules": ("from 10.N.1.0/24 table 9 priority N",),
    "notification_email": ("userN@example.org",),
}
OF_INSTANCE = (
    "virtual_ipaddress",
    "virtual_ipaddress_excluded",
    "unicast_peer",
    "virtual_routes",
    "virtual_rules",
)
OWNED = ("virtual_ipaddress", "virtual_ipaddress_excluded", "virtual_routes", "virtual_rules")
SETTINGS = {
    "priority": ("100", "120", "77"),
    "advert_int": ("1", "2"),
    "garp_master_delay": ("5", "9"),
    "nopreempt": ("",),
    "accept": ("",),
    "state": ("BACKUP",),
    "notify_master": ("/bin/true", "/bin/true master"),
}


@dataclass
class TreeEdit:
    name: str
    make: Callable[[Editor], bool]
    undo: Callable[[Editor], bool] | None = None


def text_of(tree: Tree) -> str:
    lines = []
    for head, value in tree.items():
        if isinstance(value, str):
            lines.append(f'{head} "{value}"\n' if " " in value else f"{head} {value}".rstrip() + "\n")
        elif value:
            body = text_of(value) if isinstance(value, dict) else "".join(f"{each}\n" for each in value)
            lines.append(f"{head} {{\n{body}}}\n")
    return "".join(lines)


class Model:
    """A random file as a `tree`. Each edit changes the tree, and returns the same edit for an `Editor`."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self._numbers = rng.sample(range(10, 250), 120)
        self.tree: Tree = {
            "global_defs": {
                "router_id": "lb",
                "script_user": "root",
                "enable_script_security": "",
                "smtp_server": "127.0.0.1",
                "notification_email": self._entries("notification_email", 1),
            }
        }
        for name in ("static_ipaddress", "static_routes", "static_rules"):
            self.tree[name] = self._entries(name)
        scripts = [f"check{number}" for number in range(rng.randint(0, 2))]
        self.tree |= {f"vrrp_script {name}": {"script": "/bin/true", "interval": "50"} for name in scripts}
        names = [f"web{number}" for number in range(rng.randint(1, 4))]
        if len(names) > 2:
            members = [" ".join(names[:2])] if rng.random() < 0.5 else names[:2]
            self.tree["vrrp_sync_group both"] = {"group": members, "sync_group_tracking_weight": ""}
        for number, name in enumerate(names, 1):
            instance: Tree = {"interface": "eth0", "virtual_router_id": str(number)}
            instance |= {key: rng.choice(values) for key, values in SETTINGS.items() if rng.random() < 0.3}
            instance |= {key: self._entries(key, int(key == "virtual_ipaddress")) for key in OF_INSTANCE}
            instance["track_script"] = [each for each in scripts if number == 1 or rng.random() < 0.5]
            instance["track_interface"] = rng.choice(([], ["eth1"], ["eth1 weight -3"]))
            self.tree[f"vrrp_instance {name}"] = instance

    def _entry(self, name: str) -> str:
        return self.rng.choice(ENTRIES[name]).replace("N", str(self._numbers.pop()))

    def _entries(self, name: str, least: int = 0) -> list[str]:
        return [self._entry(name) for _ in range(max(least, self.rng.choice((0, 0, 1, 2))))]

    def _instance(self) -> str:
        return self.rng.choice([head for head in self.tree if head.startswith("vrrp_instance")])

    def _list(self) -> tuple[str, str, list[str]]:
        """Return the path, the keyword and the entries of some list."""
        name = self.rng.choice([*ENTRIES, *OF_INSTANCE])
        if name.startswith("static"):
            return name, name, self.tree[name]
        head = "global_defs" if name == "notification_email" else self._instance()
        return f"{head}/{name}", name, self.tree[head].setdefault(name, [])

    def edit(self) -> TreeEdit:
        kinds = (
            *(self.add_entry, self.remove_entry) * 3,
            self.replace_entries,
            self.track_interface,
            self.add_script,
            self.add_instance,
            self.remove_instance,
            self.change_group,
            self.set_keyword,
            self.set_keyword,
        )
        return self.rng.choice(kinds)() or self.edit()

    def add_entry(self) -> TreeEdit:
        path, name, entries = self._list()
        entry = self._entry(name)
        entries.append(entry)
        return TreeEdit(
            "add an entry", lambda editor: editor.add(path, entry), lambda editor: editor.unset(path, entry)
        )

    def remove_entry(self) -> TreeEdit | None:
        path, name, entries = self._list()
        if len(entries) <= (name == "virtual_ipaddress"):
            return None
        words = entries.pop(self.rng.randrange(len(entries))).split()
        short = (
            words[:4]
            if "rules" in name
            else words[:1]
            if "routes" in name
            else [words[0].split("/")[0].lower()]
        )
        entry = " ".join(self.rng.choice((words, short)))
        return TreeEdit("remove an entry", lambda editor: editor.unset(path, entry))

    def replace_entries(self) -> TreeEdit:
        path, name, entries = self._list()
        entries[:] = [*(each for each in entries if self.rng.random() < 0.5), *self._entries(name, 1)]
        wanted = list(entries)
        return TreeEdit("replace the entries", lambda editor: editor.set(path, wanted))

    def track_interface(self) -> TreeEdit:
        head = self._instance()
        path, entries = f"{head}/track_interface", self.tree[head]["track_interface"]
        if entries:
            name = entries.pop().split()[0]
            return TreeEdit("remove a tracker", lambda editor: editor.unset(path, name))
        entries.append("eth2 weight 4 reverse")
        return TreeEdit(
            "add a tracker",
            lambda editor: editor.add(path, "eth2 weight 4 reverse"),
            lambda editor: editor.unset(path, "eth2"),
        )

    def add_script(self) -> TreeEdit:
        head, name = self._instance(), f"new{self._numbers.pop()}"
        settings = {"script": "/bin/true a b", "interval": "40", "weight": "-7"}
        self.tree = {f"vrrp_script {name}": dict(settings), **self.tree}
        self.tree[head]["track_script"].append(name)
        path = f"{head}/track_script"
        return TreeEdit(
            "add a script",
            lambda editor: editor.add(f"vrrp_script {name}", settings=settings) | editor.add(path, name),
            lambda editor: editor.unset(path, name) | editor.unset("vrrp_script", name),
        )

    def add_instance(self) -> TreeEdit:
        like, number = self._instance(), self._numbers.pop()
        settings = {
            "virtual_router_id": str(number),
            "virtual_ipaddress": self._entries("virtual_ipaddress", 1),
        }
        head = f"vrrp_instance copy{number}"
        kept = {key: value for key, value in self.tree[like].items() if key not in OWNED}
        self.tree[head] = copy.deepcopy(kept | settings)
        return TreeEdit(
            "add an instance",
            lambda editor: editor.add(head, like=like.split()[1], settings=settings),
            lambda editor: editor.unset(head),
        )

    def remove_instance(self) -> TreeEdit | None:
        head = self._instance()
        if head in ("vrrp_instance web0", "vrrp_instance web1") or head.split()[1] in self._members():
            return None
        del self.tree[head]
        return TreeEdit("remove an instance", lambda editor: editor.unset(head))

    def _members(self) -> list[str]:
        return " ".join(self.tree.get("vrrp_sync_group both", {}).get("group", ())).split()

    def change_group(self) -> TreeEdit | None:
        name, members, path = self._instance().split()[1], self._members(), "vrrp_sync_group both/group"
        if not members or (name in members and len(members) < 3):
            return None
        group = self.tree["vrrp_sync_group both"]
        if name in members:
            group["group"] = [each for each in members if each != name]
            return TreeEdit("remove a member", lambda editor: editor.unset(path, name))
        group["group"] = [*members, name]
        return TreeEdit(
            "add a member", lambda editor: editor.add(path, name), lambda editor: editor.unset(path, name)
        )

    def set_keyword(self) -> TreeEdit:
        head, key = self._instance(), self.rng.choice(list(SETTINGS))
        if key in self.tree[head] and self.rng.random() < 0.5:
            del self.tree[head][key]
            return TreeEdit("unset in an instance", lambda editor: editor.unset(f"{head}/{key}"))
        value = self.tree[head][key] = self.rng.choice(SETTINGS[key])
        return TreeEdit("set in an instance", lambda editor: editor.set(f"{head}/{key}", value or True))
