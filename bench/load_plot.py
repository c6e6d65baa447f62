"""The plot of load.py, as SVG."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

Curves = Mapping[str, Sequence[Sequence[int]]]  # for each second, a value for each panel

PANELS = ("answered in time, a second", "failed or slower than 0.9 s, a second", "entries of conntrack")
COLOURS = ("#1565c0", "#c62828", "#757575", "#2e7d32", "#ef6c00", "#6a1b9a")
LEFT, WIDTH, HEIGHT, GAP = 70, 640, 110, 45
STEP = 5  # seconds that one point averages


def draw(curves: Curves) -> str:
    size = f'width="{LEFT + WIDTH + 20}" height="{len(PANELS) * (HEIGHT + GAP) + 60}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">']
    parts.append('<rect width="100%" height="100%" fill="white"/>')
    for number, (name, colour) in enumerate(zip(curves, COLOURS, strict=False)):
        parts.append(
            f'<text x="{LEFT + 160 * number}" y="16" fill="{colour}" font-weight="bold">{name}</text>'
        )
    for panel in range(len(PANELS)):
        parts += _panel(curves, panel)
    return "\n".join([*parts, "</svg>\n"])


def _panel(curves: Curves, panel: int) -> Iterator[str]:
    means = [
        [
            sum(row[panel] for row in rows[at : at + STEP]) / STEP
            for at in range(0, len(rows) - 2 * STEP + 1, STEP)
        ]
        for rows in curves.values()
    ]
    highest = max(10, *map(max, means))
    unit = 10 ** int(math.log10(highest))
    top, bottom, seconds = (
        unit * math.ceil(highest / unit),
        (panel + 1) * (HEIGHT + GAP) + 10,
        STEP * len(means[0]),
    )
    yield f'<text x="{LEFT}" y="{bottom - HEIGHT - 8}">{PANELS[panel]}</text>'
    for value in (0, top // 2, top):
        y = bottom - HEIGHT * value / top
        yield f'<path d="M{LEFT} {y:.0f}h{WIDTH}" stroke="#ddd"/>'
        yield f'<text x="{LEFT - 6}" y="{y + 4:.0f}" text-anchor="end">{value:,}</text>'
    for fifth in range(6) if panel == len(PANELS) - 1 else ():
        x = LEFT + WIDTH * fifth // 5
        yield f'<text x="{x}" y="{bottom + 18}" text-anchor="middle">{seconds * fifth // 5} s</text>'
    for values, colour in zip(means, COLOURS, strict=False):
        points = " ".join(
            f"{LEFT + WIDTH * (at + 1) / len(values):.0f},{bottom - HEIGHT * value / top:.0f}"
            for at, value in enumerate(values)
        )
        yield f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>'
