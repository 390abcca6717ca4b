"""Write and read the streams of runs.

An attempt has a writer only if it writes a value or its claim has `has_stream` set. The
last flush precedes the attempt's settlement. Stored rows are numbered and immutable
(`_store/streams.py`), so a flush can be repeated.

`_model/streams.py` drops repeated values and emits resets. It does no I/O, so the test
doubles share it.
"""
