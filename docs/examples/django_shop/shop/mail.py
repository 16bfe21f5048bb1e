from smtplib import SMTPRecipientsRefused, SMTPResponseException

from django.core.mail import EmailMessage

from raytx import Call, Refused, Service

from .messages import Purchase

# An SMTP reply from this code on says that no retry will help.
PERMANENT = 500


class Mail(Service):
    name = "mail"
    call_ms_max = 10_000
    keys_kept_ms = float("inf")  # a second copy of a mail does no harm

    def perform_confirm(self, call: Call, purchase: Purchase) -> Refused | None:
        # SMTP has no idempotency keys, but many mailboxes drop a repeated Message-ID.
        headers = {"Message-ID": f"<{call.idempotency_key}@shop.example>"}
        text = f"Thanks for order {purchase.id}"
        try:
            EmailMessage("Your order", text, to=[purchase.email], headers=headers).send()
        except (SMTPRecipientsRefused, SMTPResponseException) as error:
            code = smtp_code(error)
            if code < PERMANENT:
                raise
            return Refused("MAIL_REJECTED", f"the mail server has answered {code}")
        return None


def smtp_code(error: SMTPRecipientsRefused | SMTPResponseException) -> int:
    if isinstance(error, SMTPResponseException):
        return error.smtp_code
    return min(code for code, _ in error.recipients.values())
