"""Our dataclasses behave like those of the standard library, and make the programs start fast."""

from __future__ import annotations

import dataclasses as standard
import pickle
import subprocess
import sys
from types import ModuleType
from typing import Any, ClassVar

import pytest

from keepalive_py import dataclasses as ours


def classes(module: ModuleType) -> tuple[type, type]:
    """Define the same two classes with either module."""

    @module.dataclass(frozen=True, slots=True)
    class Base:
        KIND: ClassVar[str] = "base"
        name: str
        numbers: list[int] = module.field(default_factory=list, compare=False)
        hidden: int = module.field(default=3, repr=False)

    @module.dataclass(frozen=True, slots=True, kw_only=True, order=True)
    class Derived(Base):
        size: int
        twice: int = module.field(init=False, default=0)

        def __post_init__(self) -> None:
            object.__setattr__(self, "twice", 2 * self.size)

    return Base, Derived


@pytest.fixture(params=[ours, standard], ids=["ours", "standard"])
def module(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.mark.parametrize("instances", [0, 9])
def test_values_behave_the_same(module: Any, instances: int) -> None:
    base, derived = classes(module)
    for _ in range(instances):  # ours are created in another way from the fifth one on
        derived("a", size=1)
    one, two = derived("a", size=1), derived("a", [5], size=2)
    assert (one.numbers, one.hidden, one.twice, two.numbers) == ([], 3, 2, [5])
    assert one == derived("a", [9], size=1)
    assert one != two
    assert hash(one) == hash(derived("a", [9], size=1))
    assert one < two
    assert one != base("a")
    assert repr(one).endswith("Derived(name='a', numbers=[], size=1, twice=2)")
    assert derived.__match_args__ == ("name", "numbers", "hidden")
    assert not hasattr(one, "__dict__")
    with pytest.raises(TypeError):
        derived("a")
    with pytest.raises(TypeError):
        hash(module.dataclass(type("Mutable", (), {"__annotations__": {}}))())


@pytest.mark.parametrize("functions", [ours, standard], ids=["ours", "standard"])
def test_the_functions_of_both_accept_both(module: Any, functions: Any) -> None:
    value = classes(module)[1]("a", size=1)
    assert functions.is_dataclass(value)
    assert [field.name for field in functions.fields(value)] == ["name", "numbers", "hidden", "size", "twice"]
    assert functions.replace(value, size=4).twice == 8
    assert functions.asdict(value) == {"name": "a", "numbers": [], "hidden": 3, "size": 1, "twice": 2}


@pytest.mark.parametrize("functions", [ours, standard], ids=["ours", "standard"])
def test_a_class_of_one_module_extends_one_of_the_other(module: Any, functions: Any) -> None:
    base = classes(module)[0]

    @functions.dataclass(frozen=True, slots=True)
    class More(base):  # type: ignore[valid-type,misc]
        size: int = 1

    assert More("a", size=2) == More("a", [], 3, 2)


@ours.dataclass(frozen=True, slots=True)
class Sent:
    name: str


def test_values_can_be_sent_to_another_process() -> None:
    assert pickle.loads(pickle.dumps(Sent("a"))) == Sent("a")


@pytest.mark.slow
def test_a_configuration_test_imports_no_part_that_it_does_not_need(tmp_path: Any) -> None:
    config = tmp_path / "small.conf"
    config.write_text("virtual_server 192.0.2.1 80 {\n real_server 192.0.2.2 80 {\n TCP_CHECK {\n }\n }\n}\n")
    program = (
        "import sys; from keepalive_py.cli.daemon import main; "
        f"main(['-t', '-f', {str(config)!r}]); print(*sys.modules)"
    )
    run = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    slow = {"asyncio", "dataclasses", "hashlib", "inspect", "jinja2", "regex", "ssl", "structlog", "yaml"}
    assert slow & set(run.stdout.split()) == set()
