"""The guests that `guests/build.sh` makes."""

from functools import cache
from pathlib import Path

from machine import run

# The installer's package has 130 MB, and another suite may be building meanwhile.
BUILD_PATIENCE_S = 900


@cache
def guest(name: str) -> Path:
    """The file of a guest. The first call for it may download packages."""
    return Path(
        run(Path(__file__).with_name("guests") / "build.sh", name, patience_s=BUILD_PATIENCE_S).strip()
    )
