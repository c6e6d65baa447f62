"""What `cluster config put` says when its rollout does not end as it should."""

from argparse import Namespace
from unittest import mock

import pytest

from keepalive_py.cli.commands.daemon.cluster_config import follow
from keepalive_py.client.api import NotAnswered

ARGUMENTS = Namespace(no_wait=False, json=False)
VERSION = {"number": 2, "created_at": 2.0, "node": "lb1", "at_once": False, "good": 1, "failure": ""}


def test_a_rollout_outlasts_its_daemon(capsys):
    client = mock.Mock(get=mock.Mock(side_effect=[{}, NotAnswered("no daemon answers")]))
    with pytest.raises(NotAnswered):
        follow(client, VERSION, ARGUMENTS)
    assert "the rollout goes on, also after a restart" in capsys.readouterr().err


def test_the_nodes_of_an_undo_are_not_listed_under_the_failed_version(capsys):
    undo = VERSION | {"number": 3, "created_at": 3.0, "reason": "back to version 1", "is_complete": True}
    replies = {
        "/v1/cluster": {"newest_version": undo, "nodes": {"lb1": {"version_running": 3}}},
        "/v1/cluster/versions": [VERSION | {"failure": "lb2: stopped"}, undo],
    }
    assert follow(mock.Mock(get=replies.get), VERSION, ARGUMENTS) == 1
    assert capsys.readouterr().out == "version 3 replaces it: back to version 1\nlb1 runs it\n"
