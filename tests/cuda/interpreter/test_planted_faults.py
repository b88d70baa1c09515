"""Plants one fault at a time in a kernel's source. The interpreter, or the comparison with numpy, must name it."""

import unittest
from functools import partial

from device import Device
from sources import Heads
from test_attention import paged_attention
from test_layers import recurrent
from test_sparse_attention import finish, index_scores, sparse_attention

PAGED = partial(paged_attention, shape=Heads(16, 4, 256), cap=5.0)
MLA = partial(paged_attention, shape=Heads(16, 1, 576, 512, fp8=True))
SPARSE = partial(sparse_attention, heads=16, key=128, value=128, value_first=128, group=16, top_k=5)
INDEX = partial(index_scores, heads=4, dim=128, ratio=4)
KIMI = partial(recurrent, kind="kimi", heads=(2, 2), dims=(128, 128))


class PlantedFaults(unittest.TestCase):
    def assert_found(self, case, report, old, new):
        def edit(source):
            if old not in source:
                raise LookupError(f"the source no longer has {old!r}")
            return source.replace(old, new)

        with Device(runs_machine_code=False, edit=edit) as device, self.assertRaisesRegex(AssertionError, report):
            case(device)

    def test_two_operands_of_mma_are_swapped(self):
        operands = ['"r"(lower.word[i])', '"r"(upper.word[i + 1])']
        self.assert_found(SPARSE, "an error of", ", ".join(operands), ", ".join(reversed(operands)))

    def test_mla_takes_the_wrong_bytes_of_fp8_values(self):
        self.assert_found(MLA, "an error of", "j % 2 ? halves : halves << 8", "j % 2 ? halves << 8 : halves")

    def test_a_barrier_is_missing_before_a_write(self):
        line = "if (h >= heads) break;"
        self.assert_found(PAGED, "race in shared memory", f"{line}\n        __syncthreads();", line)

    def test_a_barrier_is_missing_in_a_loop(self):
        line = "first += TILE) {"
        self.assert_found(SPARSE, "race in shared memory", f"{line}\n        __syncthreads();", line)

    def test_a_warps_barrier_is_missing(self):
        case = partial(finish, heads=5, dim=512, has_pairs=True)
        self.assert_found(case, "race in global memory", "__syncwarp();", "")

    def test_one_warp_skips_a_barrier(self):
        lines = "__syncthreads();\n            squares = 0.0f;"
        self.assert_found(KIMI, "a barrier that not all warps reach", lines, f"if (threadIdx.x < 96) {lines}")

    def test_some_lanes_leave_before_mma(self):
        case = partial(index_scores, heads=64, dim=128)
        old, new = "if (first >= length) continue;", "if (first + quad >= length) continue;"
        self.assert_found(case, "a partial warp|wait at different instructions", old, new)

    def test_a_vector_is_misaligned(self):
        self.assert_found(
            INDEX, "misaligned address", "(const Eight *)(vector + at)", "(const Eight *)(vector + at + 4)"
        )

    def test_a_read_goes_beyond_the_weights(self):
        self.assert_found(INDEX, "global address out of bounds", "2 * lane < heads ?", "2 * lane <= heads ?")

    def test_unwritten_shared_memory_is_read(self):
        self.assert_found(PAGED, "unwritten memory", "if (lane == 0) {", "if (lane == 0 && team > 0) {")
