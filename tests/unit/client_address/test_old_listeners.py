"""The search for sockets that listened before the eBPF program was loaded."""

from pathlib import Path

from keepalive_py.client_address.ebpf import listeners


def test_a_descriptor_that_closes_during_the_search_hides_no_listener(tmp_path, monkeypatch):
    process = tmp_path / "42"
    for name in ("ns", "net", "fd"):
        (process / name).mkdir(parents=True)
    (process / "ns/net").symlink_to("net:[1]")
    (process / "net/tcp").write_text("heading\n0: 00000000:0050 00000000:0000 0A 0:0 0:0 0 0 0 777\n")
    (process / "fd/4").symlink_to("socket:[777]")
    monkeypatch.setattr(Path, "iterdir", lambda directory: [directory / "3", directory / "4"])
    prepared = []
    monkeypatch.setattr(listeners, "_save_syn", lambda *socket: prepared.append(socket))

    assert listeners.save_syn(tmp_path) == 1
    assert prepared == [(42, 4)]
