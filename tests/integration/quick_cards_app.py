"""The shop with providers, where a payment request takes effect within 2 s or never."""

from raytx.actors.shop.card_payment import CardPayment
from raytx.actors.shop.email_notification import EmailNotification, MailServer
from raytx.actors.shop.payment_intents import PaymentIntents
from raytx.actors.shop.with_providers import make_app


class QuickCards(CardPayment):
    call_ms_max = 2_000


app = make_app(
    QuickCards(PaymentIntents.from_environment()), EmailNotification(MailServer.from_environment())
)
