"""Record a compensation as a kind of journal entry instead of a role.

A step after which the handler continued was never recorded as a compensation, so it
becomes a plain step.
"""

import sqlalchemy as sa
from alembic.operations import Operations

revision = "0008"
down_revision = "0007"
branch_labels = None
depends_on = None

_STEPS = sa.table("actorjobs_steps", *(sa.column(name, sa.String) for name in ("kind", "state", "role")))
_IDENTITY = sa.table("actorjobs_identity", sa.column("oldest_compatible", sa.String))


def upgrade(op: Operations) -> None:
    """Convert the roles. Earlier releases would overlook the compensations, so they must not start."""
    role = _STEPS.c.role
    is_compensation = role.in_(["compensating", "stalled", "compensated", "abandoned"])
    op.execute(sa.update(_STEPS).where(is_compensation).values(kind="compensation"))
    has_raised = role.in_(["stalled", "unclear"]) & (_STEPS.c.state != "done")
    converted = sa.case((has_raised, "raised"), (role == "abandoned", "rejected"))
    op.execute(sa.update(_STEPS).where(is_compensation | role.in_(["handled", "unclear"])).values(role=converted))
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=revision))


def downgrade(op: Operations) -> None:
    """Restore the roles of compensations."""
    role = sa.case({"done": "compensated", "pending": "compensating"}, value=_STEPS.c.state, else_="stalled")
    op.execute(sa.update(_STEPS).where(_STEPS.c.kind == "compensation").values(kind="step", role=role))
    op.execute(sa.update(_STEPS).where(_STEPS.c.role == "after_failure").values(role=sa.null()))
    op.execute(sa.update(_IDENTITY).values(oldest_compatible="0006"))
