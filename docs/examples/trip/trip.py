from agency import Trip, approval
from booking import book

from raytx import App, connect

app = App(flows=[book])

if __name__ == "__main__":
    with connect("agency-data", app="trip:app") as client:
        for key, room in ("ada", "R7"), ("bob", "R8"), ("eve", "R8"):
            handle = client.submit(book, Trip(room=room, seat="1A"), key=key)
            if handle.waiting().answer():
                client.signal(approval, key != "bob", key=key).answer()
            outcome = handle.outcome()
            print(key, outcome.status, outcome.code or outcome.value)
