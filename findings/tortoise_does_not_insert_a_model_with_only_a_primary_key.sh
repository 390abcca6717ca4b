#!/usr/bin/env bash
# Tortoise ORM 1.1.9 on SQLite: create() stores nothing if the model has only a generated primary key.
#
# create() should insert a row or raise an error. However, it returns an instance, and the table stays empty. A model
# with one more field is stored as expected.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install -q --disable-pip-version-check tortoise-orm==1.1.9
cd "$directory"

venv/bin/python - <<'PY'
import asyncio

from tortoise import Tortoise, fields, models


class Ticket(models.Model):
    id = fields.IntField(primary_key=True)


class Note(models.Model):
    id = fields.IntField(primary_key=True)
    text = fields.TextField(default="")


async def count_after_create():
    await Tortoise.init(db_url="sqlite://test.db", modules={"models": ["__main__"]})
    try:
        await Tortoise.generate_schemas()
        counts = {}
        for model in (Ticket, Note):
            await model.create()
            counts[model.__name__] = await model.all().count()
        return counts
    finally:
        await Tortoise.close_connections()


counts = asyncio.run(count_after_create())
print(counts)
assert counts == {"Ticket": 0, "Note": 1}
PY
