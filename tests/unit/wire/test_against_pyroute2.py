"""Our own codecs against pyroute2's: what we encode it decodes, and the other way round."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any

import pytest
from contract.values import endpoint, service, virtual
from pyroute2.netlink.generic.ipvs import ipvsmsg
from pyroute2.netlink.nfnetlink.nfctsocket import nfct_msg
from pyroute2.netlink.nfnetlink.nftsocket import nft_set_elem_list_msg
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg

from keepalive_py.config.model import Forwarding
from keepalive_py.kernel.codecs import conntrack, ipvs
from keepalive_py.kernel.codecs.netlink import HEADER, NLM_F_ACK, request
from keepalive_py.kernel.codecs.nft_objects import TableCodec
from keepalive_py.kernel.codecs.rtnetlink import (
    LOCAL,
    RTM_DELADDR,
    RTM_NEWADDR,
    VIRTUAL,
    AddressChange,
    Mark,
    decode_place,
    encode_change,
)
from keepalive_py.kernel_resources import FULLNAT_TABLE
from keepalive_py.net import Protocol
from keepalive_py.plan.table import Destination

V4, V6 = ip_address("192.0.2.1"), ip_address("2001:db8::1")
NEVER = 0xFFFFFFFF


def decoded(kind: type, data: bytes) -> Any:
    message = kind(data)
    message.decode()
    return message


def encoded(message: Any) -> memoryview:
    """The payload of a message of pyroute2's."""
    message.encode()
    return memoryview(bytes(message.data))[HEADER.size :]


@pytest.mark.parametrize("address", [V4, V6])
@pytest.mark.parametrize("mark", [VIRTUAL, LOCAL])
def test_an_added_address(address: Any, mark: Mark) -> None:
    data = encode_change(AddressChange(address, 7, mark), sequence=5, flags=NLM_F_ACK)

    message = decoded(ifaddrmsg, data)

    assert message["header"]["type"] == RTM_NEWADDR
    assert message["header"]["sequence_number"] == 5
    assert message["header"]["flags"] == 0x605  # request, ack, exclusive, create
    assert (message["prefixlen"], message["index"]) == (address.max_prefixlen, 7)
    assert message.get_attr("IFA_LOCAL") == message.get_attr("IFA_ADDRESS") == str(address)
    assert message.get_attr("IFA_PROTO") == mark.proto
    lifetimes = message.get_attr("IFA_CACHEINFO")
    if address is V6:
        assert (lifetimes["ifa_preferred"], lifetimes["ifa_valid"]) == (0, NEVER)
    else:
        assert lifetimes is None


def test_a_removed_address() -> None:
    message = decoded(ifaddrmsg, encode_change(AddressChange(V4, 7), sequence=5))

    assert message["header"]["type"] == RTM_DELADDR
    assert message.get_attr("IFA_LOCAL") == str(V4)
    assert message.get_attr("IFA_PROTO") is None


@pytest.mark.parametrize(
    ("attributes", "address"),
    [
        ([("IFA_ADDRESS", "10.0.0.2"), ("IFA_LOCAL", "10.0.0.1")], "10.0.0.1"),
        ([("IFA_ADDRESS", "2001:db8::1")], "2001:db8::1"),
    ],
)
def test_the_place_of_an_announced_address(attributes: list[tuple[str, str]], address: str) -> None:
    message = ifaddrmsg()
    message["family"] = 10 if ":" in address else 2
    message["index"] = 3
    message["attrs"] = attributes

    assert decode_place(encoded(message)) == (ip_address(address), 3)


