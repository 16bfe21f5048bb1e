"""The simulator's club as a deployment, with a schedule that starts only its latest missed tick."""

from dataclasses import replace

from raytx import Schedule
from simulation import club

often = Schedule(
    "often", "booking", cron="* * * * *", input=lambda _: club.Entry(name="tick"), missed="last"
)
app = replace(club.app, schedules=[often])
