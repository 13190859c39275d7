"""The pool and its step. Both the web server and the workers import this module."""

from pathlib import Path

from actorkit import Rejected, Workers, last_progress, progress, step
lazy from examples.thumbnails import pictures  # Only slot processes load Pillow.

images = Workers("images")


@step(on=images, attempts=3, timeout_s=600)
def make_thumbnails(folder: str, uploads: list[str], samples: int) -> None:
    """Write a thumbnail of each uploaded picture into `folder`, and then one of each generated sample."""
    for number in range(last_progress(0), len(uploads) + samples):
        if number < len(uploads):
            picture = pictures.read(Path(folder, f"{number}.upload"), uploads[number])
        else:
            picture = pictures.sample(number, seed=folder)
        pictures.save_thumbnail(picture, Path(folder, f"{number}.png"))
        progress(number + 1)
    problems = [each.read_text(encoding="utf-8") for each in Path(folder).glob("*.problem")]
    if len(problems) == len(uploads) + samples:
        raise Rejected(" ".join(problems))
