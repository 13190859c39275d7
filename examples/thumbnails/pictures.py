"""The CPU work, with Pillow."""

import os
from pathlib import Path
from zlib import crc32

from PIL import Image, ImageOps

PIXELS_MAX = 50_000_000
THUMBNAIL_SIZE = (240, 160)


def read(file: Path, name: str) -> Image.Image:
    """Decode an upload. No retry can fix a bad picture, so it becomes a gray tile and a file with the problem.

    A missing file raises an error, and is retried.
    """
    with file.open("rb") as content:
        try:
            picture = Image.open(content, formats=("JPEG", "PNG", "WEBP", "GIF", "BMP"))
            if picture.width * picture.height > PIXELS_MAX:
                raise Image.DecompressionBombError
            return _as_rgba(ImageOps.exif_transpose(picture))
        except Image.DecompressionBombError:
            problem = f"{name} has more than {PIXELS_MAX:,} pixels."
        except OSError, SyntaxError, ValueError:
            problem = f"{name} is damaged, or is not a JPEG, PNG, WebP, GIF or BMP picture."
    file.with_suffix(".problem").write_text(problem, encoding="utf-8")
    return Image.new("RGB", THUMBNAIL_SIZE, "gray")


def _as_rgba(picture: Image.Image) -> Image.Image:
    if picture.mode.startswith("I"):
        # Pillow would cut 16-bit shades off at 255, which is almost black, and show all others as white.
        picture = picture.convert("I").point(lambda shade: shade / 257)
        picture.info.pop("transparency", None)
    return picture.convert("RGBA")


def sample(number: int, seed: str) -> Image.Image:
    """Render one frame of a zoom into the Mandelbrot set."""
    x, y, radius = -0.74364, 0.13183, 0.8**number
    area = x - 1.5 * radius, y - radius, x + 1.5 * radius, y + radius
    shades = ImageOps.equalize(Image.effect_mandelbrot((1200, 800), area, 255))
    return ImageOps.colorize(shades, "black", "white", f"hsl({crc32(seed.encode()) % 360}, 80%, 45%)")


def save_thumbnail(picture: Image.Image, file: Path) -> None:
    """Write the file atomically, because the process may be killed and the work repeated."""
    picture.thumbnail(THUMBNAIL_SIZE, Image.Resampling.LANCZOS)
    unfinished = file.with_suffix(f".{os.getpid()}.tmp")
    picture.save(unfinished, "PNG")
    unfinished.replace(file)
