"""The members of an elastic run, with their states and totals."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from xml.etree.ElementTree import Element

from shoal.analysis.report.page.element import cell, note, tag
from shoal.roster.club import ClubMember
from shoal.utils.text import Bar, size

UNKNOWN = "–"


def club_section(members: Sequence[ClubMember]) -> Element:
    has_states = any(member.state for member in members)
    largest = max(member.share or 0.0 for member in members)
    titles = ["member", *["state"] * has_states, "work", "uploaded", "downloaded"]
    head = tag("thead", tag("tr", *(tag("th", title) for title in titles)))
    body = tag("tbody", *(_row(member, largest, has_states=has_states) for member in members))
    states = Counter(member.state for member in members if member.state)
    counts = ", ".join(f"{count:,} {state}" for state, count in states.most_common())
    remark = note(f"{counts}. " * bool(counts) + "Work and traffic are totals over the whole run.")
    return tag("section", tag("h2", "Members"), remark, tag("div", tag("table", head, body), class_="wide whole"))


def _row(member: ClubMember, largest_share: float, *, has_states: bool) -> Element:
    devices = f"{len(member.workers)} devices" * (len(member.workers) > 1)
    details = [member.peer * bool(member.name), member.role * (member.role != "member"), devices]
    details.append("this machine" * member.is_here)
    who = tag("td", tag("bdi", member.name or member.peer), tag("small", " · ".join(filter(None, details))))
    work = UNKNOWN if member.share is None else Bar(f"{member.share:.1%}", member.share / largest_share)
    traffic = [
        UNKNOWN if nbytes is None else size(nbytes) for nbytes in (member.uploaded_bytes, member.downloaded_bytes)
    ]
    cells = [tag("td", cell(text)) for text in (*[member.state] * has_states, work, *traffic)]
    return tag("tr", who, *cells, class_="former" if member.is_former else "present")
