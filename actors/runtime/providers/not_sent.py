"""How a handler declares that its call has sent nothing. Every other call counts as sent."""


class NotSent(ConnectionError):  # noqa: N818 - reads as the call's result, like `Refused`
    """Raise this only if a handler's first request could not connect. The step is retried.

    The call counts as an outage, but it does not age the step's idempotency key, and needs no
    rollback. It says nothing about the step's earlier calls.

    Redirects and the client's own retries must be turned off. raytx cannot verify that nothing was
    sent: after a request that did arrive, it may skip a refund or repeat a payment.
    """

    def __str__(self) -> str:
        return super().__str__() or str(self.__cause__ or "") or "the call has sent nothing"
