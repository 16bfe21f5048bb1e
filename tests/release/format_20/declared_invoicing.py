"""The renewals of `invoicing`, declared as a saga."""

from raytx import App, Flow, Saga, Step
from release import invoicing

renew = Saga(name="renew", input=invoicing.Member, steps=[
    Step(name="next", service="invoices", request=lambda context: context.input),
    Step(name="charge", service="collector", request=lambda context: context.results["next"], after=["next"], compensation="void")])
flows = [Flow(name=run.__name__, input=invoicing.Member, run=run, services=invoicing.services) for run in (invoicing.bill, invoicing.sell)]
app = App(invoicing.services, [renew, *flows])
