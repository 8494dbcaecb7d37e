"""A VM's screen through vncdotool, and the text on it.

Text is read by comparing pixels with the glyphs of three fonts of 8 by 16 pixels: GRUB's, memtest86+'s
and the video BIOS's.
"""

import re
import string
from collections import defaultdict
from functools import cache
from pathlib import Path

from PIL import Image
from vncdotool import api
from vncdotool.client import VNCDoToolFactory

from guest_images import guest
from machine import PATIENCE_S, until

GLYPH_WIDTH, GLYPH_HEIGHT = 8, 16
VIDEO_BIOS = Path("/usr/share/seabios/vgabios-ramfb.bin")
# The fonts of memtest86+ and of the video BIOS begin with an empty glyph and this face.
PC_FONT_START = bytes(GLYPH_HEIGHT) + bytes.fromhex("00007e81a58181bd9981817e00000000")
# Brighter pixels count as set. Blue backgrounds are darker, grey text is brighter.
BRIGHTNESS_MIN = 80
# Keys that are sent before their echo is awaited. The keyboard buffer of a BIOS holds 15.
KEYS_AHEAD = 8


def bitmap_of(font: bytes, character: str) -> bytes:
    return font[ord(character) * GLYPH_HEIGHT :][:GLYPH_HEIGHT]


@cache
def glyphs() -> dict[bytes, str]:
    """The character of each bitmap, which has one byte a row. Inverse bitmaps are included."""
    grub = bytes.fromhex("".join(re.findall(r"0x(\w\w)", guest("grub-font.h").read_text())))
    # GRUB draws them lower than this file has them: the descender of "p" reaches the last row.
    grub = bytes(GLYPH_HEIGHT - len(bitmap_of(grub, "p").rstrip(b"\0"))) + grub
    programs = (guest("memtest.iso").read_bytes(), VIDEO_BIOS.read_bytes())
    found = {}
    for font in (grub, *(program[program.index(PC_FONT_START) :] for program in programs)):
        for character in string.ascii_letters + string.digits + string.punctuation:
            bitmap = bitmap_of(font, character)
            found[bitmap] = found[bytes(row ^ 0xFF for row in bitmap)] = character
    return found


def read_text(picture: Image.Image) -> str:
    """The lines of text at any position in the picture. Anything between characters becomes one space."""
    bits = picture.convert("L").point(lambda brightness: 255 * (brightness >= BRIGHTNESS_MIN), "1")
    columns = bits.width // GLYPH_WIDTH
    lines: defaultdict[tuple[int, int], dict[int, str]] = defaultdict(dict)
    for left in range(GLYPH_WIDTH):
        rows = bits.crop((left, 0, left + columns * GLYPH_WIDTH, bits.height)).tobytes()
        for column in range(columns):
            strip = rows[column::columns]
            for top in range(len(strip.rstrip(b"\0"))):
                if character := glyphs().get(strip[top : top + GLYPH_HEIGHT]):
                    lines[top, left][column] = character
    texts = ("".join(line.get(at, " ") for at in range(columns)) for _, line in sorted(lines.items()))
    # Dots and dashes also match parts of other glyphs.
    return "\n".join(" ".join(text.split()) for text in texts if re.search("[A-Za-z0-9]", text))


def read_file(file: Path) -> str:
    """The text in a picture's file."""
    with Image.open(file) as picture:
        return read_text(picture)


class Keyboard(VNCDoToolFactory):
    """Presses Shift for capitals and symbols, as a viewer with a real keyboard does."""

    force_caps = True


class Screen:
    """One connection to a VNC server. It is never reopened, so every call fails once it is lost."""

    def __init__(self, port: int) -> None:
        self.client = api.connect(f"127.0.0.1::{port}", None, Keyboard)
        self.client.timeout = PATIENCE_S

    def picture(self) -> Image.Image:
        """All pixels, newly requested."""
        try:
            self.client.refreshScreen()
        except TimeoutError as error:
            raise AssertionError("the VNC server sends no picture") from error
        picture: Image.Image = self.client.screen.copy()
        return picture

    def text(self) -> str:
        return read_text(self.picture())

    def wait_for(self, text: str, patience_s: int = PATIENCE_S) -> None:
        """Waits until the screen shows `text`."""
        until(f"{text!r} on the screen", lambda: text in self.text(), patience_s, interval_s=1)

    def press(self, key: str) -> None:
        """Presses and releases a key, named as in vncdotool."""
        self.client.keyPress(key)

    def type(self, text: str) -> None:
        """Types into a program that echoes the text."""
        for start in range(0, len(text), KEYS_AHEAD):
            for character in text[start : start + KEYS_AHEAD]:
                self.press(character)
            self.wait_for(text[: start + KEYS_AHEAD].strip())
