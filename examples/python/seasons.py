import millrace

SEASON = {row["month"]: row["season"] for row in millrace.table("seasons")}


def label(day):
    return {**day, "season": SEASON[day["day"].month]}
