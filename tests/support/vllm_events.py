"""Prints the tokens of the first block that KV events report on storage. Runs in vLLM's environment."""

import sys

import msgspec
import zmq

if __name__ == "__main__":
    socket = zmq.Context().socket(zmq.SUB)
    socket.connect(sys.argv[1])
    socket.subscribe(b"")
    while True:
        for event in msgspec.msgpack.decode(socket.recv_multipart()[-1])[1]:
            if event["type"] == "BlockStored" and event["medium"] == "STORAGE":
                print(event["token_ids"][: event["block_size"]])
                sys.exit()
