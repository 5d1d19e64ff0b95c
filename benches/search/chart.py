"""Draws recall against throughput as an SVG image, with one panel per command."""

import math

PANEL_WIDTH, HEIGHT = 420, 340
LEFT, RIGHT, TOP, BOTTOM = 64, 400, 44, 290
RECALL_TICKS = [0.85, 0.9, 0.95, 1.0]
RATE_TICKS = [300, 1_000, 3_000, 10_000, 30_000, 100_000]
COLORS = {"AiKv": "#1f6feb", "Redis": "#c9372c"}


def x_of(recall):
    return LEFT + (RIGHT - LEFT) * (recall - RECALL_TICKS[0]) / (RECALL_TICKS[-1] - RECALL_TICKS[0])


def y_of(rate):
    return BOTTOM - (BOTTOM - TOP) * math.log(rate / RATE_TICKS[0], RATE_TICKS[-1] / RATE_TICKS[0])


def text(x, y, content, anchor="middle", color="#24292f"):
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{color}">{content}</text>'


def draw_axes(title):
    yield text((LEFT + RIGHT) / 2, 24, f"{title}: queries per second of CPU time")
    yield text((LEFT + RIGHT) / 2, BOTTOM + 38, "Recall of the 10 nearest vectors")
    for recall in RECALL_TICKS:
        yield f'<path d="M{x_of(recall):.1f} {TOP}V{BOTTOM}" stroke="#d8dee4"/>'
        yield text(x_of(recall), BOTTOM + 18, f"{recall:.2f}")
    for rate in RATE_TICKS:
        yield f'<path d="M{LEFT} {y_of(rate):.1f}H{RIGHT}" stroke="#d8dee4"/>'
        yield text(LEFT - 6, y_of(rate) + 4, f"{rate:,}", anchor="end")


def draw_curve(server, curve):
    samples = zip(curve["recall"], curve["cpu_us"])
    points = [(x_of(recall), y_of(1e6 / cpu_us)) for recall, cpu_us in samples if recall >= RECALL_TICKS[0]]
    color = COLORS[server]
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    yield f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2"/>'
    for x, y in points:
        yield f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{color}"/>'
    yield text(points[0][0], points[0][1] - 10, server, anchor="start", color=color)


def render(names, ours, theirs):
    """Draws the curves that both results have under each of `names`."""
    size = f'width="{PANEL_WIDTH * len(names)}" height="{HEIGHT}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">',
        f'<rect {size} fill="white"/>',
    ]
    for position, name in enumerate(names):
        lines.append(f'<g transform="translate({position * PANEL_WIDTH})">')
        lines += [*draw_axes(name), *draw_curve("AiKv", ours[name]), *draw_curve("Redis", theirs[name])]
        lines.append("</g>")
    return "\n".join([*lines, "</svg>", ""])
