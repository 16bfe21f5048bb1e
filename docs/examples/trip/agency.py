from pydantic import BaseModel

from raytx import Event, Refused, SerializableService, State


class Trip(BaseModel):
    room: str
    seat: str


def example(number: int) -> Trip:
    return Trip(room=f"R{number}", seat="1A")


class Bookings(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_book(self, state: State, item: str) -> str | Refused:
        if item in state:
            return Refused("TAKEN", f"{item} is taken")
        state[item] = "booked"
        return f"{self.name} {item}"


hotel = Bookings("hotel")
airline = Bookings("airline")
rail = Bookings("rail")
approval = Event("approval", bool)
