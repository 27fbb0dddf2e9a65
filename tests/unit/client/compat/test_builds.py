"""An engine's interfaces come from its code. tests/engines examines the real engines."""

from dataclasses import dataclass
from pathlib import Path

import pytest
from akv_client.compat.builds import MissingInterfaceError, has_interface
from akv_client.vllm import interfaces

PRESENT = f"{__name__}:Request.field"
ABSENT = f"{__name__}:Request.absent"


@dataclass
class Base:
    field: int

    def method(self, other: Path) -> None:
        self.assigned = other.stem


class Request(Base):
    pass


def test_interface_is_a_method_a_field_or_an_assigned_attribute() -> None:
    for name in ("Request", "Request.method", "Request.field", "Request.assigned"):
        assert has_interface(f"{__name__}:{name}")
    for name in (f"{__name__}:Request.stem", f"{__name__}:Absent.field", "json.absent.module:Request"):
        assert not has_interface(name)


@pytest.mark.parametrize(
    ("version", "complete"),
    [("0.33.0", 33), ("0.33.1.post1+cpu", 33), ("0.33.0rc1", 32), ("0.32.1.dev9", 32), ("0.34.0rc1", 32)],
)
def test_only_a_final_build_is_trusted_to_have_its_releases_fixes(
    version: str, complete: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interfaces, "ADDED_IN", {26: [PRESENT], 33: [PRESENT], 34: [ABSENT]})
    assert interfaces.find_release(version) == 33
    assert interfaces.find_complete_release(version, 33) == complete


@pytest.mark.parametrize(("version", "added"), [("0.33.1.dev9", [PRESENT, ABSENT]), ("0.34.0+own", [ABSENT])])
def test_build_with_a_part_of_a_release_is_refused(
    version: str, added: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interfaces, "ADDED_IN", {26: [PRESENT], 34: added})
    with pytest.raises(MissingInterfaceError, match=r"Request\.absent"):
        interfaces.find_release(version)
