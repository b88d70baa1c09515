"""One end of NIXL over UCX, with the lines of wire/end.rs: ROLE CELL_BYTES CELLS BYTES [PEER].

UCX_TLS chooses the transport. Each end polls during a round and sleeps between rounds, because NIXL's progress thread
would spin while the other paths are measured.
"""

import ctypes
import mmap
import sys
import time
from multiprocessing.connection import Client, Listener
from typing import Any

from nixl_cu12 import nixl_agent, nixl_agent_config


class End:
    def __init__(self, role: str, page_bytes: int, pages: int) -> None:
        self.page_bytes = page_bytes
        self.pages = pages
        self.memory = mmap.mmap(-1, page_bytes * pages, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.memory.madvise(mmap.MADV_HUGEPAGE)
        self.base = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        self.agent = nixl_agent(role, nixl_agent_config(enable_prog_thread=False))
        self.agent.register_memory([(self.base, len(self.memory), 0, "")], "DRAM")

    def pattern(self) -> bytes:
        return b"".join(slot.to_bytes(4, "little") * (self.page_bytes // 4) for slot in range(self.pages))

    def descriptors(self, base: int) -> Any:
        """Even slots and then odd ones, so that NIXL cannot merge the pages, as with a real block table."""
        slots = [*range(0, self.pages, 2), *range(1, self.pages, 2)]
        pages = [(base + slot * self.page_bytes, self.page_bytes, 0) for slot in slots]
        return self.agent.get_xfer_descs(pages, "DRAM")


def receive(end: End) -> None:
    with Listener(family="AF_UNIX") as listener:
        print(f"ready {listener.address}", flush=True)
        sender = listener.accept()
    sender.send((end.agent.get_agent_metadata(), end.base))
    end.agent.add_remote_agent(sender.recv())

    is_checked = False
    while True:
        sender.recv()
        while not sender.poll():
            end.agent.get_new_notifs()
        sender.recv()
        if not is_checked and end.memory[:] != end.pattern():
            sys.exit("other bytes arrived than were sent")
        is_checked = True
        sys.stdin.readline()
        print("done 0", flush=True)


def send(end: End, total_bytes: int, address: str) -> None:
    end.memory[:] = end.pattern()
    receiver = Client(address, family="AF_UNIX")
    metadata, base = receiver.recv()
    receiver.send(end.agent.get_agent_metadata())
    peer = end.agent.add_remote_agent(metadata)
    transfer = end.agent.initialize_xfer("WRITE", end.descriptors(end.base), end.descriptors(base), peer)
    turns = -(-total_bytes // len(end.memory))
    print("ready", flush=True)

    while sys.stdin.readline():
        receiver.send("begin")
        began = time.monotonic()
        for _ in range(turns):
            state = end.agent.transfer(transfer)
            while state == "PROC":
                state = end.agent.check_xfer_state(transfer)
            if state != "DONE":
                sys.exit("the transfer failed")
        seconds = time.monotonic() - began
        receiver.send("end")
        print(f"done {turns * len(end.memory)} {seconds} 0", flush=True)


def main() -> None:
    role = sys.argv[1]
    page_bytes, pages, total_bytes = map(int, sys.argv[2:5])
    end = End(role, page_bytes, pages)
    if role == "decode":
        receive(end)
    else:
        send(end, total_bytes, sys.argv[5])


if __name__ == "__main__":
    main()
