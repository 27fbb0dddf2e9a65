"""The `akv` command (`cli`), one server (`server`) and the fleet (`fleet`).

The build generates the protobuf packages `v1` and `etcd`; see tools/protogen.py.
"""
