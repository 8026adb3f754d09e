"""One of two processes that join: the first is killed while the second is in a call during which Python runs nothing else.

Usage: python -m tests.scape_gasloc.distributed.busy_process --coordinator HOST:PORT --processes 2 --process I
"""

import os
import signal
import sys
import time

from scape_gasloc.distributed import join, take_flags

if __name__ == "__main__":
    flags, _, _ = take_flags(sys.argv[1:])
    join(flags=flags)
    if flags.process == 0:
        time.sleep(0.5)
        os.kill(os.getpid(), signal.SIGKILL)
    sum(range(10**8))  # as the lowering of a large program, some seconds
    time.sleep(60)
