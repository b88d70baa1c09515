"""python -m lifter CUBIN KERNEL OUTPUT"""

import sys
from pathlib import Path

from . import lift
from .cubin import write_whole

cubin, kernel, output = sys.argv[1:]
write_whole(Path(output), lift(Path(cubin), kernel).encode())
