"""Migrations, and the files that releases have written, never change. See docs/dev/compatibility.md."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path

from actorjobs._store.sql.migrate import MIGRATIONS

RELEASES = Path(__file__).with_name("releases")

# These are not snapshots, so that `nox -s snapshots` cannot accept a change. Only add lines.
CHECKSUMS = {
    "versions/20270102_initial.py": "fdc4b6f17ae06085eacb334f4aba19136cd4372da4aef8ea5f484298743bdb22",
    "versions/20270105_release_0_3.py": "7e98b0026c04c574e40ef38651f8be34d9be908a39cbaf25a230b6f47585018d",
    "versions/20270106_dashboard_forms.py": "6cc5a6ffa034c2657085bbafe0515ff66598d6e6e1f209d6d7827cc66709b46e",
    "v0_2_0_37d08071/store.sql": "85ead08784bdeeb10b450b8c184cf09ddb9d46f7624eebe8608e3609e7f4a892",
    "v0_2_0/messages.json": "1a860ace22db64c63677a91641015c142683526827d1a371a5ed231ee33276d2",
    "v0_2_0/store.sql": "c8e080b6c8378799ac43dab02e84f7378dc9a9933a3090e5a298e7b4a8d12aff",
    "v0_3_0/messages.json": "3507c754a1384f23a2d31a4c142ba926f5e2df8b923277ce58bd3988e7103491",
    "v0_3_0/store.sql": "93bc3e8b1dd14e99d5b1593c54ac8e5e6653458d0610759982e1062fab87e91b",
    "v0_4_0/messages.json": "ca647eb1e1c5739a599e6d14dd36894feb6fea5172f5dd5a9defd97a59482e5b",
    "v0_4_0/store.sql": "8be8ffc8416520e8c213d93e10803402a0ca766602d1b2a970ccfda1d2963d06",
}


def test_migrations_and_fixtures_are_unchanged() -> None:
    paths = [*MIGRATIONS.glob("versions/*.py"), *RELEASES.glob("v*/*")]
    actual = {
        f"{path.parent.name}/{path.name}": sha256(path.read_text(encoding="utf-8").encode()).hexdigest()
        for path in paths
    }
    changed = [name for name, checksum in CHECKSUMS.items() if actual.get(name) != checksum]
    assert not changed, f"Restore {changed}, because existing stores depend on them. Add a migration or a fixture."
    unpinned = {name: checksum for name, checksum in actual.items() if name not in CHECKSUMS}
    assert not unpinned, f"Add these files to CHECKSUMS: {unpinned}"
