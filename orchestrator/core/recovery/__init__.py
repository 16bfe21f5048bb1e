"""What follows a crash, a failover or a restore, and the actions of operators."""
