"""The CPU work, with Pillow."""

import os
from pathlib import Path
from zlib import crc32

from PIL import Image, ImageOps

from actorkit import Rejected

PIXELS_MAX = 50_000_000
THUMBNAIL_SIZE = (240, 160)


def read(file: Path, name: str) -> Image.Image:
    """Decode an upload. A bad picture is rejected, because no retry can fix it. A missing file is retried."""
    with file.open("rb") as content:
        try:
            picture = Image.open(content, formats=("JPEG", "PNG", "WEBP", "GIF"))
            if picture.width * picture.height > PIXELS_MAX:
                raise Image.DecompressionBombError
            return ImageOps.exif_transpose(picture).convert("RGBA")
        except Image.DecompressionBombError:
            raise Rejected(f"{name} has more than {PIXELS_MAX:,} pixels.") from None
        except (OSError, SyntaxError, ValueError):
            raise Rejected(f"{name} is damaged, or is not a JPEG, PNG, WebP or GIF picture.") from None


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
