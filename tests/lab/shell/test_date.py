"""`date` never rounds up to the next second, which a program that reads the clock after it would not have reached."""

import math
from types import SimpleNamespace

from pvelab.shell.coreutils import show_date


def test_time_just_before_a_full_second_is_not_rounded_up():
    printed = []
    process = SimpleNamespace(argv=["date", "+%s.%N %T"], print=printed.append)

    show_date(process, math.nextafter(1_760_005_804, 0))

    assert printed == ["1760005803.999999000 10:30:03"]
