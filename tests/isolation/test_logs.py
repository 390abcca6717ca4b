"""The fields of the log records that a child process sends to its worker."""

from __future__ import annotations

from pydantic import BaseModel, SecretStr, field_serializer

from actorjobs._isolation.logs import _to_json_value


class Login(BaseModel):
    pin: SecretStr

    @field_serializer("pin")
    def reveal(self, pin: SecretStr) -> str:
        return pin.get_secret_value()


def test_model_in_extra_does_not_reveal_its_secret() -> None:
    login = Login(pin="made-up")
    assert _to_json_value({"user": login}) == repr({"user": login})
    assert _to_json_value({"user": ["ada"]}) == {"user": ["ada"]}
