"""Parses untrusted JSON, and reports every defect as ValueError. Pure."""

import json
import math
from typing import Any, NoReturn


def read(text: str | bytes) -> Any:
    """Parse a JSON document. Bytes must be UTF-8. Raises ValueError if the document is invalid.

    This includes input that the json module accepts or fails on differently: NaN, infinite numbers, excessive nesting,
    and unpaired UTF-16 surrogates, which cannot be written out again.
    """
    try:
        text = text.decode("utf-8") if isinstance(text, bytes) else text
        document = json.loads(text, parse_constant=_reject, parse_float=_parse_finite_float)
        if "\\u" in text:  # encoding the document raises a ValueError if an escape is an unpaired surrogate
            json.dumps(document, ensure_ascii=False).encode("utf-8")
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error
    return document


def _parse_finite_float(digits: str) -> float:
    number = float(digits)
    return number if math.isfinite(number) else _reject(digits)


def _reject(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")
