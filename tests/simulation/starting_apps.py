"""Apps whose flows start other transactions."""

from raytx import App, Flow
from simulation import club
from simulation.club import Entry, ledger, seats

ADA = Entry(name="ada")


def app_of(function, *others) -> App:
    parent = Flow(
        name="parent", input=Entry, run=function, services=[ledger, seats], example=club.example
    )
    return App(services=[ledger, seats], flows=[parent, *others, *club.app.flows])
