"""The food order, with a provider that leaves a file for each distinct call."""

from card_files import CardFiles

from tests.food_orders import food_app

app = food_app(CardFiles())
