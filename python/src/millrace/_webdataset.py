"""Converts the fields of WebDataset samples between bytes and arrays.

Workers lack this module. So the functions that they run are nested, and are pickled by value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

Sample = dict[str, Any]
Step = Callable[[Sample], Sample]
Coder = bool | Step | Sequence[Step] | None

_IMAGE_FORMATS = {
    "jpg": "JPEG",
    "jpeg": "JPEG",
    "png": "PNG",
    "ppm": "PPM",
    "pgm": "PPM",
    "pbm": "PPM",
    "webp": "WEBP",
}


def expand_shards(source: Any) -> Any:
    """Expands each range such as `{000..099}`, as the webdataset package does."""
    return [
        shard for part in (source if isinstance(source, list) else [source]) for shard in _expand_ranges(part)
    ]


def _expand_ranges(path: Any) -> list[Any]:
    if not isinstance(path, str) or not (found := re.search(r"\{(\d+)\.\.(\d+)\}", path)):
        return [path]
    first, last = found.groups()
    before, after = path[: found.start()], _expand_ranges(path[found.end() :])
    return [f"{before}{n:0{len(first)}}{rest}" for n in range(int(first), int(last) + 1) for rest in after]


def coder_functions(coder: Coder, default: Callable[[], Step]) -> Sequence[Step]:
    """Returns the functions that the argument `decoder` or `encoder` stands for."""
    if isinstance(coder, str):
        raise TypeError(
            f"{coder!r} is not a valid decoder or encoder: pass True, None, a function or a list of functions"
        )
    if isinstance(coder, bool) or coder is None:
        return [default()] if coder else []
    return [coder] if callable(coder) else coder


def decoder() -> Step:
    """Returns a function that turns pictures and `npy` into arrays."""
    pictures = set(_IMAGE_FORMATS)

    def decode(sample: Sample) -> Sample:
        import io

        for name, value in sample.items():
            extension = name.rpartition(".")[2]
            if value is not None and (extension in pictures or extension == "npy"):
                import numpy as np

                if extension == "npy":
                    sample[name] = np.load(io.BytesIO(value))
                else:
                    from PIL import Image

                    sample[name] = np.asarray(Image.open(io.BytesIO(value)).convert())  # it applies a palette
        return sample

    return decode


def encoder() -> Step:
    """Returns a function that turns arrays into the files that their extensions name."""
    pictures = dict(_IMAGE_FORMATS)

    def encode(sample: Sample) -> Sample:
        import io
        import uuid

        encoded = {"__key__": uuid.uuid4().hex, **sample}
        for name, value in sample.items():
            extension, file = name.rpartition(".")[2].lower(), io.BytesIO()
            if value is None or isinstance(value, (bytes, str)):
                continue
            if extension == "npy":
                import numpy as np

                np.save(file, np.asarray(value), allow_pickle=False)
            elif extension in pictures:
                import numpy as np
                from PIL import Image

                pixels = np.array(value, np.uint8) if isinstance(value, list) else np.asarray(value)
                Image.fromarray(pixels).save(file, pictures[extension])
            elif extension in ("json", "jsn"):
                import json

                file.write(json.dumps(value, default=lambda v: getattr(v, "tolist", v.__str__)()).encode())
            else:
                continue
            encoded[name] = file.getvalue()
        return encoded

    return encode
