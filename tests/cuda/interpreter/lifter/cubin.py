"""Reads kernels out of a cubin, which is an ELF file: their instructions, parameters and constants."""

from __future__ import annotations

import mmap
import os
import re
import struct
import subprocess
import sysconfig
import tempfile
from pathlib import Path
from typing import NamedTuple

NVDISASM = Path(sysconfig.get_path("purelib"), "nvidia/cu13/bin/nvdisasm")
LINE = re.compile(r"/\*([0-9a-f]{4,})\*/\s+(?:@(!?U?P\w+) +)?([\w.]+) *(.*?) *;")
INSTRUCTION_BYTES = 16
# In a kernel's .nv.info section: the attribute that describes a parameter, and the form of one that has a length.
PARAMETER_ATTRIBUTE = 0x17
SIZED_FORM = 4


class Instruction(NamedTuple):
    """`@!P0 IMAD.WIDE R2, R4, 0x4, R6` has the guard `!P0`, the name `IMAD` and the mode `WIDE`."""

    address: int
    guard: str
    name: str
    modes: list[str]
    operands: list[str]


class Cubin:
    def __init__(self, path: Path) -> None:
        with path.open("rb") as file:
            self.bytes = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
        (table,) = struct.unpack_from("<Q", self.bytes, 0x28)
        count, names_index = struct.unpack_from("<HH", self.bytes, 0x3C)
        # Of each section: the offset of its name, its own offset and its size.
        headers = [struct.unpack_from("<I20xQQ", self.bytes, table + 64 * index) for index in range(count)]
        self.names = [self.string(headers[names_index][1] + name) for name, _, _ in headers]
        self.sections = {name: header[1:] for name, header in zip(self.names, headers)}

    def string(self, start: int) -> str:
        return self.bytes[start : self.bytes.find(b"\0", start)].decode()

    def size(self, section: str) -> int:
        return int(self.sections.get(section, (0, 0))[1])

    def section(self, section: str) -> bytes:
        start, size = self.sections.get(section, (0, 0))
        return self.bytes[start : start + size]

    def parameters(self, kernel: str) -> list[tuple[int, int]]:
        """The offset and the size of each."""
        info = self.section(f".nv.info.{kernel}")
        found = []
        at = 0
        while at < len(info):
            form, attribute, length = struct.unpack_from("<BBH", info, at)
            if attribute == PARAMETER_ATTRIBUTE:
                offset, word = struct.unpack_from("<HI", info, at + 10)
                found.append((offset, word >> 18))
            at += 4 + (length if form == SIZED_FORM else 0)
        return sorted(found)

    def pointers(self) -> dict[int, tuple[str, int]]:
        """For each offset in constant bank 4, the section and the offset that it points to."""
        symbols = self.section(".symtab")
        found = {}
        for relocations, form in ((".rel.nv.constant4", "<QII"), (".rela.nv.constant4", "<QIIq")):
            for offset, _, symbol, *addend in struct.iter_unpack(form, self.section(relocations)):
                section, value = struct.unpack_from("<HQ", symbols, 24 * symbol + 6)
                found[offset] = self.names[section], value + sum(addend)
        return found

    def code(self, kernel: str) -> list[Instruction]:
        # nvdisasm would take minutes for a whole cubin of LibTorch, so it gets one kernel's bytes.
        with tempfile.NamedTemporaryFile() as file:
            file.write(self.section(f".text.{kernel}"))
            file.flush()
            done = subprocess.run([NVDISASM, "-b", "SM89", file.name], stdout=subprocess.PIPE, text=True, check=True)

        code = []
        for address, guard, opcode, operands in LINE.findall(done.stdout.replace(".reuse", "")):
            name, *modes = opcode.split(".")
            words = [word.strip() for word in operands.split(",") if word]
            code.append(Instruction(int(address, 16), guard, name, modes, words))
        return code


def write_whole(path: Path, content: bytes) -> None:
    """Other processes read the cache at the same time, and must not see a part of a file."""
    partial = path.with_name(f"{path.name}.{os.getpid()}")
    partial.write_bytes(content)
    partial.rename(path)
