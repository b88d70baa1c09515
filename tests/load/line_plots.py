"""Line plots with one legend, as an SVG file. It needs no library, so a benchmark that uses it installs nothing."""

from __future__ import annotations

import math
from dataclasses import dataclass
from html import escape

COLOURS = ("#0072b2", "#e69f00", "#009e73", "#cc79a7", "#666666")
COLUMNS = 2
# Of a panel, and of the margins around its axes.
WIDTH, HEIGHT = 440, 270
LEFT, RIGHT, TOP, BOTTOM = 56, 20, 34, 46
# Of the title and the legend.
HEAD = 58


@dataclass(frozen=True)
class Panel:
    """`lines` has each line's points, in the order in which they are joined. Both axes begin at 0."""

    title: str
    x_label: str
    lines: dict[str, list[tuple[float, float]]]


def ticks(values: list[float]) -> list[float]:
    """From 0 to at least the largest value, in up to six round steps."""
    top = max(values, default=0) or 1
    power = 10 ** math.floor(math.log10(top / 6))
    step = next(factor * power for factor in (1, 2, 5, 10) if 6 * factor * power >= top)
    return [step * at for at in range(math.ceil(top / step) + 1)]


def label(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {attributes}>{escape(words)}</text>'


def panel_elements(panel: Panel, colours: dict[str, str]) -> list[str]:
    points = [point for line in panel.lines.values() for point in line]
    xs = ticks([x for x, _ in points])
    ys = ticks([y for _, y in points])
    floor = HEIGHT - BOTTOM

    def place(x: float, y: float) -> tuple[float, float]:
        return LEFT + x / xs[-1] * (WIDTH - LEFT - RIGHT), floor - y / ys[-1] * (floor - TOP)

    elements = [label(LEFT, TOP - 12, panel.title, 'font-weight="bold"')]
    elements.append(label((LEFT + WIDTH - RIGHT) / 2, floor + 34, panel.x_label, 'text-anchor="middle"'))
    elements += [label(place(x, 0)[0], floor + 16, f"{x:g}", 'text-anchor="middle"') for x in xs]
    for tick in ys:
        y = place(0, tick)[1]
        elements.append(f'<path d="M{LEFT} {y:.1f}H{WIDTH - RIGHT}" stroke="#ddd"/>')
        elements.append(label(LEFT - 6, y + 4, f"{tick:g}", 'text-anchor="end"'))
    for name, line in panel.lines.items():
        placed = [place(*point) for point in line]
        path = " ".join(f"{x:.1f},{y:.1f}" for x, y in placed)
        elements.append(f'<polyline points="{path}" fill="none" stroke="{colours[name]}" stroke-width="2"/>')
        elements += [f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{colours[name]}"/>' for x, y in placed]
    return elements


def svg(title: str, panels: list[Panel]) -> str:
    names = list(dict.fromkeys(name for panel in panels for name in panel.lines))
    colours = {name: COLOURS[at % len(COLOURS)] for at, name in enumerate(names)}
    width = COLUMNS * WIDTH
    height = HEAD + math.ceil(len(panels) / COLUMNS) * HEIGHT
    size = f'width="{width}" height="{height}"'
    font = 'font-family="sans-serif" font-size="12"'
    elements = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {width} {height}" {font}>']
    elements += [f'<rect {size} fill="#fff"/>', label(LEFT, 24, title, 'font-size="14"')]
    for at, name in enumerate(names):
        x = LEFT + at * (width - LEFT) / len(COLOURS)
        elements += [f'<path d="M{x:.1f} 44h16" stroke="{colours[name]}" stroke-width="3"/>', label(x + 21, 48, name)]
    for at, panel in enumerate(panels):
        down, across = divmod(at, COLUMNS)
        elements.append(f'<g transform="translate({across * WIDTH} {HEAD + down * HEIGHT})">')
        elements += [*panel_elements(panel, colours), "</g>"]
    return "\n".join([*elements, "</svg>\n"])
