"""SmallBank (Alomari, Cahill, Fekete and Röhm, ICDE 2008), on raytx and on PostgreSQL.

Every customer has a savings account and a checking account. The benchmark has the five transactions
of the paper and H-Store's SendPayment, with the mix and the amounts of BenchBase:

    Amalgamate       15 %  moves all of one customer's money to another's checking account
    Balance          15 %  reads both accounts
    DepositChecking  15 %  adds 1.30 to the checking account
    SendPayment      25 %  moves 5.00 between checking accounts; aborts if that is not covered
    TransactSavings  15 %  takes 20.20 from the savings account; aborts if that is not covered
    WriteCheck       15 %  takes 5.00 from the checking account, and a penalty of 1.00 if both
                           accounts together do not cover it

Customers are identified by number, so there is no table of names. Both systems get the same
transactions. A transaction with insufficient funds is a business abort: it is not retried and does
not count as a commit.
"""
