"""Starts and inspects the orders of the hotel app."""

import shlex

from typer.testing import CliRunner

from integration.hotel_app import Stay
from polling import until
from raytx import TransactionQuery
from raytx.cli.main import cli

APP = "integration.hotel_app:app"


def start(client, flow, folder, trouble):
    stay = Stay(folder=str(folder / flow), trouble=trouble)
    client.submit(flow, stay, key=f"{flow}/{trouble}")
    until(lambda: stay.books.calls("prepare"))
    return stay.books


def still_open(client):
    return sorted(one.key for one in client.transactions(TransactionQuery(state="open")).answer())


def run(client, command):
    words = [*shlex.split(command)[1:], "--data", str(client.deployment.data_dir)]
    return CliRunner().invoke(cli, words, env={"COLUMNS": "500"})


def let_arrive(books):
    books.switch_on("arrive")
    until(lambda: books.is_on("arrived"))
