"""The rules that all POST forms of the dashboard share.

A template writes a form with `ui.form` or `ui.dialog`, and its inputs with `ui.field`,
`ui.checkbox` or `ui.entry`. A handler reads the inputs, acts, and returns a redirect:

    with FieldReader(await ctx.form()) as fields:
        concurrency = fields.integer("concurrency")
        rate = fields.read("rate", parse_rate)
    with attributed_to("concurrency"):
        await ctx.runtime.queues.scale(name, concurrency)
    return ctx.render.redirect("/queues")

The page wrapper does the rest. `submissions` runs the handler once per submission, so any
response other than a redirect must mean that nothing has changed. If the handler raises an
error, `failures` renders the form's page again, with the entered values and the errors.
"""
