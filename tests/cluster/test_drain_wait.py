"""`drain --wait` in a cluster waits for the connections of every node."""

from keepalive_py.dataplane.interface import Counters, ServiceCounters


async def test_a_connection_on_another_node_keeps_the_command_waiting(cluster, capsys):
    first, second, _ = cluster
    server, dataplane = next(iter(await first.table())), second.daemon.dataplane
    idle = dataplane.counters

    async def busy():
        table, one = await dataplane.read(), Counters(active_connections=1)
        return {key: ServiceCounters(one, dict.fromkeys(table[key].destinations, one)) for key in table}

    dataplane.counters = busy
    assert await first.ctl("drain", server, "--wait", "2s") == 1
    assert "not confirmed by lvs2" in capsys.readouterr().err
    dataplane.counters = idle
    assert await first.ctl("drain", server, "--wait", "60s") == 0
