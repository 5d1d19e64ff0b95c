"""Formats results as a Markdown table and compares them with the goals."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Row:
    """A figure and its goal. A workload returns the figure under the key `name`."""

    name: str
    unit: str
    # The highest acceptable quotient of AiKv's figure and the reference's.
    max_ratio: float | None = None
    # The highest acceptable figure for AiKv.
    max_value: float | None = None


def format_number(value):
    if value is None:
        return ""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def format_row(row, ours, theirs):
    ratio = ours / theirs if theirs and theirs > 0 else None
    goal = status = ""
    if row.max_value is not None:
        goal = f"≤ {row.max_value}"
        status = "met" if ours <= row.max_value else "MISSED"
    elif row.max_ratio is not None and ratio is not None:
        goal = f"ratio ≤ {row.max_ratio}"
        status = "met" if ratio <= row.max_ratio else "MISSED"
    cells = [row.name, row.unit, *map(format_number, (ours, theirs, ratio)), goal, status]
    return f"| {' | '.join(cells)} |"


def format_table(rows, ours, theirs):
    """Formats the rows that have a figure in `ours`. Both results map row names to figures."""
    lines = ["| benchmark | unit | AiKv | Redis | ratio | goal | status |", "|---|---|---|---|---|---|---|"]
    lines += [format_row(row, ours[row.name], theirs.get(row.name)) for row in rows if row.name in ours]
    return "\n".join(lines)


def replace_table(path, name, table):
    """Replaces the text between the comments `<!-- name -->` and `<!-- end -->` in a Markdown file."""
    start, end = f"<!-- {name} -->", "<!-- end -->"
    before, rest = path.read_text().split(start)
    _, after = rest.split(end, 1)
    path.write_text(f"{before}{start}\n\n{table}\n\n{end}{after}")
