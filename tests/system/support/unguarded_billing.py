"""The runtime of `examples/billing`, without its refusal to charge a paid invoice."""

from billing import service


async def accept_any_invoice(invoice_id: str) -> None: ...


service.check_unpaid = accept_any_invoice
runtime = service.runtime
