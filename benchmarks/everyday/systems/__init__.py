"""The application in each system, with one function per command of `everyday.child`.

The actorjobs module must also run on earlier commits, so it uses only the public API.
"""
