"""The places of problems."""

from keepalive_py.problem import Problem, merged, server_in, server_place, service_in


def test_the_first_place_of_a_merged_problem_is_known_also_from_its_json():
    places = ["VIP 192.0.2.10", "VIP 192.0.2.1"]
    (problem,) = merged(Problem("address_withheld", "is withheld", place) for place in places)
    received = Problem.from_json(problem.as_json())

    assert received.where == "VIP 192.0.2.10 and 1 more"
    assert received.has_first_place("VIP 192.0.2.10")
    assert not received.has_first_place("VIP 192.0.2.1")


def test_the_only_place_is_the_first():
    assert Problem("address_withheld", "is withheld", "VIP 192.0.2.10").has_first_place("VIP 192.0.2.10")


def test_the_place_of_a_server_gives_back_the_server_and_its_service():
    place = server_place("10.0.0.11:80", "TCP 192.0.2.10:80")

    assert place == "10.0.0.11:80 of TCP 192.0.2.10:80"
    assert server_in(place) == "10.0.0.11:80"
    assert service_in(place) == "TCP 192.0.2.10:80"


def test_the_place_of_a_service_names_no_server():
    assert server_in("TCP 192.0.2.10:80") == ""
    assert service_in("TCP 192.0.2.10:80") == "TCP 192.0.2.10:80"
