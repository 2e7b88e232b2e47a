"""Import keys and events from files or from etcd, and export keys.

`transfer.py` and `import_etcd.py` have the commands. A file is decoded (`lines.py`), parsed into
records (`records.py`, `exports.py`, `events.py`), split (`batches.py`) and written (`importer.py`).
"""