def test_an_ipvs_service() -> None:
    value = service(virtual("192.0.2.1", 80), scheduler="wlc", persistence_timeout=77)
    data = request(30, ipvs.Command.NEW_SERVICE, ipvs.encode_service(value), sequence=1)

    found = decoded(ipvsmsg, data).get_attr("IPVS_CMD_ATTR_SERVICE")

    assert found.get_attr("IPVS_SVC_ATTR_AF") == 2
    assert found.get_attr("IPVS_SVC_ATTR_PROTOCOL") == Protocol.TCP
    assert found.get_attr("IPVS_SVC_ATTR_ADDR") == "192.0.2.1"
    assert found.get_attr("IPVS_SVC_ATTR_PORT") == 80
    assert found.get_attr("IPVS_SVC_ATTR_SCHED_NAME") == "wlc"
    assert found.get_attr("IPVS_SVC_ATTR_TIMEOUT") == 77


def test_an_ipvs_destination() -> None:
    value = Destination(endpoint("10.0.0.1", 8080), Forwarding.DR, 3, 500, 20)
    key = ipvs.encode_key(virtual("192.0.2.1", 80))
    data = request(30, ipvs.Command.NEW_DEST, key + ipvs.encode_destination(value), sequence=1)

    found = decoded(ipvsmsg, data).get_attr("IPVS_CMD_ATTR_DEST")

    assert found.get_attr("IPVS_DEST_ATTR_ADDR") == "10.0.0.1"
    assert found.get_attr("IPVS_DEST_ATTR_PORT") == 8080
    assert found.get_attr("IPVS_DEST_ATTR_FWD_METHOD") == 3  # IP_VS_CONN_F_DROUTE
    assert found.get_attr("IPVS_DEST_ATTR_WEIGHT") == 3
    assert found.get_attr("IPVS_DEST_ATTR_U_THRESH") == 500
    assert found.get_attr("IPVS_DEST_ATTR_L_THRESH") == 20


def test_an_element_of_an_nf_tables_map() -> None:
    (data,) = TableCodec(FULLNAT_TABLE).add_elements("tcp4", {b"key!": ("pool", "")})

    message = decoded(nft_set_elem_list_msg, data)

    assert message.get_attr("NFTA_SET_ELEM_LIST_TABLE") == FULLNAT_TABLE
    assert message.get_attr("NFTA_SET_ELEM_LIST_SET") == "tcp4"
    (found,) = message.get_attr("NFTA_SET_ELEM_LIST_ELEMENTS")
    assert found.get_nested("NFTA_SET_ELEM_KEY", "NFTA_DATA_VALUE") == b"key!"
    verdict = found.get_nested("NFTA_SET_ELEM_DATA", "NFTA_DATA_VERDICT")
    assert verdict.get_attr("NFTA_VERDICT_CHAIN") == "pool"


def ends(source: str, source_port: int, destination: str, destination_port: int) -> dict[str, Any]:
    ip = [("CTA_IP_V4_SRC", source), ("CTA_IP_V4_DST", destination)]
    proto = [
        ("CTA_PROTO_NUM", int(Protocol.TCP)),
        ("CTA_PROTO_SRC_PORT", source_port),
        ("CTA_PROTO_DST_PORT", destination_port),
    ]
    return {"attrs": [("CTA_TUPLE_IP", {"attrs": ip}), ("CTA_TUPLE_PROTO", {"attrs": proto})]}


def test_a_tracked_connection() -> None:
    message = nfct_msg()
    message["attrs"] = [
        ("CTA_TUPLE_ORIG", ends("198.51.100.1", 40000, "192.0.2.1", 80)),
        ("CTA_TUPLE_REPLY", ends("10.0.0.1", 8080, "10.0.0.9", 50000)),
        ("CTA_STATUS", 0x18E),
        ("CTA_TIMEOUT", 120),
    ]
    payload = encoded(message)

    flow = conntrack.decode(payload, 4)

    assert flow is not None
    client, virtual_address, local, server = map(
        ip_address, (flow.client, flow.virtual, flow.local, flow.server)
    )
    assert (str(client), flow.client_port) == ("198.51.100.1", 40000)
    assert (str(virtual_address), flow.virtual_port) == ("192.0.2.1", 80)
    assert (str(local), flow.local_port) == ("10.0.0.9", 50000)
    assert (str(server), flow.server_port) == ("10.0.0.1", 8080)
